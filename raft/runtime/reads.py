"""Pending linearizable reads (ReadIndex). They wait first for the core's confirmation, then for the state
machine.

    fresh -> asked, at a position -> confirmed, at an index -> applied through that index: the caller reads

All reads that begin in one turn share one position in the core, and one confirmation covers every position up
to it. So a thousand readers cost one round of heartbeats.
"""

from __future__ import annotations

import asyncio
import heapq
from collections import deque
from collections.abc import Callable
from typing import TypeAlias

from raft.common.deadlines import Deadlines
from raft.core.errors import NoQuorum, Overloaded, Stopping
from raft.core.ready import ReadState
from raft.core.types import LogIndex
from raft.runtime.stats import NodeStats

Barrier: TypeAlias = asyncio.Future[None]


class Reads:
    """Pending reads, at most `count_max` of them."""

    def __init__(
        self,
        *,
        count_max: int,
        deadlines: Deadlines[Barrier],
        stats: NodeStats,
        wake: Callable[[], None],
        why_leaderless: Callable[[], str] = str,
    ) -> None:
        """`wake` makes the driver ask the core soon. `why_leaderless` returns the explanation for a NoQuorum
        error."""
        self._wake = wake
        self._why_leaderless = why_leaderless
        self._count_max = count_max
        self._deadlines = deadlines
        self._stats = stats
        self._count = 0
        self.fresh: list[Barrier] = []
        """Reads that the core has not been asked about yet."""
        self._asked: deque[tuple[int, list[Barrier]]] = deque()
        """(position, barriers), in ascending order of position."""
        self.unapplied: list[tuple[LogIndex, int, list[Barrier]]] = []
        """Confirmed reads, as a heap of (index that must be applied, serial, barriers)."""
        self._serial = 0
        self._limit: LogIndex | None = None
        self._replays: list[tuple[LogIndex, Barrier]] = []
        """The callers of `wait_applied`, each with its index."""

    def __len__(self) -> int:
        return self._count

    def submit(self, due_s: float, loop: asyncio.AbstractEventLoop) -> Barrier:
        """Register a read, and return its barrier. Raises Overloaded."""
        if self._count >= self._count_max:
            raise Overloaded(f"{self._count} reads are already pending on this node")
        self._count += 1
        barrier: Barrier = loop.create_future()
        self.fresh.append(barrier)
        self._deadlines.add((due_s, barrier))
        self._stats.reads += 1
        self._wake()
        return barrier

    def wait_applied(
        self, index: LogIndex, applied_index: LogIndex, loop: asyncio.AbstractEventLoop
    ) -> Barrier:
        """Wait until the state machine has applied `index`. No deadline: this needs no other member."""
        self._count += 1
        barrier: Barrier = loop.create_future()
        if index <= applied_index:
            self._release([barrier])
        else:
            self._replays.append((index, barrier))
        return barrier

    def asked(self, position: int) -> None:
        """Record that the core assigned `position` to all reads since the last call."""
        self._asked.append((position, self.fresh))
        self.fresh = []
        self._stats.read_batches += 1

    def confirmed(self, state: ReadState, applied_index: LogIndex) -> None:
        """Confirm all reads up to `state.position`. They are released once `state.index` is applied."""
        while self._asked and self._asked[0][0] <= state.position:
            _, barriers = self._asked.popleft()
            if state.index <= (applied_index if self._limit is None else self._limit):
                self._release(barriers)
            else:
                self._serial += 1
                heapq.heappush(self.unapplied, (state.index, self._serial, barriers))

    def applied(self, applied_index: LogIndex) -> None:
        """Release the reads that waited for an index up to `applied_index`."""
        if self._replays:
            self._release([barrier for index, barrier in self._replays if index <= applied_index])
            self._replays = [replay for replay in self._replays if replay[0] > applied_index]
        if self.unapplied and self._limit is None:
            self._release_through(applied_index)

    def limit_to(self, index: LogIndex) -> None:
        """From now on, let reads wait for this index instead of the applied one. For a state machine whose
        newest commands may not be shown yet (state_check.py)."""
        self._limit = index
        self._release_through(index)

    def _release_through(self, index: LogIndex) -> None:
        while self.unapplied and self.unapplied[0][0] <= index:
            self._release(heapq.heappop(self.unapplied)[2])

    def expire(self, now_s: float) -> None:
        """Fail the reads whose deadline has passed, and forget all that are done."""
        expired = abandoned = 0
        text = ""  # built once: many may be due
        for barrier in self._deadlines.pop_due(now_s):
            if barrier.cancelled():
                abandoned += 1
            elif not barrier.done():
                expired += 1
                text = text or (
                    "no leader with a majority confirmed the read before its deadline"
                    f"{self._why_leaderless()}"
                )
                barrier.set_exception(NoQuorum(text))
        self._stats.reads_expired += expired
        if expired or abandoned:
            self._purge()

    def fail_all(self, fault: BaseException | None = None) -> None:
        """Fail all reads, because this node is stopping. `fault` is the fatal error, if any."""
        self.abandon(lambda: Stopping.after(fault))

    def abandon(self, refusal: Callable[[], Stopping]) -> None:
        """Fail all reads, each with an error of its own."""
        groups = [self.fresh, *(b for _, b in self._asked), *(b for _, _, b in self.unapplied)]
        groups.append([barrier for _, barrier in self._replays])
        for barrier in [barrier for group in groups for barrier in group]:
            if not barrier.done():
                barrier.set_exception(refusal())
        self.fresh, self.unapplied, self._replays, self._count = [], [], [], 0
        self._asked.clear()

    def _release(self, barriers: list[Barrier]) -> None:
        self._count -= len(barriers)
        for barrier in barriers:
            if not barrier.done():
                barrier.set_result(None)

    def _purge(self) -> None:
        """Drop reads whose callers are gone, so that they do not count against the limit."""
        self.fresh = [b for b in self.fresh if not b.done()]
        self._asked = deque(
            (position, alive)
            for position, barriers in self._asked
            if (alive := [b for b in barriers if not b.done()])
        )
        self.unapplied = [
            (index, serial, alive)
            for index, serial, barriers in self.unapplied
            if (alive := [b for b in barriers if not b.done()])
        ]
        heapq.heapify(self.unapplied)
        self._replays = [replay for replay in self._replays if not replay[1].done()]
        self._count = (
            len(self.fresh)
            + len(self._replays)
            + sum(len(barriers) for _, barriers in self._asked)
            + sum(len(barriers) for _, _, barriers in self.unapplied)
        )
