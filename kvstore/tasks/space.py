"""Refuses writes that add to the state while a majority has no space for them.

They are refused before they are proposed, never while they are applied: every member that runs applies what
is committed, or the states would differ.

    measured    by each member: the free space on its disk, and the size of its state
    published   by a member when it becomes short of space, and when it no longer is. While its disk space is
                low, it also publishes how much is left
    refused     by every member while it is short itself, or is connected to one that is. A member that is
                down fills no disk, and must not keep the others from writing. Before that, requests
                reserve space, so that those in flight fit (kvstore.server.room)

A member whose disk is much fuller than those of a majority of the voters holds up nothing: it publishes its
room in a field that limits no write. Once it is short, it publishes that in the same way, and then *steps
aside* (ADR 0043). The log orders these records, so a majority never steps aside.

Whatever frees space continues: deletes, compactions, and transactions of the coordinator that have begun.
These and the background work (LevelDB's compactions, the next log segment) need space themselves. The
*reserve*, an amount of disk space that is kept free, provides it. *Room* is the free space above the reserve.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Final, NamedTuple

from kvstore.errors import ApiError
from kvstore.pb.command_pb2 import PublishRequest
from kvstore.server.context import ApiContext
from kvstore.server.published import change_published
from kvstore.server.room import Limit, Shortage, reason
from kvstore.storage.errors import StateError

logger = logging.getLogger(__name__)

MEASURE_INTERVAL_S: Final = 0.25
"""The time between two measurements. What is written meanwhile must fit into the reserve."""

PUBLISH_BACKOFF_S: Final = 1.0
"""The backoff after a failed attempt to publish."""

LITTLE_ROOM_BYTES: Final = 1024 * 1024 * 1024
"""With less than this above the reserve, requests must reserve space. Three members may each have 64 MiB of
them in flight (NodeConfig.proposals_waiting_bytes_max), which take five times that on every disk."""

REPUBLISH_SHARE: Final = 0.25
"""The fraction by which the room must differ from the published value before it is published again."""

TIGHT_RESERVES: Final = 1.5
"""With less free space than this many times the reserve, the disk counts as nearly full. It stops counting so
above `ROOMY_RESERVES` times the reserve."""
ROOMY_RESERVES: Final = 2.0
CRITICAL_RESERVES: Final = 0.5
"""With less free space than this fraction of the reserve, no reader may pin deleted data on the disk."""

NO_ROOM: Final = 1
"""The room of a member that is short. 0 would mean plenty."""

RECOVERED_SHARE: Final = 0.1
"""Hysteresis: the fraction by which a member must be back within a limit before writes are accepted again. It
prevents flapping."""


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
        """Whether the disk is nearly full. `before` is the previous result."""
        return space.free_bytes < self.reserve_bytes * (ROOMY_RESERVES if before else TIGHT_RESERVES)

    def room_bytes(self, space: Space, *, before: int) -> int:
        """Return how much the disk can take above the reserve, at least 1; 0 if that is plenty. `before` is
        the previous result."""
        room_bytes = space.free_bytes - self.reserve_bytes
        plenty_bytes = LITTLE_ROOM_BYTES * (1 + RECOVERED_SHARE if before else 1)
        return max(room_bytes, NO_ROOM) if self.reserve_bytes and room_bytes < plenty_bytes else 0

    def can_step_aside(self, room_bytes: float, others: Iterable[float], voters: int) -> bool:
        """Whether a member with this much room should step aside rather than hold up writes. `others`: the
        room of each other voter that can go on without it.

        A majority must have more room, by so much that their disks are not even nearly full when this one is
        short. So equal disks fill together, and all take part in the deletes that free them.
        """
        needed_bytes = room_bytes + (TIGHT_RESERVES - 1) * self.reserve_bytes
        return 2 * sum(each >= needed_bytes for each in others) > voters

    def shortage(self, space: Space, before: Shortage = Shortage.NONE) -> Shortage:
        """Return what a member with this much `space` is short of. `before` is the previous result."""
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
    """Monitors this member's disk space, publishes shortages, and tracks those of the other members."""

    def __init__(
        self,
        context: ApiContext,
        limits: SpaceLimits,
        measure: Callable[[], Space],
        make_way: Callable[[bool], None] = lambda is_tight: None,
        step_aside: Callable[[], None] | None = None,
    ) -> None:
        """`measure` is called in a thread, since it may block on the disk. It may raise OSError. `make_way`
        is called after each measurement: with True while the disk is nearly full, to delete expendable files
        before writes are refused, and otherwise with False. `step_aside` must stop this member soon. Without
        it, a full disk here makes all members refuse writes."""
        self._context = context
        self._limits = limits
        self._measure = measure
        self._make_way = make_way
        self._step_aside = step_aside
        self._steps_aside = False
        """Whether this member would step aside, rather than hold up writes."""
        self._is_tight = False
        self._is_critical = False
        self._own = Shortage.NONE
        self._room = Limit(0, 0)
        """The room of this member. 0 bytes means that there is plenty."""
        self._measure_failed = ""

    async def run(self) -> None:
        """Measure and publish until cancelled. This member must have published its name."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self.keep_measuring())
            tasks.create_task(self.keep_publishing())

    async def keep_measuring(self) -> None:
        """Do the first half of `run`, which needs no leader."""
        while True:
            await self.look()
            await asyncio.sleep(MEASURE_INTERVAL_S)

    async def look(self) -> None:
        """Measure this member's space, and update which members are short of it."""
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
        self._steps_aside = self._can_step_aside(published)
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
        if self._step_aside is not None and self._is_time_to_step_aside():
            self._step_aside()

    def _can_step_aside(self, published: Sequence[PublishRequest]) -> bool:
        if self._step_aside is None or not self._room.room_bytes:
            return False
        members, written_bytes = self._context.replica.members, self._context.store.written_bytes
        voters = {member for member, info in members.items() if not info.is_learner}
        limits = [
            self._published_room(each)
            for each in published
            if each.member_id in voters and each.supports_stepping_aside and not each.shortage
        ]
        rooms = [each.left_bytes(written_bytes) if each.room_bytes else math.inf for each in limits]
        return self._limits.can_step_aside(self._room.room_bytes, rooms, len(voters))

    def _is_time_to_step_aside(self) -> bool:
        """Whether this member is short, can step aside, and has said so in the log."""
        if not (self._own is Shortage.DISK and self._steps_aside):
            return False
        own = self._all_published().get(self._context.replica.node_id)
        return own is not None and own.room_until_aside_bytes == NO_ROOM

    @property
    def _own_shortage(self) -> Shortage:
        """The shortage of this member for which writes are refused."""
        return Shortage.NONE if self._steps_aside and self._own is Shortage.DISK else self._own

    @property
    def _own_room_bytes(self) -> int:
        """The room of this member that limits writes; 0 if it does not."""
        return 0 if self._steps_aside else self._room.room_bytes

    @property
    def _room_until_aside_bytes(self) -> int:
        """The room of this member if it limits no write; otherwise 0."""
        if not self._steps_aside:
            return 0
        return NO_ROOM if self._own is Shortage.DISK else self._room.room_bytes

    def _found(self, published: Sequence[PublishRequest]) -> Mapping[int, int]:
        found = {each.member_id: each.shortage for each in published if each.shortage}
        if self._own_shortage:
            found[self._context.replica.node_id] = self._own_shortage
        return found

    def _rooms(self, published: Sequence[PublishRequest]) -> Sequence[Limit]:
        rooms = [self._published_room(each) for each in published if each.room_bytes]
        return [*rooms, self._room] if self._own_room_bytes else rooms

    def _published_room(self, published: PublishRequest) -> Limit:
        written_bytes = self._context.store.published_at.get(published.member_id, 0)
        return Limit(published.room_bytes or published.room_until_aside_bytes, written_bytes)

    def _published(self) -> Sequence[PublishRequest]:
        """Return the published attributes of the other members that are connected."""
        replica = self._context.replica
        published = self._all_published()
        connected = [each for each in replica.status().connected if each in replica.members]
        return [published[each] for each in connected if each in published]

    def _all_published(self) -> Mapping[int, PublishRequest]:
        try:
            return self._context.store.published_members()
        except (ApiError, StateError):
            return {}  # no state yet, or none any more: then nothing can be written here

    async def keep_publishing(self) -> None:
        """Do the second half of `run`."""
        while True:
            await asyncio.sleep(MEASURE_INTERVAL_S)  # first: just after a start, nobody is connected yet
            if self._needs_publishing() and not await self._publish():
                await asyncio.sleep(PUBLISH_BACKOFF_S)

    async def _publish(self) -> bool:
        return await change_published(
            self._context,
            shortage=self._own_shortage,
            room_bytes=self._own_room_bytes,
            room_until_aside_bytes=self._room_until_aside_bytes,
        )

    def _needs_publishing(self) -> bool:
        """Whether the latest measurement differs enough from the published one to be published."""
        own = self._all_published().get(self._context.replica.node_id)
        if own is None:
            return False
        if own.shortage != self._own_shortage or bool(own.room_bytes) != bool(self._own_room_bytes):
            return True
        if bool(own.room_until_aside_bytes) != self._steps_aside:
            return True
        if (own.room_until_aside_bytes == NO_ROOM) != (self._room_until_aside_bytes == NO_ROOM):
            return True
        room_bytes = self._room.room_bytes
        if self._own or not room_bytes:
            return False
        difference = room_bytes - self._published_room(own).left_bytes(self._context.store.written_bytes)
        return abs(difference) > REPUBLISH_SHARE * room_bytes
