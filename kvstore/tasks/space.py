"""Monitors disk space, and refuses writes that grow the state while a majority has no space for them.

Writes are refused before they are proposed, never when they are applied: every running member must apply what
is committed, or the states would diverge.

The *reserve* is disk space that is kept free, and *room* is the free space above it. The reserve is for
background work (LevelDB's compactions, the next log segment) and for the writes that are never refused:
deletes, compactions, and coordinator transactions already in progress.

Each member measures its free disk space and the size of its state. It publishes the start and the end of a
shortage through the log, and also its room while that is low. A member refuses writes while it or a connected
member has a shortage. A member that is down is ignored, so that it cannot block the others. Before a
shortage, requests reserve space so that all those in flight fit (kvstore.server.requests.disk_admission).

The last requests before a shortage may overshoot into the reserve a little. If every request had to fit above
the reserve, the disk would never reach it. Requests would then be refused without any member ever reporting a
shortage.

If a member's disk is much fuller than those of a majority of the voters, it does not block writes, and it
publishes its room in a separate field. When it runs out of space, it publishes that too, and then *steps
aside*: it stops serving (ADR 0043). The log orders these announcements, so a majority never steps aside.

Garbage never causes writes to be refused (ADR 0039). The quota counts only live data, and the store collects
garbage more aggressively as the room shrinks. On a full disk, writes wait for the collection, and no shortage
is declared meanwhile. However, writes never wait for a member that can step aside, so such a member steps
aside once half of its reserve is used, even during a collection.
"""

import asyncio
import logging
import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Final, NamedTuple

from kvstore.errors import ApiError
from kvstore.pb.command_pb2 import PublishRequest
from kvstore.server.requests.context import ApiContext
from kvstore.server.requests.disk_admission import DISK_BYTES_PER_BYTE, DiskLimit, Shortage, describe_shortage
from kvstore.server.services.published import update_published
from kvstore.storage.errors import StateError
from kvstore.storage.usage import Usage

logger = logging.getLogger(__name__)

MEASURE_INTERVAL_S: Final = 0.25
"""Interval between measurements. The writes of one interval must fit in the reserve."""

PUBLISH_BACKOFF_S: Final = 1.0

LOW_ROOM_BYTES: Final = 1024 * 1024 * 1024
"""With less than this above the reserve, requests must reserve space. Three members may each have 64 MiB of
requests in flight (NodeConfig.proposals_waiting_bytes_max), which take five times that on every disk."""

REPUBLISH_SHARE: Final = 0.25
"""Republish once the estimated remaining room is off by this fraction, or has fallen by this fraction.
Another member's estimate may fall twice as fast: its batches merge fewer overwrites of the same key."""

TIGHT_RESERVES: Final = 1.5
"""The disk counts as nearly full once free space drops below this multiple of the reserve, until it rises
above `RECOVERED_RESERVES` times the reserve."""
RECOVERED_RESERVES: Final = 2.0
CRITICAL_RESERVES: Final = 0.5
"""With less free space than this fraction of the reserve, no reader may pin deleted data on the disk."""

OVERSHOOT_RESERVES: Final = 0.125
"""The fraction of the reserve that the last requests before a shortage may take. With the default settings,
that is enough for the largest request of each of six members."""

NO_ROOM: Final = 1
"""The room that a member with a shortage publishes. 0 would mean unlimited."""

RECOVERED_SHARE: Final = 0.1
"""Hysteresis: the fraction by which a member must be back within a limit before writes are accepted again. It
prevents flapping."""


class Space(NamedTuple):
    """One measurement of a member's disk space."""

    free_bytes: int
    state_bytes: int = 0
    """Size of the state; 0 means the store's bytes in use."""


class SpaceLimits(NamedTuple):
    reserve_bytes: int
    """Kept free on the disk."""
    quota_bytes: int = 0
    """The maximum size of the state, without garbage; 0: limited only by the disk."""

    def is_tight(self, space: Space, *, previous: bool) -> bool:
        """Whether the disk is nearly full. `previous` is the last result, for hysteresis."""
        return space.free_bytes < self.reserve_bytes * (RECOVERED_RESERVES if previous else TIGHT_RESERVES)

    @property
    def overshoot_bytes(self) -> int:
        """How much of the reserve the last requests before a shortage may take."""
        return int(OVERSHOOT_RESERVES * self.reserve_bytes)

    def room_bytes(self, space: Space, *, previous: int) -> int:
        """Return how many bytes requests may still write (at least 1), or 0 if no limit is needed. This
        includes the overshoot while the reserve is intact. `previous` is the last result, for hysteresis."""
        room_bytes = space.free_bytes - self.reserve_bytes
        if room_bytes >= 0:
            room_bytes += self.overshoot_bytes
        threshold_bytes = LOW_ROOM_BYTES * (1 + RECOVERED_SHARE if previous else 1)
        return max(room_bytes, NO_ROOM) if self.reserve_bytes and room_bytes < threshold_bytes else 0

    def can_step_aside(self, room_bytes: float, others: Iterable[float], voters: int) -> bool:
        """Whether a member with this much room should stop serving instead of blocking writes. `others` is
        the room of each other voter that can continue without this member.

        A majority must have so much more room that their disks are not nearly full when this one runs out.
        Members with equal disks therefore never step aside, and all apply the deletes that free their space.
        """
        needed_bytes = room_bytes + (TIGHT_RESERVES - 1) * self.reserve_bytes
        return 2 * sum(other >= needed_bytes for other in others) > voters

    def shortage(self, space: Space, previous: Shortage = Shortage.NONE) -> Shortage:
        """Return the kind of shortage for this `space`. `previous` is the last result, for hysteresis."""
        reserve, quota = float(self.reserve_bytes), float(self.quota_bytes)
        if previous is Shortage.DISK:
            reserve *= 1 + RECOVERED_SHARE
        if previous is Shortage.QUOTA:
            quota *= 1 - RECOVERED_SHARE
        if space.free_bytes < reserve:
            return Shortage.DISK
        if quota and space.state_bytes >= quota:
            return Shortage.QUOTA
        return Shortage.NONE

    def discount_garbage(self, space: Space, usage: Usage, previous: Shortage) -> Space:
        """Return `space` as if the garbage had been collected. Collectable garbage prevents a new shortage,
        but does not end an existing one, to avoid flapping. The exception is compacted history, which ends a
        quota shortage right away, because removing it can take minutes."""
        free_bytes, state_bytes = space.free_bytes, usage.in_use_bytes
        if previous is not Shortage.DISK and usage.can_free_space:
            free_bytes = max(free_bytes, self.reserve_bytes)
        state_bytes -= usage.compacted_bytes if previous is Shortage.QUOTA else usage.pending_bytes
        return Space(free_bytes, space.state_bytes or state_bytes)


class SpaceMonitor:
    """Monitors this member's disk space, publishes shortages, and tracks those of the other members."""

    def __init__(
        self,
        context: ApiContext,
        limits: SpaceLimits,
        measure: Callable[[], Space],
        on_measured: Callable[[bool], None] = lambda is_tight: None,
        step_aside: Callable[[], None] | None = None,
    ) -> None:
        """`measure` runs in a thread, since it may block on the disk, and may raise OSError. After each
        measurement, `on_measured` receives whether the disk is nearly full, so that it can delete expendable
        files before writes are refused. `step_aside` must stop this member soon. If it is None, a full disk
        on this member makes all members refuse writes."""
        self._context = context
        self._limits = limits
        self._measure = measure
        self._on_measured = on_measured
        self._step_aside = step_aside
        self._would_step_aside = False
        """Whether this member would stop serving, rather than hold up writes."""
        self._is_tight = False
        self._is_critical = False
        self._shortage = Shortage.NONE
        self._limit = DiskLimit(0, 0)
        """This member's room. 0 bytes means that no limit is needed."""
        self._usage = Usage()
        self._growth_bytes = math.inf
        """How much the state may grow before it reaches the quota, or a request may not fit on the disk."""
        self._is_below_reserve = False
        self._table_file_bytes = 0
        self._last_error: str | None = None
        context.update_shortages = self._update_shortages

    async def keep_measuring(self) -> None:
        """Measure periodically. Unlike publishing, this needs no leader."""
        while True:
            await self.check()
            await asyncio.sleep(MEASURE_INTERVAL_S)

    async def check(self) -> None:
        """Measure this member's space, and update which members are short of it."""
        context = self._context
        written_bytes = context.store.written_bytes  # the measurement may miss writes after this point
        # read first, so that the disk measurement reflects all space freed so far
        usage = context.store.usage()
        try:
            space = await asyncio.to_thread(self._measure)
            if not usage.can_free_space and await self._is_merging(space, usage):
                usage = usage._replace(can_free_space=True)
            self._evaluate(space, usage, written_bytes)
            self._on_measured(self._is_tight)
            self._last_error = None
        except OSError as error:
            if str(error) != self._last_error:
                logger.warning("cannot measure free disk space: %s", error)
            self._last_error = str(error)
        self._would_step_aside = self._can_step_aside(self._peer_records())
        context.store.report_space(
            is_short=bool(self._shortage) or self._is_below_reserve,
            is_critical=self._is_critical,
            room_bytes=self._growth_bytes,
        )
        self._update_shortages()
        if self._step_aside is not None and self._should_step_aside():
            self._step_aside()

    def _update_shortages(self) -> None:
        """Update write admission from the last local measurement and the peers' published records."""
        context, published = self._context, self._peer_records()
        short, rooms = self._shortages(published), self._disk_limits(published)
        context.disk_admission.update(list(rooms.values()), is_short=bool(short))
        shortages = short or {
            member: Shortage.LARGE_REQUEST
            for member, room in rooms.items()
            if context.disk_admission.has_recent_refusal(room)
        }
        if _describe_refusals(shortages) != _describe_refusals(context.shortages):
            _log_shortages(shortages)
        context.shortages = shortages

    @property
    def _request_bytes(self) -> int:
        """The room that a disk needs so that every member can admit the largest request."""
        context = self._context
        return DISK_BYTES_PER_BYTE * context.settings.max_request_bytes * len(context.replica.members)

    async def _is_merging(self, space: Space, usage: Usage) -> bool:
        """Whether space is low while a LevelDB compaction is writing replacement tables."""
        if space.free_bytes - self._limits.reserve_bytes > self._request_bytes:
            return False
        previous_bytes = self._table_file_bytes
        self._table_file_bytes = await asyncio.to_thread(self._context.store.table_file_bytes)
        return self._table_file_bytes not in (previous_bytes, usage.table_bytes)

    def _evaluate(self, space: Space, usage: Usage, written_bytes: int) -> None:
        limits = self._limits
        self._is_tight = limits.is_tight(space, previous=self._is_tight)
        self._is_below_reserve = space.free_bytes < limits.reserve_bytes
        self._is_critical = space.free_bytes < limits.reserve_bytes * CRITICAL_RESERVES
        if self._is_critical and self._would_step_aside:
            usage = usage._replace(can_free_space=False)
        if usage.unscanned_bytes and not self._has_published(Shortage.QUOTA):
            # It was within its quota before the restart, so assume that any excess is garbage.
            usage = usage._replace(pending_bytes=usage.pending_bytes + usage.unscanned_bytes)
        self._usage = usage
        self._shortage = limits.shortage(
            limits.discount_garbage(space, usage, self._shortage), self._shortage
        )
        self._context.disk_admission.own_headroom_bytes = space.free_bytes - limits.reserve_bytes
        spare_bytes = self._context.disk_admission.own_headroom_bytes - self._request_bytes
        quota_bytes = limits.quota_bytes - usage.size_bytes if limits.quota_bytes else math.inf
        self._growth_bytes = min(spare_bytes, quota_bytes)
        room_bytes = limits.room_bytes(space, previous=self._limit.headroom_bytes)
        self._limit = DiskLimit(
            room_bytes, written_bytes, is_collecting=usage.can_free_space and spare_bytes <= 0
        )

    def _has_published(self, shortage: Shortage) -> bool:
        record = self._published_records().get(self._context.replica.node_id)
        return record is not None and record.shortage == shortage

    def _can_step_aside(self, published: Sequence[PublishRequest]) -> bool:
        if self._step_aside is None or not self._limit.headroom_bytes:
            return False
        members, written_bytes = self._context.replica.members, self._context.store.written_bytes
        voters = {member for member, info in members.items() if not info.is_learner}
        limits = [
            self._published_limit(peer)
            for peer in published
            if peer.member_id in voters and not peer.shortage
        ]
        rooms = [disk.remaining_bytes(written_bytes) if disk.headroom_bytes else math.inf for disk in limits]
        # Members collect at different times, which must not make equal disks look unequal.
        garbage_bytes = self._usage.garbage_bytes if self._usage.can_free_space and not self._shortage else 0
        room_bytes = max(self._limit.headroom_bytes, self._limits.overshoot_bytes)  # as in the others' rooms
        return self._limits.can_step_aside(room_bytes + garbage_bytes, rooms, len(voters))

    def _should_step_aside(self) -> bool:
        """Whether this member has a disk shortage, may stop serving, and has published that."""
        if not (self._shortage is Shortage.DISK and self._would_step_aside):
            return False
        record = self._published_records().get(self._context.replica.node_id)
        return record is not None and record.room_until_aside_bytes == NO_ROOM

    @property
    def _blocking_shortage(self) -> Shortage:
        """This member's shortage, if it causes writes to be refused."""
        return Shortage.NONE if self._would_step_aside and self._shortage is Shortage.DISK else self._shortage

    @property
    def _limiting_room_bytes(self) -> int:
        """This member's room if it limits writes, or 0 if it does not."""
        return 0 if self._would_step_aside else self._limit.headroom_bytes

    @property
    def _is_collecting(self) -> bool:
        """Whether writes should wait for this member's garbage collection."""
        return bool(self._limiting_room_bytes) and self._limit.is_collecting

    @property
    def _nonblocking_room_bytes(self) -> int:
        """The room of this member if it would step aside, and so does not limit writes; otherwise 0."""
        if not self._would_step_aside:
            return 0
        return NO_ROOM if self._shortage is Shortage.DISK else self._limit.headroom_bytes

    def _shortages(self, published: Sequence[PublishRequest]) -> Mapping[int, int]:
        shortages = {peer.member_id: peer.shortage for peer in published if peer.shortage}
        if self._blocking_shortage:
            shortages[self._context.replica.node_id] = self._blocking_shortage
        return shortages

    def _disk_limits(self, published: Sequence[PublishRequest]) -> Mapping[int, DiskLimit]:
        rooms = {peer.member_id: self._published_limit(peer) for peer in published if peer.room_bytes}
        if self._limiting_room_bytes:
            rooms[self._context.replica.node_id] = self._limit
        return rooms

    def _published_limit(self, published: PublishRequest) -> DiskLimit:
        written_bytes = self._context.store.published_at.get(published.member_id, 0)
        room_bytes = published.room_bytes or published.room_until_aside_bytes
        return DiskLimit(room_bytes, written_bytes, published.is_collecting)

    def _peer_records(self) -> Sequence[PublishRequest]:
        """Return the published attributes of the other members that are connected."""
        replica = self._context.replica
        published = self._published_records()
        connected = [peer for peer in replica.status().connected if peer in replica.members]
        return [published[peer] for peer in connected if peer in published]

    def _published_records(self) -> Mapping[int, PublishRequest]:
        try:
            return self._context.store.published_members()
        except ApiError, StateError:
            return {}  # the state is missing or closed, so nothing can be written here

    async def keep_publishing(self) -> None:
        while True:
            await asyncio.sleep(MEASURE_INTERVAL_S)  # sleep first: no peers are connected right after startup
            if self._needs_publishing() and not await self._publish():
                await asyncio.sleep(PUBLISH_BACKOFF_S)

    async def _publish(self) -> bool:
        return await update_published(
            self._context,
            shortage=self._blocking_shortage,
            room_bytes=self._limiting_room_bytes,
            room_until_aside_bytes=self._nonblocking_room_bytes,
            is_collecting=self._is_collecting,
        )

    def _needs_publishing(self) -> bool:
        """Whether the latest measurement differs enough from the published one."""
        record = self._published_records().get(self._context.replica.node_id)
        if record is None:
            return False
        if record.shortage != self._blocking_shortage or bool(record.room_bytes) != bool(
            self._limiting_room_bytes
        ):
            return True
        if (
            bool(record.room_until_aside_bytes) != self._would_step_aside
            or record.is_collecting != self._is_collecting
        ):
            return True
        if (record.room_until_aside_bytes == NO_ROOM) != (self._nonblocking_room_bytes == NO_ROOM):
            return True
        room_bytes = self._limit.headroom_bytes
        if self._shortage or not room_bytes:
            return False
        published = self._published_limit(record)
        left_bytes = published.remaining_bytes(self._context.store.written_bytes)
        difference = max(abs(room_bytes - left_bytes), published.headroom_bytes - left_bytes)
        return difference > REPUBLISH_SHARE * room_bytes


def _describe_refusals(shortages: Mapping[int, int]) -> str | None:
    """Describe which writes are refused, for the log; None if none are."""
    if Shortage.LARGE_REQUEST in shortages.values():
        return "Smaller writes, reads, deletes and compactions still work"
    return "All members refuse them; reads, deletes and compactions still work" if shortages else None


def _log_shortages(shortages: Mapping[int, int]) -> None:
    if shortages:
        logger.warning(
            "no space for new writes: %s. %s. What to do: compact, delete keys, or make room on the disk",
            "; ".join(
                f"member {member:x}, {describe_shortage(shortage)}" for member, shortage in shortages.items()
            ),
            _describe_refusals(shortages),
        )
    else:
        logger.info("space is available again: accepting new writes")
