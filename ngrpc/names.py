"""Resolves host names without occupying the event loop's thread pool.

The system's resolver blocks its thread until a name server answers, or for ten seconds and more if none does.
The event loop has only a few threads for everything that blocks, and hanging lookups would take all of them.
So each name gets its own thread, and concurrent lookups of the same name share it.
"""

from __future__ import annotations

import asyncio
import socket
import threading
from collections.abc import Sequence
from concurrent.futures import Future
from typing import Any, TypeAlias

Found: TypeAlias = Sequence[tuple[socket.AddressFamily, socket.SocketKind, int, str, Any]]
"""What socket.getaddrinfo returns."""

_pending: dict[tuple[str, int | str], Future[Found]] = {}
_lock = threading.Lock()
"""Guards `_pending`, which several event loops may use."""


async def look_up(host: str, port: int | str) -> Found:
    """Return the addresses of a name, for connections. Raises OSError."""
    key = host, port
    with _lock:
        found = _pending.get(key)
        if found is None:
            found = Future()
            found.set_running_or_notify_cancel()  # so that no waiter can cancel it
            try:
                # A daemon thread does not delay the exit of the process.
                threading.Thread(target=_ask, args=(key, found), name=f"look up {host}", daemon=True).start()
            except RuntimeError as error:
                raise OSError(str(error)) from error
            _pending[key] = found  # the thread waits for the lock before it removes this
    return await asyncio.wrap_future(found)


def _ask(key: tuple[str, int | str], found: Future[Found]) -> None:
    try:
        result: Any = socket.getaddrinfo(*key, type=socket.SOCK_STREAM)
    except Exception as error:
        result = error
    with _lock:
        del _pending[key]
    if isinstance(result, Exception):
        found.set_exception(result)
    else:
        found.set_result(result)
