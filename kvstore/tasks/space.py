"""Refuses writes that add to the state while any member has no space for them.

They are refused before they are proposed, never while they are applied: every member applies what is
committed, or the states would differ.

    measured    by each member: the free space on its disk, and the size of its state
    published   by a member when it becomes short of space, and when it no longer is. While its disk has
                little room, also how much that is
    refused     by every member while it is short itself, or is connected to one that is. A member that is
                down fills no disk, and must not keep the others from writing. Before that, requests are
                counted, so that those under way fit (kvstore.server.room)

Whatever frees space continues: deletes, compactions, and transactions of the coordinator that have begun.
These and the background work (merges of LevelDB, the next file of the log) need space themselves, for which
there is the reserve.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Mapping, Sequence
from typing import Final, NamedTuple

from kvstore.errors import ApiError
from kvstore.pb.command_pb2 import PublishRequest
from kvstore.server.context import ApiContext
from kvstore.server.room import Limit, Shortage, reason
from kvstore.storage.errors import StateError
from kvstore.tasks.publication import change_published

logger = logging.getLogger(__name__)

LOOK_S: Final = 0.25
"""The time between two measurements. What is written meanwhile must fit into the reserve."""

PUBLISH_BACKOFF_S: Final = 1.0
"""The backoff after a failed attempt to publish."""

LITTLE_ROOM_BYTES: Final = 1024 * 1024 * 1024
"""With less than this above the reserve, requests are counted. Three members may each have 64 MiB of them
under way (NodeConfig.proposals_waiting_bytes_max), which take five times that on every disk."""

ROOM_NEWS_SHARE: Final = 0.25
"""How much the room must differ from what the others know before it is published again."""

TIGHT_RESERVES: Final = 1.5
"""With less free space than this many reserves the disk begins to be full. That ends with more than
`ROOMY_RESERVES`."""
ROOMY_RESERVES: Final = 2.0
CRITICAL_RESERVES: Final = 0.5
"""With less free space than this part of the reserve, nobody may keep what was deleted."""

RECOVERED_SHARE: Final = 0.1
"""How far a limit must be undercut again before writes are accepted. Otherwise they would alternate."""


class Space(NamedTuple):
    """A member's measurement."""

    free_bytes: int
    """The free space on its disk."""
    state_bytes: int = 0


class SpaceLimits(NamedTuple):
    reserve_bytes: int
    """Kept free on the disk."""
    quota_bytes: int = 0
    """The maximum size of the state; 0: limited only by the disk."""

    def is_tight(self, space: Space, *, before: bool) -> bool:
        """Whether the disk begins to be full."""
        return space.free_bytes < self.reserve_bytes * (ROOMY_RESERVES if before else TIGHT_RESERVES)

    def room_bytes(self, space: Space, *, before: int) -> int:
        """Return how much the disk can take above the reserve, at least 1; 0 if that is plenty. `before`: the
        result until now."""
        room_bytes = space.free_bytes - self.reserve_bytes
        plenty_bytes = LITTLE_ROOM_BYTES * (1 + RECOVERED_SHARE if before else 1)
        return max(room_bytes, 1) if self.reserve_bytes and room_bytes < plenty_bytes else 0

    def shortage(self, space: Space, before: Shortage = Shortage.NONE) -> Shortage:
        """Return what a member with this much `space` is short of. `before`: what it was short of until
        now."""
        reserve, quota = float(self.reserve_bytes), float(self.quota_bytes)
        if before is Shortage.DISK:
            reserve *= 1 + RECOVERED_SHARE
        if before is Shortage.QUOTA:
            quota *= 1 - RECOVERED_SHARE
        if space.free_bytes < reserve:
            return Shortage.DISK
        if quota and space.state_bytes >= quota:
            return Shortage.QUOTA
        return Shortage.NONE


class SpaceWatch:
    """One member's part."""

    def __init__(
        self,
        context: ApiContext,
        limits: SpaceLimits,
        measure: Callable[[], Space],
        make_way: Callable[[bool], None] = lambda is_tight: None,
    ) -> None:
        """`measure` is called in a thread, since a disk may let it wait. It may raise OSError. `make_way` is
        called after each measurement: with True while the disk begins to be full, to remove what can be
        spared before writes are refused, and otherwise with False."""
        self._context = context
        self._limits = limits
        self._measure = measure
        self._make_way = make_way
        self._is_tight = False
        self._is_critical = False
        self._own = Shortage.NONE
        self._room = Limit(0, 0)
        """The room of this member. No bytes mean that there is plenty."""
        self._measure_failed = ""

    async def run(self) -> None:
        """Measure and publish until cancelled. This member must have published its name."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._keep_looking())
            tasks.create_task(self._keep_publishing())

    async def _keep_looking(self) -> None:
        while True:
            await self.look()
            await asyncio.sleep(LOOK_S)

    async def look(self) -> None:
        """Find out who is short of space now."""
        context = self._context
        written_bytes = context.store.written_bytes  # what is written from here on may not be measured
        try:
            space = await asyncio.to_thread(self._measure)
            self._own = self._limits.shortage(space, self._own)
            self._room = Limit(self._limits.room_bytes(space, before=self._room.room_bytes), written_bytes)
            self._is_tight = self._limits.is_tight(space, before=self._is_tight)
            self._make_way(self._is_tight)
            self._is_critical = space.free_bytes < self._limits.reserve_bytes * CRITICAL_RESERVES
            self._measure_failed = ""
        except OSError as error:
            if str(error) != self._measure_failed:
                logger.warning("cannot tell how much space there is: %s", error)
            self._measure_failed = str(error)
        published = self._published()
        found = self._found(published)
        context.store.note_space(is_short=bool(self._own), is_critical=self._is_critical)
        if bool(found) != bool(context.shortages):
            if found:
                logger.warning(
                    "no space for new writes: %s. All members refuse them; reads, deletes and compactions go "
                    "on. What to do: compact, delete keys, or make room on the disk",
                    "; ".join(f"member {member:x}, {reason(shortage)}" for member, shortage in found.items()),
                )
            else:
                logger.info("there is space again: new writes are accepted")
        context.shortages = found
        context.room.update(self._rooms(published), is_short=bool(found))

    def _found(self, published: Sequence[PublishRequest]) -> Mapping[int, int]:
        found = {each.member_id: each.shortage for each in published if each.shortage}
        if self._own:
            found[self._context.replica.node_id] = self._own
        return found

    def _rooms(self, published: Sequence[PublishRequest]) -> Sequence[Limit]:
        rooms = [self._published_room(each) for each in published if each.room_bytes]
        return [*rooms, self._room] if self._room.room_bytes else rooms

    def _published_room(self, published: PublishRequest) -> Limit:
        written_bytes = self._context.store.published_at.get(published.member_id, 0)
        return Limit(published.room_bytes, written_bytes)

    def _published(self) -> Sequence[PublishRequest]:
        """Return what the other members have published, as far as they are there."""
        replica = self._context.replica
        published = self._all_published()
        there = [each for each in replica.status().connected if each in replica.members]
        return [published[each] for each in there if each in published]

    def _all_published(self) -> Mapping[int, PublishRequest]:
        try:
            return self._context.store.published_members()
        except (ApiError, StateError):
            return {}  # no state yet, or none any more: then nothing can be written here

    async def _keep_publishing(self) -> None:
        while True:
            delay_s = LOOK_S
            if self._is_news() and not await change_published(
                self._context, shortage=self._own, room_bytes=self._room.room_bytes
            ):
                delay_s = PUBLISH_BACKOFF_S
            await asyncio.sleep(delay_s)

    def _is_news(self) -> bool:
        """Whether this member has measured something else than the others know."""
        own = self._all_published().get(self._context.replica.node_id)
        if own is None:
            return False
        room_bytes = self._room.room_bytes
        if own.shortage != self._own or bool(own.room_bytes) != bool(room_bytes):
            return True
        if self._own or not room_bytes:
            return False
        difference = room_bytes - self._published_room(own).left_bytes(self._context.store.written_bytes)
        return abs(difference) > ROOM_NEWS_SHARE * room_bytes
