"""Reads that wait: for the core's confirmation, for the state machine, or until their deadline."""

import asyncio

import pytest

from raft.common.deadlines import Deadlines
from raft.core.errors import NoQuorum, Overloaded, Stopping
from raft.core.ready import ReadState
from raft.runtime.reads import Reads
from raft.runtime.stats import NodeStats


def submit(reads: Reads, due_s: float) -> asyncio.Future[None]:
    barrier = asyncio.get_running_loop().create_future()
    reads.submit(barrier, due_s)
    return barrier


def make_reads(count_max: int = 100) -> Reads:
    return Reads(count_max=count_max, deadlines=Deadlines(1.0, 0.0), stats=NodeStats(), wake=lambda: None)


async def test_a_confirmation_serves_every_earlier_read_once_its_index_is_applied() -> None:
    reads = make_reads()
    first, second, third = (submit(reads, 9.0) for _ in range(3))
    reads.asked(1)
    fourth = submit(reads, 9.0)
    reads.asked(2)
    fifth = submit(reads, 9.0)
    reads.asked(3)
    reads.confirmed(ReadState(2, 7), applied_index=6)
    assert not first.done()
    reads.applied(6)
    assert not first.done()
    reads.applied(7)
    assert all(barrier.done() for barrier in (first, second, third, fourth))
    assert not fifth.done() and len(reads) == 1
    reads.confirmed(ReadState(3, 7), applied_index=7)
    assert fifth.done() and len(reads) == 0


async def test_waiting_for_the_state_machine_has_no_deadline_but_ends_with_the_node() -> None:
    reads = make_reads()
    loop = asyncio.get_running_loop()
    there, near, far = (reads.wait_applied(index, 4, loop) for index in (4, 5, 9))
    assert there.done() and not near.done() and len(reads) == 2
    reads.applied(5)
    reads.expire(1e6)
    assert near.done() and not far.done() and len(reads) == 1
    reads.fail_all()
    assert isinstance(far.exception(), Stopping) and len(reads) == 0


async def test_a_read_without_confirmation_ends_at_its_deadline_and_frees_its_place() -> None:
    reads = make_reads(count_max=2)
    early, late = submit(reads, 1.0), submit(reads, 50.0)
    reads.asked(1)
    with pytest.raises(Overloaded):
        submit(reads, 1.0)
    reads.expire(3.0)
    with pytest.raises(NoQuorum):
        await early
    assert len(reads) == 1 and not late.done()
    submit(reads, 9.0).cancel()
    reads.expire(12.0)
    assert len(reads) == 1, "a read that was given up still holds its place"
    reads.fail_all()
    with pytest.raises(Stopping):
        await late
