"""Notifications of leader changes, and the history of a member's recent roles."""

import asyncio
from collections.abc import AsyncIterator
from typing import Final, NamedTuple

from raft.core.placement import LeaderReason
from raft.core.ready import Role
from raft.core.types import NodeId, Term

ROLE_CHANGES_MAX: Final = 32
"""Length of the role history, which is kept because elections are too short to observe by polling. An
election takes up to four entries."""


class LeaderChange(NamedTuple):
    term: Term
    leader: NodeId
    """NO_NODE while none is known."""


class LeaderChanges:
    """Broadcasts leader changes. Only the latest is kept, so a slow consumer needs no queue."""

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
        delivered = None
        while not self._is_closed:
            if delivered == self._latest:
                await self._changed.wait()
            else:
                yield (delivered := self._latest)


class RoleChange(NamedTuple):
    """The state of a member just after its role, its term or its leader changed."""

    unix_s: float
    term: Term
    role: Role
    leader: NodeId
    """NO_NODE if none is known."""
    voted_for: NodeId
    """NO_NODE if it has not voted in this term."""
    leader_reason: LeaderReason
