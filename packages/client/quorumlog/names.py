"""A process-wide host name cache that minimizes the delay caused by a slow name server.

The system resolver blocks until a name server responds, and cannot be interrupted. Each lookup therefore runs
in its own thread, shared by concurrent callers, and its result is cached even if they all give up. While the
name server is slow or down, the last result is served stale.

There are no locks, since a fork could leave one held. A race between threads costs an extra lookup.
"""

import os
import socket
import time
from concurrent.futures import Future
from contextlib import suppress
from functools import lru_cache
from ipaddress import ip_address
from math import inf
from threading import Thread
from typing import Any, Final, NamedTuple

from .io import Io

NAMES_MAX: Final = 4_096
"""The size of the cache, which keeps the most recently used names."""
LOOKUPS_MAX: Final = 256
"""The concurrent lookup limit. Each takes a thread of about 40 KiB, which often outlives its callers."""
FRESH_S: Final = 1.0
"""How long an answer is used without a new lookup."""
SERVE_STALE_AFTER_S: Final = 0.25
"""How long callers wait for a lookup before they fall back to the last answer."""
STALE_S_MAX: Final = 300.0
"""The maximum age of a stale answer, after which its addresses may belong to other hosts."""

_NO_ADDRESS: Final = (socket.EAI_NONAME, getattr(socket, "EAI_NODATA", socket.EAI_NONAME))
"""The errors for a name that has no address. Any other means that the name server did not answer."""


class _Lookup(NamedTuple):
    """A background lookup. Its future resolves to the error, or to None on success."""

    error: Future[Exception | None]
    started_s: float
    pid: int
    """The process that started the lookup. A forked child does not inherit the thread."""


_in_flight: set[_Lookup] = set()


class Host:
    """A host name with its cached addresses, or a literal IP address. Use `host_named` to obtain one."""

    def __init__(self, name: str) -> None:
        self._name = name
        self.addresses: tuple[str, ...] = ()
        """The result of the last lookup, which may be stale."""
        self._resolved_s = -inf
        self._lookup: _Lookup | None = None
        with suppress(ValueError):
            self.addresses, self._resolved_s = (str(ip_address(name)),), inf

    @property
    def is_name(self) -> bool:
        """Whether this is a host name rather than a literal IP address."""
        return self._resolved_s < inf

    async def resolve(self, io: Io, deadline: float, *, use_cache: bool = True) -> tuple[str, ...]:
        """Return at least one address. If `use_cache` is false, look the name up even if it is fresh.

        Raises OSError, whose cause is the resolver's error. After a TimeoutError, the lookup continues.
        """
        cached = self.addresses
        if cached and use_cache and self._age_s() < FRESH_S:
            return cached
        lookup = self._start_lookup()
        if cached and self._age_s() < STALE_S_MAX:
            wait_s = lookup.started_s + SERVE_STALE_AFTER_S - time.monotonic()
            try:
                error = await io.result(lookup.error, min(deadline, io.now() + wait_s))
            except TimeoutError:
                return cached
        else:
            error = await io.result(lookup.error, deadline)
        if (cached := self.addresses) and self._age_s() < STALE_S_MAX:
            return cached
        raise OSError(f"cannot resolve {self._name}: {error}") from error

    def refresh(self, interval_s: float) -> None:
        """Refresh the name in the background, unless a lookup started within the last `interval_s`."""
        if self.is_name and (self._lookup is None or time.monotonic() - self._lookup.started_s >= interval_s):
            self._start_lookup()

    def _age_s(self) -> float:
        return time.monotonic() - self._resolved_s

    def _start_lookup(self) -> _Lookup:
        lookup = self._lookup
        if lookup is not None and lookup.pid == os.getpid() and not lookup.error.done():
            return lookup
        error: Future[Exception | None] = Future()
        error.set_running_or_notify_cancel()  # so that no caller can cancel it
        lookup = self._lookup = _Lookup(error, time.monotonic(), os.getpid())
        if sum(other.pid == lookup.pid for other in _in_flight.copy()) >= LOOKUPS_MAX:
            error.set_result(OSError(f"{LOOKUPS_MAX} other lookups are waiting for the name server"))
            return lookup
        _in_flight.add(lookup)
        error.add_done_callback(lambda _: _in_flight.discard(lookup))
        try:
            Thread(target=self._look_up, args=[error], name=f"look up {self._name}", daemon=True).start()
        except RuntimeError:  # the interpreter is shutting down, or has too many threads
            self._look_up(error)
        return lookup

    def _look_up(self, outcome: Future[Exception | None]) -> None:
        try:
            entries = socket.getaddrinfo(self._name, None, type=socket.SOCK_STREAM)
        except Exception as error:
            if isinstance(error, OSError) and error.errno in _NO_ADDRESS:
                self.addresses = ()
            outcome.set_result(error)
        else:
            addresses = tuple(dict.fromkeys(_address(entry[4]) for entry in entries))
            self.addresses, self._resolved_s = addresses, time.monotonic()
            outcome.set_result(None)


@lru_cache(maxsize=NAMES_MAX)
def host_named(name: str) -> Host:
    """Return the process-wide cache entry for a host name or IP address."""
    return Host(name)


def _address(sockaddr: tuple[Any, ...]) -> str:
    """Format a socket address, including the scope that a link-local IPv6 address needs."""
    return f"{sockaddr[0]}%{sockaddr[3]}" if any(sockaddr[3:]) else str(sockaddr[0])
