"""Resolves host names without occupying the event loop's thread pool.

The system's resolver blocks its thread until a name server answers, or for ten seconds and more if none does.
The event loop has only a few threads for everything that blocks, and hanging lookups would take all of them.
So each name gets its own thread, and concurrent lookups of the same name share it.

Every call asks the resolver, so a changed address is noticed at once. The last answer is kept, even if it
came too late for its callers. It is served stale while the name server is slow or down (RFC 8767).
"""

from __future__ import annotations

import asyncio
import os
import socket
import threading
import time
from collections.abc import Sequence
from concurrent.futures import Future
from contextlib import suppress
from typing import Any, Final, NamedTuple, TypeAlias

from ngrpc.sockets.forks import ForkSafeLock

Found: TypeAlias = Sequence[tuple[socket.AddressFamily, socket.SocketKind, int, str, Any]]
"""What socket.getaddrinfo returns."""

SERVE_STALE_AFTER_S: Final = 0.25
"""How long a caller waits for the resolver if there is a recent answer."""
RECENT_S: Final = 300.0
"""An older answer is served only after the lookup has failed."""
NAMES_MAX: Final = 1024
"""How many answers are kept: far more than a cluster has members."""


class _Answer(NamedTuple):
    addresses: Found
    received_s: float


_pending: dict[tuple[str, int], Future[Found]] = {}
_answers: dict[tuple[str, int], _Answer] = {}
"""The oldest first."""
_lock = ForkSafeLock()
"""Guards both, since several event loops may use them."""

if hasattr(os, "register_at_fork"):  # not on Windows
    os.register_at_fork(after_in_child=_pending.clear)  # their threads do not exist in the child


async def look_up(host: str, port: int | str) -> Found:
    """Return the addresses of a name, for connections. Raises OSError."""
    key = host, int(port)
    with _lock:
        found, last = _pending.get(key), _answers.get(key)
        if found is None:
            found = Future()
            found.set_running_or_notify_cancel()  # so that no waiter can cancel it
            try:
                # A daemon thread does not delay the exit of the process.
                threading.Thread(target=_ask, args=(key, found), name=f"look up {host}", daemon=True).start()
            except RuntimeError as error:
                raise OSError(str(error)) from error
            _pending[key] = found  # the thread waits for the lock before it removes this
    if last is None or time.monotonic() - last.received_s > RECENT_S:
        return await asyncio.wrap_future(found)
    with suppress(TimeoutError):
        async with asyncio.timeout(SERVE_STALE_AFTER_S):
            return await asyncio.wrap_future(found)
    return last.addresses


def _ask(key: tuple[str, int], found: Future[Found]) -> None:
    try:
        result: Any = socket.getaddrinfo(*key, type=socket.SOCK_STREAM)
    except Exception as error:
        result = error
    with _lock:
        del _pending[key]
        last = _answers.pop(key, None)
        if not isinstance(result, Exception):
            _answers[key] = _Answer(result, time.monotonic())
        elif last is not None and getattr(result, "errno", None) == socket.EAI_AGAIN:
            _answers[key], result = last, last.addresses
        if len(_answers) > NAMES_MAX:
            del _answers[next(iter(_answers))]
    if isinstance(result, Exception):
        found.set_exception(result)
    else:
        found.set_result(result)
