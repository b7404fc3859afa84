"""Proposals in front of a link with a fixed rate, tick by tick: how much gets through, and who is refused."""

from collections import Counter, deque

import pytest

from raft.common.deadlines import Deadlines
from raft.common.origin import ORIGIN
from raft.core.errors import DropReason, NotLeader
from raft.core.ready import Proposed
from raft.runtime.proposals.window import ProposalWindow
from tests.raft.runtime.proposal_table import Table

MIB = 1 << 20
TICK_S, PERIOD_TICKS = 0.05, 20
VALUE = bytes(100_000)


class Link:
    """Applies proposals in order: each after its bytes have passed, and after a round trip."""

    def __init__(self, bytes_per_s: float, round_trip_s: float = 0.0) -> None:
        self.bytes_per_s, self.round_trip_s = bytes_per_s, round_trip_s
        self.table = Table(
            bytes_max=1 << 30,
            batch_bytes_max=MIB,
            window=ProposalWindow(MIB, PERIOD_TICKS),
            deadlines=Deadlines(TICK_S, 0.0),
        )
        self.now_s = self._free_s = 0.0
        self.loses = False
        self._under_way: deque[tuple[float, int]] = deque()
        self.waiting = []
        self.outcomes = Counter()
        self.refused_after_s = []

    def submit(self, count: int, timeout_s: float = 6.0) -> None:
        self.waiting += [(self.table.submit(VALUE, self.now_s + timeout_s), self.now_s) for _ in range(count)]

    def tick(self) -> None:
        self.now_s += TICK_S
        while self._under_way and self._under_way[0][0] <= self.now_s:
            self.table.applied(self._under_way.popleft()[1], None)
        for _, payloads in self.table.offer(lambda _: Proposed(1, 1, 0)):
            self._free_s = max(self._free_s, self.now_s) + sum(map(len, payloads)) / self.bytes_per_s
            arrives_s = self._free_s + self.round_trip_s
            if not self.loses:
                self._under_way += [(arrives_s, ORIGIN.unpack_from(payload)[1]) for payload in payloads]
        self.table.expire(self.now_s)
        for future, began_s in self.waiting:
            if future.done():
                outcome = type(future.exception()).__name__ if future.exception() else "applied"
                self.outcomes[outcome] += 1
                if outcome == "Overloaded":
                    self.refused_after_s.append(self.now_s - began_s)
        self.waiting = [each for each in self.waiting if not each[0].done()]

    def drain(self) -> float:
        """Return how long it takes until nobody waits."""
        began_s = self.now_s
        while self.waiting:
            self.tick()
        return self.now_s - began_s


@pytest.mark.slow
@pytest.mark.parametrize("megabits", [10, 40, 100])
async def test_under_overload_the_link_carries_only_proposals_that_succeed(megabits: int) -> None:
    link = Link(megabits * 1e6 / 8, round_trip_s=0.06)
    while link.now_s < 30:
        link.submit(min(900 - len(link.waiting), 900 if not link.now_s else 10))
        link.tick()
    assert link.outcomes["applied"] * len(VALUE) > 0.9 * link.bytes_per_s * 30
    assert link.outcomes.keys() == {"applied", "Overloaded"}
    assert sorted(link.refused_after_s)[len(link.refused_after_s) // 2] < 2


@pytest.mark.parametrize(
    ("megabits", "round_trip_s", "count", "longest_s"),
    [(10, 0.06, 40, 3.5), (10_000, 0.001, 600, 0.5), (1000, 0.2, 600, 2.0)],
)
async def test_a_burst_that_fits_its_deadline_is_not_refused(
    megabits: int, round_trip_s: float, count: int, longest_s: float
) -> None:
    link = Link(megabits * 1e6 / 8, round_trip_s)
    link.submit(count)
    assert link.drain() < longest_s
    assert link.outcomes == {"applied": count}


async def test_an_urgent_proposal_passes_a_full_window_alone() -> None:
    link = Link(1e6)
    link.submit(100, timeout_s=60)
    link.tick()
    link.table.submit(b"renew", is_urgent=True)
    ((_, payloads),) = link.table.offer(lambda _: Proposed(1, 1, 0))
    assert [payload[ORIGIN.size :] for payload in payloads] == [b"renew"]
    assert not link.table.offer(lambda _: Proposed(1, 1, 0))


async def test_an_urgent_proposal_also_overtakes_those_that_are_retried() -> None:
    def no_leader(_):
        raise NotLeader

    link = Link(1e6)
    link.submit(100, timeout_s=60)
    link.table.offer(no_leader)
    link.table.submit(b"renew", is_urgent=True)
    link.table.offer(no_leader)
    link.table.table.retry_backlog()
    (_, payloads), *_ = link.table.offer(lambda _: Proposed(1, 1, 0))
    assert payloads[0][ORIGIN.size :] == b"renew"


async def test_a_pause_before_the_first_commit_is_not_taken_for_a_thin_link() -> None:
    link = Link(1e9, round_trip_s=3.0)
    link.submit(600)
    link.tick()
    link.round_trip_s = 0.0
    link.drain()
    assert link.outcomes == {"applied": 600}


async def test_a_lost_window_does_not_block_later_proposals_until_its_deadline() -> None:
    link = Link(1e9)
    link.loses = True
    link.submit(11, timeout_s=3600)
    link.tick()
    link.loses = False
    link.submit(100)
    while link.now_s < 2 * PERIOD_TICKS * TICK_S:
        link.tick()
    assert link.outcomes == {"applied": 100}


async def test_without_a_majority_little_enters_the_log() -> None:
    link = Link(1e9)
    link.loses = True
    link.submit(600)
    link.drain()
    assert link.outcomes == {"OutcomeUnknown": 13, "NotLeader": 587}, "the window, and a probe at 1 and 3 s"


ENDINGS = {
    **{reason.name: lambda table, reason=reason: table.dropped(7, reason) for reason in DropReason},
    "a later term": lambda table: table.applied_term(2),
    "a snapshot": lambda table: table.skipped(1),
    "its deadline": lambda table: table.expire(10.0),
}


@pytest.mark.parametrize("end", ENDINGS.values(), ids=ENDINGS)
async def test_a_batch_that_ends_unapplied_makes_room_at_once(end) -> None:
    window = ProposalWindow(len(VALUE), PERIOD_TICKS)
    t = Table(window=window, batch_bytes_max=MIB)
    futures = [t.submit(b"small"), t.submit(VALUE)]
    t.hand(1, request_id=7)
    futures.append(t.submit(b"next", due_s=100.0))
    assert not t.offer(), "the window is full"
    end(t.table)
    assert t.offer()
    assert (window.in_flight_bytes, window.free_bytes) == (0, len(VALUE))
    t.table.fail_all()
    assert all(future.exception() for future in futures)
