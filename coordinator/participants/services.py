"""Service discovery for URLs that name a registered service, such as http://pay.quorumlog.alt/take.

`coordinator.storage.registry` says where the instances are found.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Awaitable, Callable, Sequence
from typing import Final, TypeAlias

from coordinator.participants.connections import NoConnection
from coordinator.participants.target import listed_instances

ROTATIONS_MAX: Final = 4096
"""Submitters choose the names. With this many services, all rotations start over."""

Find: TypeAlias = Callable[[str], Awaitable[Sequence[str]]]
"""Returns the addresses (HOST:PORT) of the instances of a service, or grpcs://HOST:PORT for those that have
registered with TLS. Raises OSError."""


async def find_none(name: str) -> Sequence[str]:
    """A registry without services."""
    return ()


class Services:
    """Balances calls over the instances of each service, round-robin."""

    def __init__(self, find: Find) -> None:
        self._find = find
        self._last: dict[str, str] = {}
        """For each service, the instance that was tried first in the previous call."""

    async def in_turn(self, name: str) -> list[str]:
        """Return the addresses of all instances, starting with the next one in the rotation. Raises
        NoConnection if there are none."""
        try:
            addresses = sorted(listed_instances(name) or await self._find(name))
        except OSError as error:
            raise NoConnection(f"the service {name} is not found: {error}") from error
        if not addresses:
            self._last.pop(name, None)
            where = " in the coordinator's own store (no other registry is queried)" if "://" in name else ""
            raise NoConnection(f"no instance of the service {name} is registered{where}")
        start = bisect_right(addresses, self._last.get(name, "")) % len(addresses)
        if len(self._last) >= ROTATIONS_MAX:
            self._last.clear()
        self._last[name] = addresses[start]
        return addresses[start:] + addresses[:start]
