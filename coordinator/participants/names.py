"""Resolves host names, with a cache. A lookup that hangs does not delay those of other names.

The system's resolver blocks a thread until a name server answers, or for ten seconds and more if none does.
So each lookup has its own thread, and concurrent requests for the same name share one lookup.

While the name server is down, the last answer is served stale: an outage of DNS does not move any service.
"""

from __future__ import annotations

import asyncio
import socket
import threading
import time
from collections.abc import Awaitable, Callable, Sequence
from concurrent.futures import Future
from ipaddress import ip_address
from typing import Final, NamedTuple, TypeAlias

from coordinator.participants.target import Address

LOOKUPS_MAX: Final = 256
"""The most concurrent lookups. Each takes a thread of about 40 KiB, which often outlives its callers."""

NAMES_MAX: Final = 4096
"""The size of the cache, which keeps the most recently resolved names."""

FRESH_S: Final = 1.0
"""How long a cached answer is used without a new lookup. A thousand calls a second thus need only one."""

SERVE_STALE_AFTER_S: Final = 0.25
"""How long callers wait for a lookup before they fall back to the stale answer."""

STALE_S_MAX: Final = 300.0
"""How long a stale answer may be used while lookups fail."""

_NO_ADDRESS: Final = (socket.EAI_NONAME, socket.EAI_NODATA)
"""The errors for a name that has no address. Any other error means that the name server did not answer."""

Lookup: TypeAlias = Callable[[str], Awaitable[Sequence[Address]]]


async def ask_system(name: str) -> list[Address]:
    """Ask the system's resolver, in a thread of its own. Raises OSError."""
    found: Future[list[Address]] = Future()
    found.set_running_or_notify_cancel()  # it can no longer be cancelled; the thread completes it

    def ask() -> None:
        try:
            entries = socket.getaddrinfo(name, None, type=socket.SOCK_STREAM)
            found.set_result([ip_address(sockaddr[0]) for *_, sockaddr in entries])
        except Exception as error:
            found.set_exception(error)

    try:
        # A daemon thread does not keep the process from exiting.
        threading.Thread(target=ask, name=f"look up {name}", daemon=True).start()
    except RuntimeError as error:
        raise OSError(str(error)) from error
    return await asyncio.wrap_future(found)


class _Pending(NamedTuple):
    found: asyncio.Task[Sequence[Address]]
    began_s: float


class _Answer(NamedTuple):
    addresses: Sequence[Address]
    came_s: float


class Names:
    """A caching resolver."""

    def __init__(self, ask: Lookup = ask_system, *, now: Callable[[], float] = time.monotonic) -> None:
        """`ask` performs a lookup, and may be slow. `now` returns seconds."""
        self._ask = ask
        self._now = now
        self._pending: dict[str, _Pending] = {}
        """Lookups in flight."""
        self._asking = 0
        self._answers: dict[str, _Answer] = {}
        """The last answer for each name, the oldest first."""

    async def look_up(self, name: str) -> Sequence[Address]:
        """Return the addresses of a name. Raises OSError."""
        now = self._now()
        last = self._answers.get(name)
        if last is not None and now < last.came_s + FRESH_S:
            return last.addresses
        found, began_s = self._pending.get(name) or self._begin(name, now)
        if last is None or now > last.came_s + STALE_S_MAX:
            return await asyncio.shield(found)
        await asyncio.wait([found], timeout=max(0.0, began_s + SERVE_STALE_AFTER_S - now))
        if found.done():
            try:
                return found.result()
            except OSError as error:
                if error.errno in _NO_ADDRESS:
                    raise
        return last.addresses

    def _begin(self, name: str, now: float) -> _Pending:
        found = asyncio.create_task(self._find(name))
        found.add_done_callback(lambda _: self._end(name))
        self._pending[name] = _Pending(found, now)
        return self._pending[name]

    async def _find(self, name: str) -> Sequence[Address]:
        if self._asking >= LOOKUPS_MAX:
            raise OSError(f"{LOOKUPS_MAX} other names wait for an answer of the name server")
        self._asking += 1
        try:
            return await self._ask(name)
        finally:
            self._asking -= 1

    def _end(self, name: str) -> None:
        found = self._pending.pop(name).found
        if found.cancelled() or found.exception() is not None:
            return
        self._answers.pop(name, None)
        self._answers[name] = _Answer(found.result(), self._now())
        if len(self._answers) > NAMES_MAX:
            del self._answers[next(iter(self._answers))]
