"""A network of one-way links between nodes. Each link may lose, delay, duplicate and reorder messages, and
may have limited bandwidth."""

from collections import Counter
from collections.abc import Callable, Iterable
from random import Random

from raft.core.messages import AppendEntries, Heartbeat, HeartbeatReply, Message, Propose
from raft.core.types import NodeId, entries_bytes
from raft.testing.faults.profile import NetworkFaults
from raft.testing.world.clock import TICK, Time, VirtualClock

Codec = Callable[[Message], Message]
"""Encodes and decodes a message, so that the receiver gets what the wire format preserves."""

QUEUED_TICKS_MAX = 60
"""A link whose queue takes longer than this drops messages, like a full transport queue."""

_HEARTBEATS = (Heartbeat, HeartbeatReply)


class VirtualNetwork:
    """Carries messages from `send` to `deliver` through virtual time.

    The link (a, b) is separate from (b, a), and a partition may cut either. An in-flight message survives
    crashes at both ends and may reach the restarted receiver, like a message in a socket buffer or on a
    retried stream.
    """

    def __init__(
        self,
        clock: VirtualClock,
        random: Random,
        faults: NetworkFaults,
        deliver: Callable[[Message], None],
        counts: Counter[str],
        codec: Codec | None = None,
    ) -> None:
        self.faults = faults
        self._clock = clock
        self._random = random
        self._deliver = deliver
        self._counts = counts
        self._codec = codec
        self._cut: set[tuple[NodeId, NodeId]] = set()
        """Used for membership tests only. Nothing iterates over it, so its order cannot influence a run."""
        self._last_arrival: dict[tuple[NodeId, NodeId], Time] = {}
        self._busy_until: dict[tuple[NodeId, NodeId], Time] = {}

    def cut(self, links: Iterable[tuple[NodeId, NodeId]]) -> None:
        """Cut each link (from, to); the reverse direction is unaffected."""
        self._cut.update(links)

    def heal(self) -> None:
        self._cut.clear()

    def is_cut(self, source: NodeId, target: NodeId) -> bool:
        return (source, target) in self._cut

    def send(self, message: Message) -> None:
        """Schedule `message` for delivery zero, one or two times."""
        faults, random, counts = self.faults, self._random, self._counts
        counts["messages_sent"] += 1
        if (message.sender, message.to) in self._cut:
            counts["messages_cut"] += 1
            return
        if faults.drop and random.random() < faults.drop:
            counts["messages_dropped"] += 1
            return
        if not isinstance(message, _HEARTBEATS) and self._queueing_delay(message) > QUEUED_TICKS_MAX * TICK:
            counts["messages_dropped"] += 1
            return
        if self._codec is not None:
            message = self._codec(message)
        self._clock.call_later(self._draw_delay(message), self._arrive, message)
        if faults.duplicate and random.random() < faults.duplicate:
            counts["messages_duplicated"] += 1
            self._clock.call_later(self._draw_delay(message), self._arrive, message)

    @property
    def drained_at(self) -> Time:
        """The time at which all currently queued data will have been sent."""
        return max([self._clock.now, *self._busy_until.values()])

    def hop_delay(self) -> Time:
        """Draw the delay for non-message traffic, which uses a separate stream."""
        return self._random.randrange(self.faults.delay_min, self.faults.delay_max + 1)

    def _queueing_delay(self, message: Message) -> Time:
        """Return how long `message`'s link stays busy with earlier data."""
        return max(self._busy_until.get((message.sender, message.to), 0) - self._clock.now, 0)

    def _draw_delay(self, message: Message) -> Time:
        faults, random = self.faults, self._random
        delay = faults.delay_min + int(random.random() * (faults.delay_max - faults.delay_min))
        if faults.slow and random.random() < faults.slow:
            delay += int(random.random() * faults.slow_max)
        link = (message.sender, message.to)
        if faults.bytes_per_tick:
            if isinstance(message, _HEARTBEATS):  # as in raft/transport/heartbeats.py
                self._counts["heartbeats_overtaking"] += self._queueing_delay(message) > 0
                return delay
            queued = self._queueing_delay(message) + _data_bytes(message) * TICK // faults.bytes_per_tick
            self._busy_until[link] = self._clock.now + queued
            delay += queued
        arrival = self._clock.now + delay
        before = self._last_arrival.get(link, 0)
        if arrival < before:
            if faults.in_order:
                return before - self._clock.now
            self._counts["messages_reordered"] += 1
            return delay
        self._last_arrival[link] = arrival
        return delay

    def _arrive(self, message: Message) -> None:
        if self.faults.cut_in_flight and (message.sender, message.to) in self._cut:
            self._counts["messages_cut"] += 1
            return
        self._deliver(message)


def _data_bytes(message: Message) -> int:
    if isinstance(message, AppendEntries):
        return entries_bytes(message.entries)
    return sum(map(len, message.payloads)) if isinstance(message, Propose) else 0
