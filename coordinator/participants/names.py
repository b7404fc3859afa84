"""Resolves the host names of participants, with the cache of the library for services."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from functools import lru_cache
from ipaddress import ip_address
from math import inf
from typing import Final, TypeAlias

from coordinator.participants.target import Address
from quorumlog.io import LoopIo
from quorumlog.names import NAMES_MAX, host_named

Lookup: TypeAlias = Callable[[str], Awaitable[Sequence[Address]]]

_IO: Final = LoopIo()


async def look_up(name: str) -> Sequence[Address]:
    """Return the addresses of a name. Raises OSError. The caller limits the wait."""
    return _parsed(await host_named(name).resolve(_IO, inf))


@lru_cache(maxsize=NAMES_MAX)
def _parsed(addresses: tuple[str, ...]) -> tuple[Address, ...]:
    return tuple(map(ip_address, addresses))
