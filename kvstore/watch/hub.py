"""Delivers every change to the watches that it concerns.

Where the changes come from
    The store reports each group of commands that it has applied (kvstore.mvcc.change_feed). The hub only
    queues it, so a write pays for one call, and nothing at all while nobody watches. A task hands out the
    queued groups, and yields to the event loop in between.

Two kinds of watches
    A *live* watch has everything up to `position`, and gets its changes from the queue. A watch that is
    *behind* gets them from history, in turns of about a megabyte: every other watch that needs the same part
    gets it in the same turn. When it has reached what is handed out, it becomes live.

    A watch is behind because it began at an old revision; because its client reads slowly, so that there was
    no room for a reply; because a large delete lies only in history; or because there was too much for the
    watch, or for the queue. So nothing waits for a slow client, and nothing is kept for it. If history is
    compacted meanwhile, the watch is cancelled with the compact revision.

Why nothing is lost or comes twice
    `Watcher.needed` is the next revision that a watch needs; older events are not for it. It only rises, and
    only when everything below has been queued for the client. A watch becomes live only while it needs
    nothing that is handed out already.

What others leave
    a crash                   nothing is stored here. The client names its next revision at another member
    a state that is replaced  (by a snapshot) all watches are behind, and read the new state's history
    a member without leader   sends no progress notifications, since it cannot know of any
"""

from __future__ import annotations

import asyncio
import logging
import traceback
from collections import Counter, deque
from collections.abc import Callable, Hashable, Iterable, Sequence
from itertools import islice
from typing import Final, NamedTuple

from kvstore.errors import SERVER_STOPPED, ApiError
from kvstore.mvcc.change_feed import AppliedGroup
from kvstore.mvcc.history import RevisionTooLarge
from kvstore.mvcc.keys import key_of_event
from kvstore.mvcc.range_tombstones import overlapping
from kvstore.pb.rpc_pb2 import WatchResponse
from kvstore.storage.errors import StateError
from kvstore.store import Store
from kvstore.watch.events import Cutter, Event, Part
from kvstore.watch.matching import Audience, WatcherIndex
from kvstore.watch.stream import MIB, Waiting, WatchStream
from kvstore.watch.watcher import Watcher

logger = logging.getLogger(__name__)

QUEUED_BYTES_MAX: Final = 32 * MIB
"""The limit for applied groups that are not handed out yet. Beyond it, all watches read from history."""

RECORD_BYTES: Final = 192
"""What each record of a group takes besides its value."""

TOLD_BYTES: Final = 4 * MIB
"""Events that a watch is told at a time, with the previous versions that it wants to see. It goes on with the
next revision when its client has read them."""

REVISION_BYTES_MAX: Final = 64 * MIB
"""The same of one revision, which must be told as a whole."""

TURN_COST: Final = 2000
"""Work that is done before the event loop turns. The other costs are relative to it; they are about
microseconds."""
REPLY_COST: Final = 30
"""It also wakes a task that writes the reply."""
EVENT_COST: Final = 10
WATCH_COST: Final = 1
"""The cost of a look at one watch, or at one change."""

REMOVED_AT_ONCE: Final = 1000
"""How many watches of a departed client are removed at a time."""

UNPARKED_AT_ONCE: Final = 16
"""How many watches continue when their client has read a reply. If all did, most would only wait again."""


class _Pace:
    """Lets the event loop turn now and then, however many watches or events there are."""

    __slots__ = ("_spent",)

    def __init__(self) -> None:
        self._spent = 0

    async def spend(self, cost: int) -> None:
        self._spent += cost
        if self._spent >= TURN_COST:
            self._spent = 0
            await asyncio.sleep(0)


class _Told(NamedTuple):
    """What a watch is told at a time."""

    parts: Sequence[Part]
    """Empty: the revision before `left` is too large to be told."""
    begin: int
    """The revision of the first event."""
    left: int
    """The first revision that is left for later; 0 if there is none."""


class WatchHub:
    """All watches of one member. Used on the loop's thread."""

    def __init__(self, store: Store, part_bytes_max: int, knows_leader: Callable[[], bool]) -> None:
        """`part_bytes_max`: of the events in one reply, as far as that is possible."""
        self._store = store
        self._part_bytes_max = part_bytes_max
        self._knows_leader = knows_leader
        self.streams: dict[WatchStream, None] = {}
        self.watcher_count = 0
        self.event_count = 0
        """Events that were sent, once for each watch."""
        self.waiting = Waiting()
        self._end_following: Callable[[], None] | None = None
        self._asking: dict[WatchStream, None] = {}
        """Streams whose clients have asked how far all their watches have everything, and have no answer
        yet."""

        self.position = 0
        """Live watches have everything up to this revision."""
        self._taken = 0
        """The revision of the group that is being handed out, or was the last."""
        self._live = WatcherIndex()
        self._queue: deque[AppliedGroup] = deque()
        self._queued_bytes = 0
        self._has_gap = False
        """Something is missing before what is queued."""
        self._live_task: asyncio.Task[None] | None = None

        self._behind = WatcherIndex()
        self._late: dict[Watcher, None] = {}
        """The watches that will be behind at the next turn."""
        self._history_task: asyncio.Task[None] | None = None

    # -- for the service ------------------------------------------------------------------------------------

    def open(self) -> WatchStream:
        """Begin to serve a client."""
        if self._end_following is None:
            self._skip_queue()
            self.position = self._taken
            self._end_following = self._store.feed.follow_groups(self._receive)
        stream = WatchStream(self.waiting, self._unpark)
        self.streams[stream] = None
        return stream

    def close(self, stream: WatchStream) -> None:
        """End all watches of a client."""
        stream.drop()
        del self.streams[stream]
        self._asking.pop(stream, None)
        self._remove_some(stream)
        self._maybe_unfollow()

    def _remove_some(self, stream: WatchStream) -> None:
        """Remove the watches of a client that has gone, a part in each turn of the event loop."""
        for watcher in tuple(islice(stream.watchers.values(), REMOVED_AT_ONCE)):
            self.remove(watcher)
        if stream.watchers:
            asyncio.get_running_loop().call_soon(self._remove_some, stream)

    def _maybe_unfollow(self) -> None:
        if not self.streams and self._live_task is None and self._end_following is not None:
            self._end_following()
            self._end_following = None

    def add(self, watcher: Watcher) -> None:
        """Begin a watch, after its client was told so."""
        watcher.stream.watchers[watcher.id] = watcher
        self.watcher_count += 1
        self._place(watcher)

    def remove(self, watcher: Watcher) -> None:
        """End a watch."""
        watcher.is_open = False
        del watcher.stream.watchers[watcher.id]
        self.watcher_count -= 1
        for index in (self._live, self._behind):
            if watcher in index:
                index.remove(watcher)
        self._late.pop(watcher, None)
        watcher.stream.parked.pop(watcher, None)

    @property
    def slow_watcher_count(self) -> int:
        """How many watches are behind."""
        return self.watcher_count - len(self._live.all)

    def ask_progress(self, stream: WatchStream) -> None:
        """Tell a client how far all its watches have everything, as soon as that is one revision."""
        if stream.watchers:
            self._asking[stream] = None
            self.tell_progress()

    def tell_progress(self) -> None:
        """Answer the clients that have asked and can be told."""
        if not self._asking or not self._knows_leader():
            return
        for stream in tuple(self._asking):
            if all(map(self.is_current, stream.watchers.values())):
                del self._asking[stream]
                stream.tell(self.position, WatchResponse(watch_id=-1))

    async def tell_silent(self) -> None:
        """Send a progress notification to each watch that asked for them and has had no event since the
        last."""
        pace = _Pace()
        for stream in tuple(self.streams):
            for watcher in tuple(stream.watchers.values()):
                is_silent = watcher.notifies and not watcher.has_news
                watcher.has_news = False
                if is_silent and stream.has_room and self.is_current(watcher) and self._knows_leader():
                    stream.tell(self.position, WatchResponse(watch_id=watcher.id))
                    await pace.spend(REPLY_COST)
                await pace.spend(WATCH_COST)

    def is_current(self, watcher: Watcher) -> bool:
        """Whether a watch has everything up to `position` and nothing above, and wants what follows."""
        is_between = self.position == self._taken
        return is_between and watcher in self._live and watcher.needed <= self.position + 1

    # -- live watches ---------------------------------------------------------------------------------------

    def _receive(self, group: AppliedGroup | None) -> None:
        """Queue what was applied. Called by the store."""
        if group is not None and group.revision == group.after:
            return
        if group is None or self._queued_bytes > QUEUED_BYTES_MAX:
            self._queue.clear()
            self._queued_bytes = 0
            self._has_gap = True
        else:
            self._queue.append(group)
            self._queued_bytes += _size_bytes(group)
        if self._live_task is None:
            self._live_task = asyncio.create_task(self._hand_out())

    async def _hand_out(self) -> None:
        """Deliver the queued groups to the live watches."""
        try:
            while self._queue or self._has_gap:
                if self._has_gap:
                    await self._skip_gap()
                else:
                    group = self._queue.popleft()
                    self._queued_bytes -= _size_bytes(group)
                    self._taken = group.revision
                    await self._hand_out_group(group)
                self.position = self._taken
                self.tell_progress()
        except Exception as error:
            self._fail(error)
            self._skip_queue()
            self.position = self._taken
        finally:
            self._live_task = None
            self._maybe_unfollow()

    async def _hand_out_group(self, group: AppliedGroup) -> None:
        pace = _Pace()
        if group.range_tombstones:
            for watcher in tuple(self._live.all):
                if watcher in self._live and overlapping(group.range_tombstones, *watcher.span.latest()):
                    self._advance(self._live, watcher, group.after + 1)
                await pace.spend(WATCH_COST)
        if self._live.all:
            found = await self._found(self._live, group.events(), pace)
            await self._tell_all(self._live, found, 0, group.revision, pace)

    async def _skip_gap(self) -> None:
        """Let all live watches read what is missing, and whatever is queued, from history."""
        pace = _Pace()
        self._skip_queue()
        for watcher in tuple(self._live.all):
            if watcher in self._live:
                self._advance(self._live, watcher, self.position + 1)
            await pace.spend(WATCH_COST)

    def _skip_queue(self) -> None:
        """Take everything up to now for handed out."""
        self._has_gap = False
        self._queue.clear()
        self._queued_bytes = 0
        self._taken = self._store.revision

    def _advance(self, index: WatcherIndex, watcher: Watcher, needed: int) -> None:
        """Note that a watch needs nothing below `needed`, and let it go on from there."""
        watcher.needed = max(watcher.needed, needed)
        if index is not self._live or watcher.needed <= self._taken:
            index.remove(watcher)
            self._place(watcher)

    def _place(self, watcher: Watcher) -> None:
        """Put a watch where it is served."""
        if watcher.needed > self._taken:
            self._live.add(watcher)
        elif not watcher.stream.has_room:
            watcher.stream.parked[watcher] = None
        else:
            self._late[watcher] = None
            if self._history_task is None:
                self._history_task = asyncio.create_task(self._catch_up())

    # -- watches that are behind ----------------------------------------------------------------------------

    def _unpark(self, stream: WatchStream) -> None:
        for watcher in tuple(islice(stream.parked, UNPARKED_AT_ONCE)):
            del stream.parked[watcher]
            self._place(watcher)

    async def _catch_up(self) -> None:
        """Deliver history to the watches that are behind, a part at a time, until there are none."""
        pace = _Pace()
        try:
            while self._late or self._behind.all:
                late, self._late = self._late, {}
                for watcher in late:
                    if watcher.is_open:
                        self._behind.add(watcher)
                    await pace.spend(WATCH_COST)
                # No yielding from here on until history is read: a compaction would come between.
                begin = self._store.events_begin
                compacted = [watcher for watcher in self._behind.all if watcher.needed < begin]
                if compacted:
                    await self._cancel_all(compacted, begin, "", pace)
                elif self._behind.all:
                    await self._take_turn(next(iter(self._behind.all)).needed - 1, pace)
                self.tell_progress()
        except Exception as error:
            self._fail(error)
        finally:
            self._history_task = None

    async def _take_turn(self, after: int, pace: _Pace) -> None:
        """Read the events that follow the revision `after`, for all watches that need no older ones."""
        try:
            records, through = await self._store.events_after(after, self._behind.matching)
        except RevisionTooLarge as large:
            await self._cancel_largest(large, pace)
            return
        found = await self._found(self._behind, records, pace)
        await self._tell_all(self._behind, found, after, through, pace)
        for watcher in tuple(self._behind.all):
            if watcher in self._behind and after < watcher.needed <= through:
                self._advance(self._behind, watcher, through + 1)
                self._unpark(watcher.stream)  # there is no reply that does it when it is read
            await pace.spend(WATCH_COST)

    async def _cancel_largest(self, large: RevisionTooLarge, pace: _Pace) -> None:
        """End the watches that would get too much at once. Their clients do what they do after a compaction:
        read again, and watch from the next revision on."""
        counts: Counter[Audience] = Counter()
        for _, event in large.records:
            counts.update(self._behind.matching(key_of_event(event)))
            await pace.spend(WATCH_COST)
        most = max(counts.values(), default=0)
        for audience, count in counts.items():
            if 2 * count >= most:
                await self._cancel_all(audience.watchers, large.revision + 1, _too_many(large.revision), pace)

    async def _cancel_all(self, watchers: Iterable[Watcher], begin: int, reason: str, pace: _Pace) -> None:
        for watcher in tuple(watchers):
            if watcher.is_open:
                self._cancel(watcher, begin, reason)
            await pace.spend(REPLY_COST)

    def _cancel(self, watcher: Watcher, begin: int, reason: str) -> None:
        """End a watch whose client can go on from the revision `begin`, or a later one that it needs."""
        self.remove(watcher)
        canceled = WatchResponse(
            watch_id=watcher.id,
            canceled=True,
            compact_revision=max(watcher.needed, begin),
            cancel_reason=reason,
        )
        watcher.stream.tell(self._store.revision, canceled)

    # -- both -----------------------------------------------------------------------------------------------

    async def _found(
        self, index: WatcherIndex, records: Iterable[tuple[bytes, bytes]], pace: _Pace
    ) -> dict[Audience, list[Event]]:
        """Return the events among `records` that may concern watches."""
        found: dict[Audience, list[Event]] = {}
        for record, data in records:
            if audiences := index.matching(key_of_event(data)):
                event = Event(record, data)
                for audience in audiences:
                    found.setdefault(audience, []).append(event)
            await pace.spend(WATCH_COST)
        return found

    async def _tell_all(
        self, index: WatcherIndex, found: dict[Audience, list[Event]], after: int, through: int, pace: _Pace
    ) -> None:
        """Tell the watches in `index` what was found between two revisions, except those that need older
        events first. Watches that want the same share one encoded answer."""
        for audience, events in found.items():
            begin = events[0].revision
            shared: dict[Hashable, _Told | None] = {}
            for watcher in tuple(audience.watchers):
                if watcher.needed <= after:
                    continue
                form = (
                    max(watcher.needed, begin),
                    watcher.wants_puts,
                    watcher.wants_deletes,
                    watcher.wants_previous,
                    watcher.divides,
                )
                if form not in shared:
                    shared[form] = await self._cut(watcher, events, pace)
                told = shared[form]
                if told is not None and watcher in index:
                    self._tell(index, watcher, told, through)
                await pace.spend(WATCH_COST if told is None else REPLY_COST)

    async def _cut(self, watcher: Watcher, events: Sequence[Event], pace: _Pace) -> _Told | None:
        """Return what a watch is told of `events`, or None if it wants none of them."""
        before = self._store.stored_before if watcher.wants_previous else None
        if len(events) == 1:  # as nearly always
            (event,) = events
            if not watcher.wants(event):
                return None
            return _Told((Part(event.revision, event.encoded(before), 1, False),), event.revision, 0)
        cutter = Cutter(self._part_bytes_max, divides=watcher.divides)
        begin = 0
        for event in events:
            if not watcher.wants(event):
                await pace.spend(WATCH_COST)
                continue
            begin = begin or event.revision
            if cutter.size_bytes > TOLD_BYTES and event.revision != cutter.revision:
                return _Told(cutter.finish(), begin, event.revision)
            if cutter.size_bytes > REVISION_BYTES_MAX:
                return _Told((), begin, event.revision + 1)
            cutter.add(event.revision, event.encoded(before))
            await pace.spend(EVENT_COST)
        return _Told(cutter.finish(), begin, 0) if begin else None

    def _tell(self, index: WatcherIndex, watcher: Watcher, told: _Told, through: int) -> None:
        if not told.parts:
            self._cancel(watcher, told.left, _too_many(told.left - 1))
        elif watcher.stream.has_room:
            watcher.stream.tell_events(watcher, told.parts)
            for part in told.parts:
                self.event_count += part.event_count
            self._advance(index, watcher, told.left or through + 1)
        else:
            self._advance(index, watcher, told.begin)

    # -- failures -------------------------------------------------------------------------------------------

    def _fail(self, error: Exception) -> None:
        """End all streams: nobody knows what each has got. Their clients continue at another member."""
        if not isinstance(error, ApiError | StateError):
            # Type and frames, not the text, which may quote a key.
            frames = "".join(traceback.format_tb(error.__traceback__))
            logger.error("watches: unexpected %s\n%s", type(error).__name__, frames)
        for stream in self.streams:
            stream.fail(SERVER_STOPPED.error())


def _size_bytes(group: AppliedGroup) -> int:
    return group.size_bytes + RECORD_BYTES * len(group.records)


def _too_many(revision: int) -> str:
    return f"revision {revision} has too many events"
