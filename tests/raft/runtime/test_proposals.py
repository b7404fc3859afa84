"""The table of proposals alone, driven by hand through every transition."""

import asyncio
import random
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raft.common.origin import ORIGIN, ORIGIN_BYTES
from raft.core.errors import (
    DropReason,
    NotLeader,
    OutcomeUnknown,
    Overloaded,
    ProposalTooLarge,
    RaftError,
    Stopping,
)
from raft.core.ready import Proposed
from raft.runtime.proposals.order import ORDER_WAIT_TIMEOUTS
from tests.raft.runtime.proposal_table import ELECTION_TICKS, RUN_ID, Table


def outcome(future: asyncio.Future[object]) -> Any:
    """Return the result of a future, or its error."""
    assert future.done()
    return future.exception() or future.result()


async def test_a_payload_is_its_origin_and_the_command() -> None:
    t = Table()
    t.submit(b"first")
    t.submit(b"second")
    [(sequences, payloads)] = t.offer()
    assert [ORIGIN.unpack_from(payload) for payload in payloads] == [(RUN_ID, s) for s in sequences]
    assert [payload[ORIGIN_BYTES:] for payload in payloads] == [b"first", b"second"]


async def test_expired_proposals_do_not_pile_up_while_the_disk_hangs() -> None:
    """While a write hangs in the disk, nothing is taken from the table, and callers come and go."""
    t = Table(count_max=10)
    for now_s in range(100):
        futures = [t.submit(due_s=now_s) for _ in range(10)]
        t.expire(now_s + 2)
        assert all(isinstance(outcome(future), NotLeader) for future in futures)
    assert len(t.table) == 0 and len(t.table.fresh) <= 20
    last = t.submit(b"last", due_s=1000)
    [(_, [payload])] = t.offer()
    assert payload[ORIGIN_BYTES:] == b"last" and not last.done()


async def test_the_result_goes_to_the_caller_and_an_exception_is_raised() -> None:
    t = Table()
    good, bad = t.submit(), t.submit()
    first, second = t.hand(3)
    t.applied(first, "result")
    t.applied(second, KeyError("refused by the machine"))
    assert outcome(good) == "result" and isinstance(outcome(bad), KeyError)
    assert len(t.table) == 0 and t.table.in_flight_count == 0
    t.applied(first, "again")  # of no one's concern any more


async def test_stop_iteration_reaches_the_caller_as_a_cause() -> None:
    t = Table()
    future = t.submit()
    t.applied(t.hand(1)[0], StopIteration())
    assert isinstance(outcome(future).__cause__, StopIteration)


async def test_batches_are_cut_at_the_limits() -> None:
    t = Table(batch_count_max=3, batch_bytes_max=200)
    for size in (10, 10, 10, 10, 150, 10, 500, 10):
        t.submit(bytes(size))
    sizes = [[len(payload) - ORIGIN_BYTES for payload in payloads] for _, payloads in t.offer()]
    assert sizes == [[10, 10, 10], [10, 150], [10], [500], [10]]


async def test_limits_in_count_and_bytes() -> None:
    t = Table(count_max=2)
    t.submit()
    t.submit()
    with pytest.raises(Overloaded):
        t.submit()
    t = Table(bytes_max=100)
    t.submit(bytes(500))  # alone it may be larger than the limit
    with pytest.raises(Overloaded):
        t.submit()


# Deadlines ----------------------------------------------------------------------------------------


async def test_a_proposal_that_the_core_never_took_was_not_applied() -> None:
    t = Table()
    future = t.submit(due_s=1.0)
    t.offer()
    t.expire(3.0)
    error = outcome(future)
    assert isinstance(error, NotLeader) and error.applied == "no"
    assert t.offer() == [] and len(t.table) == 0


async def test_the_outcome_of_an_in_flight_proposal_is_unknown_at_its_deadline() -> None:
    t = Table()
    future = t.submit(due_s=1.0)
    t.hand(3, request_id=1)
    t.expire(3.0)
    error = outcome(future)
    assert isinstance(error, OutcomeUnknown) and error.applied == "unknown"


async def test_a_proposal_whose_caller_left_early_is_not_proposed() -> None:
    t = Table()
    t.submit().cancel()
    kept = t.submit()
    [sequence] = t.hand(1)
    t.applied(sequence, 1)
    assert outcome(kept) == 1 and len(t.table) == 0


# What proves a loss, and what does not ---------------------------------------------------------------


@pytest.mark.parametrize("reason", [DropReason.NOT_LEADER, DropReason.TRANSFERRING])
async def test_a_refused_batch_is_proposed_again(reason: DropReason) -> None:
    t = Table()
    future = t.submit()
    sequences = t.hand(3, request_id=7)
    t.table.dropped(7, reason)
    assert t.offer() == [], "not at once: the two would chase each other round the network"
    t.table.retry_backlog()
    assert t.hand(3, request_id=8) == sequences
    t.table.dropped(7, reason)  # an answer to the first attempt, late
    t.table.retry_backlog()
    assert t.offer() == []
    t.applied(sequences[0], "done")
    assert outcome(future) == "done" and t.stats.proposals_repeated == 1


@pytest.mark.parametrize(
    ("reason", "kind"),
    [(DropReason.OVERLOADED, Overloaded), (DropReason.TOO_LARGE, ProposalTooLarge)],
)
async def test_a_refusal_reaches_the_caller(reason: DropReason, kind: type[RaftError]) -> None:
    t = Table()
    futures = [t.submit(), t.submit()]
    t.hand(3, request_id=7)
    t.table.dropped(7, reason)
    errors = [outcome(future) for future in futures]
    assert all(type(error) is kind and error.applied == "no" for error in errors)
    assert errors[0] is not errors[1] and len(t.table) == 0


@pytest.mark.parametrize("request_id", [0, 7])
async def test_an_entry_of_a_higher_term_proves_the_loss_of_what_was_not_applied(request_id: int) -> None:
    t = Table()
    applied, lost = t.submit(b"a"), t.submit(b"b")
    first, second = t.hand(3, request_id=request_id)
    later = t.submit(b"c")
    [third] = t.hand(4, request_id=request_id + 1 if request_id else 0)
    t.applied(first, 1)
    t.table.applied_term(3)
    t.table.retry_backlog()
    assert t.offer() == [], "an entry of the same term proves nothing"
    t.table.applied_term(4)
    assert t.table.fresh, "whoever leads now can have it at once"
    assert t.hand(4, request_id=9) == [second], "only what was handed in an older term is lost"
    t.applied(second, 2)
    t.applied(third, 3)
    assert [outcome(future) for future in (applied, lost, later)] == [1, 2, 3]


async def test_a_lost_proposal_that_is_waiting_again_was_certainly_not_applied() -> None:
    t = Table()
    future = t.submit(due_s=1.0)
    t.hand(3)
    t.table.applied_term(4)
    t.expire(3.0)
    assert isinstance(outcome(future), NotLeader)


async def test_a_proposal_that_a_snapshot_may_contain_is_never_retried() -> None:
    table = Table()
    early = table.submit(b"early")
    table.hand(4)
    late = table.submit(b"late")
    table.hand(6)
    waiting = table.submit(b"waiting")
    table.table.skipped(4)
    assert isinstance(outcome(early), OutcomeUnknown)
    assert not late.done() and not waiting.done()
    table.table.retry_backlog()
    assert [payload[ORIGIN_BYTES:] for _, payloads in table.offer() for payload in payloads] == [b"waiting"]


async def test_at_the_end_each_caller_is_told_the_truth() -> None:
    t = Table()
    handed = t.submit()
    t.hand(3)
    waiting = t.submit()
    t.table.fail_waiting()
    assert isinstance(outcome(waiting), Stopping) and not handed.done()
    assert t.table.in_flight_count == 1
    t.table.fail_all()
    assert isinstance(outcome(handed), OutcomeUnknown) and len(t.table) == 0


# The order of the calls -----------------------------------------------------------------------------


async def test_only_urgent_proposals_pass_one_that_may_be_lost() -> None:
    t = Table(is_ordered=True)
    t.submit()
    t.hand(1)
    t.term = 2
    t.submit()
    t.submit(is_urgent=True)
    assert t.hand(2) == [3]
    t.applied(3, None)
    t.table.applied_term(2)
    assert t.hand(2) == [1, 2]


@pytest.mark.parametrize("later", ["applied", "silent", "refused"])
async def test_a_retry_waits_for_the_outcome_of_later_proposals(later: str) -> None:
    t = Table(is_ordered=True)
    first = t.submit()
    t.hand(1, request_id=1)
    t.submit()
    t.hand(1, request_id=2)
    t.submit()
    t.table.dropped(1, DropReason.TRANSFERRING)
    t.table.retry_backlog()
    assert t.offer() == []
    if later == "refused":
        t.table.dropped(2, DropReason.TRANSFERRING)
        t.table.retry_backlog()
        assert t.hand(1) == [1, 2, 3]
        return
    if later == "applied":
        t.applied(2, None)
    else:
        for _ in range(ORDER_WAIT_TIMEOUTS * ELECTION_TICKS + 1):
            t.expire(0)
    assert t.hand(1) == [3] and isinstance(outcome(first), NotLeader)


async def test_an_unanswered_retry_in_a_handover_holds_up_the_queue_for_a_limited_time() -> None:
    t = Table(is_ordered=True)
    t.submit()
    t.hand(1, request_id=1)
    t.table.dropped(1, DropReason.TRANSFERRING)
    t.table.retry_backlog()
    t.hand(1, request_id=2)
    t.submit()
    for _ in range(ORDER_WAIT_TIMEOUTS * ELECTION_TICKS + 1):
        assert t.offer() == []
        t.expire(0)
    assert t.hand(1) == [2]


# Any order of events --------------------------------------------------------------------------------


EVENTS = ("submit", "hand", "arrive", "arrive", "lose", "refuse", "apply", "elect", "time")


@given(st.integers(0, 2**32), st.booleans())
async def test_each_proposal_is_in_one_place_and_is_never_applied_twice(seed: int, is_ordered: bool) -> None:
    """A model of logs. Proposals handed over in a term may enter its log or not, and a new term may cut off
    the end that was not applied. Only what proves a loss may lead to a second attempt."""
    source = random.Random(seed)
    t = Table(is_ordered=is_ordered)
    futures: dict[int, asyncio.Future[object]] = {}
    term, request_id, now = 1, 0, 0.0
    log: list[int] = []  # of the current term, not applied
    on_the_way: dict[int, tuple[int, list[int]]] = {}  # request_id -> (term, sequences)
    applied: list[int] = []

    def apply(sequence: int) -> None:
        assert sequence not in applied, "applied twice"
        applied.append(sequence)
        t.applied(sequence, sequence)

    def forward(sequences: list[int]) -> Proposed:
        nonlocal request_id
        if source.random() < 0.2:
            raise NotLeader
        request_id += 1
        on_the_way[request_id] = (term, sequences)
        return Proposed(term, 0, request_id)

    for _ in range(150):
        event = source.choice(EVENTS)
        if event == "submit":
            futures[len(futures) + 1] = t.submit(due_s=now + source.uniform(0.5, 20))
        elif event == "hand":
            t.table.retry_backlog()
            t.offer(forward)
        elif event in ("arrive", "lose", "refuse") and on_the_way:
            number = (
                min(on_the_way) if is_ordered and event == "arrive" else source.choice(sorted(on_the_way))
            )
            sent_term, sequences = on_the_way.pop(number)
            if event == "arrive" and sent_term == term:
                log.extend(sequences)
            elif event != "lose":
                t.table.dropped(number, DropReason.NOT_LEADER)
        elif event == "apply" and log:
            apply(log.pop(0))
            t.table.applied_term(term)
        elif event == "elect" and source.random() < 0.3:
            t.term = term = term + 1
            t.offer(forward)
            # The new leader has a part of the log, commits it, and then its own first entry.
            for sequence in log[: source.randint(0, len(log))]:
                apply(sequence)
            log = []
            t.table.applied_term(term)
        elif event == "time" and source.random() < 0.3:
            now += source.uniform(0, 5)
            t.expire(now)
    succeeded = [sequence for sequence in applied if not futures[sequence].exception()]
    assert succeeded == sorted(succeeded) or not is_ordered
    for sequence, future in futures.items():
        if not future.done():
            continue
        error = future.exception()
        if error is None:
            assert future.result() == sequence and sequence in applied
        elif isinstance(error, NotLeader):
            assert sequence not in applied and sequence not in log, "said no, and it was applied"
    t.table.fail_all()
    assert len(t.table) == 0 and t.table.in_flight_count == 0
    for future in futures.values():
        assert future.done()
        future.exception()


async def test_a_batch_has_the_shortest_delay_of_its_commands_and_none_when_it_is_retried() -> None:
    table = Table()
    for max_batch_delay_s in (0.03, 0.01, 0.02):
        table.submit(max_batch_delay_s=max_batch_delay_s)
    table.offer()
    assert table.max_batch_delay_us == 10_000
    table.table.retry_backlog()
    table.offer()
    assert table.max_batch_delay_us == 0
