"""The histories of workflows without a journal. tests/library/workflows/test_story.py has the others."""

from coordinator.storage.workflows import Outcome, Step
from coordinator.transaction import CallKey, CallStatus
from coordinator.workflows.history import Records, build_history
from quorumlog._protocol.entries import Entry

NOW = 5_000


def stored(step: str, kind: str, name: str, data: str, op: str = "action", *, is_done: bool = True) -> Step:
    status = CallStatus.SUCCEED if is_done else CallStatus.FAILED
    return Step(CallKey(step, op), Outcome(kind, name, status, data, 1, 2), 1)


def rows(records: Records) -> list[tuple]:
    steps = build_history(records, {}, NOW, has_ended=False).steps
    return [(str(step.key), step.state, step.result or step.reason, step.until) for step in steps]


def test_outcomes_of_release_7a785aa() -> None:
    outcomes = [
        stored("01", "sleep", "pause", "4000"),
        stored("02", "timer", "pause", "4500"),
        stored("03", "event", "paid", "[]"),
        stored("04", "event", "packed", "[7]"),
        stored("05", "step", "ship", "closed", is_done=False),
        stored("06", "sleep", "pause", "9000"),
    ]
    assert rows(Records(outcomes)) == [
        ("01/action", "done", "", 4_000),
        ("03/action", "timed out", "", 0),
        ("04/action", "done", "7", 0),
        ("05/action", "refused", "closed", 0),
        ("06/action", "waiting", "", 9_000),
    ]


def test_a_wait_goes_on_after_the_conversion() -> None:
    timer = Entry("timer", id="01", type="timer", deadline=9_000)
    wait = Entry("wait", id="02", type="event", name="paid", timer="01")
    records = Records([stored("01", "timer", "pause", "9000")], [], [Entry("converted"), timer, wait])
    assert rows(records) == [("02/action", "waiting", "", 9_000)]
    assert rows(records._replace(mailbox=[("paid", "1")])) == [("02/action", "done", "1", 9_000)]


def test_steps_of_a_client_of_dtm() -> None:
    outcomes = [stored("", "step", "", "not JSON"), stored("01", "step", "", "", "rollback")]
    assert rows(Records(outcomes)) == [("00/action", "done", "not JSON", 0), ("01/rollback", "done", "", 0)]


def test_steps_that_a_rewind_has_made_void_are_left_out() -> None:
    entries = [Entry("done", id=step, data="1") for step in ("01", "02")]
    assert rows(Records(entries=[*entries, Entry("rewound", data="[[1, 2]]")])) == [
        ("01/action", "done", "1", 0)
    ]
