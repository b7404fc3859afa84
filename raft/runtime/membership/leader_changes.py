"""Lets the users of a node await changes of the leader."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import NamedTuple

from raft.core.types import NodeId, Term


class LeaderChange(NamedTuple):
    term: Term
    leader: NodeId
    """NO_NODE while none is known."""


class LeaderChanges:
    """Keeps only the latest change, so a slow consumer needs no queue."""

    def __init__(self, first: LeaderChange) -> None:
        self._latest = first
        self._changed = asyncio.Event()
        self._is_closed = False

    def publish(self, change: LeaderChange) -> None:
        self._latest = change
        self._changed.set()
        self._changed.clear()

    def close(self) -> None:
        self._is_closed = True
        self._changed.set()

    async def follow(self) -> AsyncIterator[LeaderChange]:
        seen = None
        while not self._is_closed:
            if seen == self._latest:
                await self._changed.wait()
            else:
                yield (seen := self._latest)
