"""Hedged requests: if a node is slow, the request is also sent to the next, and either may respond first."""

from collections import Counter
from collections.abc import Callable, Generator, Sequence
from concurrent.futures import FIRST_COMPLETED, Future, wait
from http.client import HTTPResponse
from math import inf
from threading import Thread
from time import monotonic, sleep
from typing import Final

BACKOFF_S: Final = (0.1, 0.4, 1.0)
"""The delay before each retry at the same node."""
RESEND_AFTER_SHARE: Final = 0.5
"""The fraction of the timeout after which the request is resent to a silent node, on a new connection."""


def hedged[Node](
    send: Callable[[Node], HTTPResponse],
    nodes: Sequence[Node],
    delay_s: float | None,
    deadline: float,
    should_retry: Callable[[Node], bool],
) -> Generator[tuple[Node, Future[HTTPResponse]]]:
    """Yield each attempt when it completes. Close the generator once a response is good enough.

    The next node is tried after `delay_s`, or as soon as the caller asks for another attempt. A node is
    retried if it does not respond, or if `should_retry` returns true after its attempt was yielded. If
    `delay_s` is None, there is no hedging: each node gets one attempt, and attempts never overlap.

    Only the first attempt may start after the deadline. `send` runs in a daemon thread, and must have a
    timeout.
    """
    retries_max = 0 if delay_s is None else len(BACKOFF_S)
    resend_after_s = (deadline - monotonic()) * RESEND_AFTER_SHARE
    pending: dict[Future[HTTPResponse], Node] = {}
    counts: Counter[Node] = Counter()
    due = dict.fromkeys(nodes, inf)  # when each node gets its next attempt

    def schedule_next_node(after_s: float) -> None:
        if len(counts) < len(nodes):
            node = nodes[len(counts)]
            due[node] = min(due[node], monotonic() + after_s)

    def start(node: Node) -> None:
        pending[_start_attempt(send, node)] = node
        counts[node] += 1
        due[node] = monotonic() + resend_after_s if counts[node] <= retries_max else inf
        schedule_next_node(inf if delay_s is None else delay_s)

    start(nodes[0])
    try:
        while True:
            node, now = min(due, key=due.__getitem__), monotonic()
            wait_s = max(due[node] - now, 0) if max(due[node], now) < deadline else None
            if completed := wait(pending, wait_s, FIRST_COMPLETED).done:
                attempt = completed.pop()
                node = pending.pop(attempt)
                yield node, attempt
                is_retried = counts[node] <= retries_max and should_retry(node)
                due[node] = monotonic() + BACKOFF_S[counts[node] - 1] if is_retried else inf
                if len(counts) < len(nodes):  # untried nodes go first
                    due[node] += delay_s or 0
                schedule_next_node(0)
            elif wait_s is None:
                return
            else:
                sleep(0 if pending else wait_s)  # with nothing pending, `wait` returned immediately
                start(node)
    finally:
        for attempt in pending:
            attempt.add_done_callback(_discard)


def _start_attempt[Node](send: Callable[[Node], HTTPResponse], node: Node) -> Future[HTTPResponse]:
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
