"""Hedged requests: if one node is slow to answer, the next one is asked too, and either may answer first."""

from __future__ import annotations

import time
from collections.abc import Callable, Generator, Sequence
from concurrent.futures import FIRST_COMPLETED, Future, wait
from http.client import HTTPResponse
from threading import Thread
from typing import TypeVar

Node = TypeVar("Node")


def hedged(
    send: Callable[[Node], HTTPResponse], nodes: Sequence[Node], delay_s: float | None, deadline: float
) -> Generator[tuple[Node, Future[HTTPResponse]]]:
    """Yield each attempt when it ends. Close the generator once a response is good enough.

    The next attempt begins when the caller asks for more, or after `delay_s` unless that is None, but not
    after the deadline. `send` runs in a daemon thread, and must have a timeout.
    """
    untried = [*nodes[1:]]
    pending = {_begin(send, nodes[0]): nodes[0]}
    try:
        while pending:
            for attempt in wait(pending, delay_s if untried else None, FIRST_COMPLETED).done:
                yield pending.pop(attempt), attempt
            if untried and time.monotonic() < deadline:
                node = untried.pop(0)
                pending[_begin(send, node)] = node
    finally:
        for attempt in pending:
            attempt.add_done_callback(_discard)


def _begin(send: Callable[[Node], HTTPResponse], node: Node) -> Future[HTTPResponse]:
    attempt: Future[HTTPResponse] = Future()

    def run() -> None:
        try:
            attempt.set_result(send(node))
        except Exception as error:
            attempt.set_exception(error)

    Thread(target=run, daemon=True).start()
    return attempt


def _discard(attempt: Future[HTTPResponse]) -> None:
    if attempt.exception() is None:
        attempt.result().close()
