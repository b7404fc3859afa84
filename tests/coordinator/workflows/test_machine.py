"""The state machine of one workflow, as pure functions."""

import pytest

from coordinator.errors import Conflict, Replaced
from coordinator.storage import workflows
from coordinator.transaction import Status
from quorumlog._protocol import machine
from quorumlog._protocol.entries import Entry
from quorumlog._protocol.machine import Append, Decision, Lease, Now
from quorumlog._protocol.state import Run

OWNED = Run("a", 1, has_journal=True)
QUEUED = Run("", 0, queue="order", at_once=1, has_journal=True)
DONE = Entry("done", id="01")


def claim(run: Run, owner: Lease, worker: str = "b", *, has_slot=False, takes_suspect=False) -> Decision:
    return machine.claim(run, worker, owner, gets_slot=has_slot, takes_suspect=takes_suspect)


def at(now: int) -> Now:
    return Now(now, now, now)


def append(run: Run, now: int = 0, alive: str = "abc", **fields) -> Decision:
    request = Append(run.process, run.starts, 0, run.appended + 1)._replace(**fields)
    return machine.append(run, request, at(now), alive.__contains__)


def timer(timer_id: str, after_ms: int) -> Entry:
    return Entry("timer", id=timer_id, after_ms=after_ms)


def kinds(decision: Decision) -> list[str]:
    return [entry.kind for entry in decision.entries]


@pytest.mark.parametrize(("owner", "expiries"), [(Lease.RELEASED, 0), (Lease.EXPIRED, 1)])
def test_a_takeover_is_an_entry_and_fences_the_old_owner(owner: Lease, expiries: int) -> None:
    taken = claim(OWNED._replace(appended=7), owner)
    assert taken.entries == [Entry("claim", worker="b", start=2)]
    assert taken.run == Run("b", 2, has_journal=True, length=1, is_unread=True, expiries=expiries)
    again = claim(taken.run, owner, "a").run
    for run in taken.run, again:
        with pytest.raises(Replaced):
            append(run, worker="a", claim=1)


@pytest.mark.parametrize(
    ("run", "owner"),
    [
        (OWNED, Lease.HELD),
        (OWNED._replace(process="b"), Lease.EXPIRED),
        (OWNED._replace(process="", tried=("b",)), Lease.RELEASED),
        (OWNED._replace(process="", is_stopped=True), Lease.RELEASED),
        (QUEUED, Lease.RELEASED),
    ],
    ids=["held", "its own", "tried", "stopped", "no slot"],
)
def test_a_claim_that_changes_nothing(run: Run, owner: Lease) -> None:
    assert claim(run, owner) == Decision(run)


def test_a_workflow_keeps_its_slot_when_its_worker_dies() -> None:
    run = claim(QUEUED, Lease.RELEASED, "a", has_slot=True).run
    assert claim(run, Lease.EXPIRED).run.process == "b"


@pytest.mark.parametrize("locks", [(), ("key",)])
def test_a_workflow_that_is_set_aside_keeps_its_slot_only_with_a_lock(locks: tuple[str, ...]) -> None:
    run = claim(QUEUED, Lease.RELEASED, "a", has_slot=True).run
    stopped = claim(run._replace(locks=locks, expiries=machine.EXPIRIES_MAX), Lease.EXPIRED).run
    assert (stopped.is_stopped, machine.has_slot(stopped)) == (True, bool(locks))


def test_a_workflow_that_loses_its_workers_becomes_a_suspect_and_is_then_set_aside() -> None:
    run = OWNED
    for lost in range(1, machine.EXPIRIES_MAX):
        assert (claim(run, Lease.EXPIRED, f"{lost}").run == run) == (lost >= machine.SUSPECT_FROM)
        run = claim(run, Lease.EXPIRED, f"{lost}", takes_suspect=True).run
    assert claim(append(run, is_healthy=True).run, Lease.EXPIRED).run.process == "b"
    stopped = claim(run, Lease.EXPIRED, takes_suspect=True)
    assert (stopped.run.process, stopped.run.is_stopped) == ("", True)
    assert "in a row have died" in stopped.attention
    for freed in machine.retry(stopped.run), machine.cancel(stopped.run, "no need"):
        assert (claim(freed.run, Lease.RELEASED).run.process, freed.attention) == ("b", "")


def test_a_duplicate_appends_nothing_and_a_gap_ends_the_claim() -> None:
    run = append(OWNED, entries=[DONE]).run
    assert (run.length, run.appended) == (1, 1)
    assert append(run, number=1, entries=[DONE], status=Status.SUCCEED) == Decision(run)
    for gap in {"number": 3}, {"seen": 2}:
        with pytest.raises(Replaced, match="shorter than this worker expects"):
            append(run, **gap)


def test_news_stay_unread_until_the_owner_confirms_them() -> None:
    run = append(machine.send_event(OWNED, "paid", "3", at(0)).run, entries=[DONE]).run
    assert append(run, number=0, seen=1).run.is_unread
    assert not append(run, number=0, seen=2).run.is_unread


def test_timers_fire_once_in_the_order_of_their_deadlines_unless_dropped() -> None:
    run = append(OWNED, 100, entries=[timer("01", 30), timer("02", 10), timer("03", 20), timer("04", 31)]).run
    assert not append(run, 109, number=0).entries
    fired = append(run, 130, dropped_timers=["03"])
    assert [entry.id for entry in fired.entries] == ["02", "01"]
    assert (fired.run.timers, fired.run.length) == ({"04": 131}, 6)
    assert workflows.run(workflows.encode_run(fired.run)) == fired.run


@pytest.mark.parametrize(("now", "expected"), [(9, ["event"]), (10, ["fired", "event"])])
def test_a_deadline_that_has_passed_comes_before_an_event(now: int, expected: list[str]) -> None:
    sent = machine.send_event(append(OWNED, entries=[timer("01", 10)]).run, "paid", "3", at(now))
    assert (kinds(sent), sent.run.length) == (expected, 1 + len(expected))


@pytest.mark.parametrize(
    ("run", "data", "message"),
    [
        (OWNED._replace(is_aborting=True), "1", "being rolled back"),
        (OWNED, "é" * (machine.EVENT_BYTES_MAX // 2 + 1), "bytes as JSON, over the limit of"),
        (OWNED._replace(events=machine.EVENTS_MAX), "1", "the limit"),
        (OWNED._replace(event_bytes=machine.ALL_EVENTS_BYTES_MAX), "1", "the limit"),
    ],
    ids=["aborting", "large", "many", "large in total"],
)
def test_an_event_that_could_not_be_received_is_refused(run: Run, data: str, message: str) -> None:
    with pytest.raises(Conflict, match=message):
        machine.send_event(run, "paid", data, at(0))


def test_a_cancel_keeps_the_owner_and_wins_against_a_later_success() -> None:
    cancelled = machine.cancel(OWNED, "no need")
    assert (cancelled.run.process, cancelled.status, kinds(cancelled)) == ("a", Status.ABORTING, ["cancel"])
    for status in Status.SUCCEED, Status.ABORTING:
        late = append(cancelled.run, entries=[DONE], status=status)
        assert (late.status, kinds(late)) == (None, ["done"])
    assert append(cancelled.run, status=Status.FAILED).status is Status.FAILED


def test_only_a_workflow_that_never_ran_fails_without_a_worker() -> None:
    assert machine.cancel(QUEUED, "no need").status is Status.FAILED
    halted = machine.cancel(QUEUED._replace(starts=1), "no need")
    assert halted.status is Status.ABORTING
    assert not machine.needs_slot(halted.run)


def test_a_retried_rollback_goes_on_without_a_slot_only_in_a_deadlock() -> None:
    running = claim(QUEUED, Lease.RELEASED, "a", has_slot=True).run
    halted = append(machine.cancel(running, "").run, halt="everywhere").run
    waiting = machine.retry(halted).run
    assert machine.needs_slot(waiting)
    freed = machine.retry(waiting, is_deadlocked=True).run
    assert claim(freed, Lease.RELEASED, has_slot=False).run.process == "b"


def test_a_halt_bars_only_workers_that_are_alive() -> None:
    run = append(OWNED._replace(tried=("b", "gone")), halt="here").run
    assert (run.process, run.tried, run.is_stopped) == ("", ("b", "a"), False)
    assert machine.is_barred(append(OWNED, halt="everywhere").run, "c")


def test_a_full_journal_still_takes_a_rollback() -> None:
    full = OWNED._replace(size=machine.JOURNAL_BYTES_MAX)
    with pytest.raises(Conflict, match="Split the workflow"):
        append(full, entries=[DONE])
    assert append(full, attention="full", halt="here").attention == "full"
    assert kinds(append(machine.cancel(full, "").run, entries=[DONE])) == ["done"]


def test_the_flag_of_a_deadlock_ends_with_it() -> None:
    flagged = machine.flag(QUEUED, "it waits for a slot", "")
    assert flagged.attention == "it waits for a slot"
    assert machine.flag(flagged.run, "", flagged.attention) == Decision(QUEUED, attention="")
    assert claim(flagged.run, Lease.RELEASED, has_slot=True).attention == ""


def test_a_flag_erases_no_report_of_a_worker() -> None:
    flagged = machine.flag(OWNED, "no worker", "KeyError")
    assert flagged.attention == "no worker. Before that: KeyError"
    assert machine.flag(flagged.run, "", flagged.attention) == Decision(OWNED, attention="KeyError")
    reported = append(flagged.run, attention="OSError")
    assert machine.flag(reported.run, "", reported.attention).attention is None
