"""What a barrier does with a compensation, by its own records and what the caller knows of the action."""

import sqlite3
from contextlib import closing, suppress
from functools import partial

import pytest

import quorumlog
from coordinator.reasons import Reason
from quorumlog import Barrier, Refused, answer_call, create_table, outcomes
from quorumlog._protocol.missing_records import Question, question_in
from tests.library import web

UNKNOWN, BY_HAND = {}, {"action_done": "1"}
SUCCEEDED = {"action_done": "1", "quorumlog_no_record": "ask"}


def query(op, **more):
    return {"gid": "g", "trans_type": "saga", "branch_id": "01", "op": op, **more}


def answered(answer, question):
    return SUCCEEDED | {"quorumlog_no_record": f"{answer}-{question}"}


def compensate(connect, told, **options):
    """Return "run", "skip", or the id of the barrier's question."""
    try:
        barrier = Barrier.from_query(query("compensate", **told))
        return barrier.call(connect, lambda _: "run", **options) or "skip"
    except Refused as refusal:
        return question_in(str(refusal)) or str(refusal)


@pytest.mark.parametrize(
    ("before", "told", "expected"),
    [
        ("works", UNKNOWN, "run run run"),
        ("works", SUCCEEDED, "run run run"),
        ("works", BY_HAND, "run run run"),
        ("refuses", UNKNOWN, "skip skip skip"),
        ("refuses", SUCCEEDED, "skip skip skip"),
        ("refuses", BY_HAND, "run run run"),
        ("fails", UNKNOWN, "skip skip skip"),
        ("fails", SUCCEEDED, "ask run skip"),
        ("fails", BY_HAND, "run run run"),
    ],
)
def test_the_rule(bank, before, told, expected):
    """`expected` has the outcome for each value of `if_no_record`. A failed action leaves no record."""
    for if_no_record, outcome in zip(("ask", "run", "skip"), expected.split(), strict=True):
        bank.call("action", before, gid=if_no_record)
        first, second = (
            compensate(bank.connect, told | {"gid": if_no_record}, if_no_record=if_no_record)
            for _ in range(2)
        )
        assert first == second and ("ask" if first.startswith("01-") else first) == outcome
        assert bank.call("action", gid=if_no_record) == "no: too late, after compensate"


@pytest.mark.parametrize(("answer", "opposite"), [("run", "skip"), ("skip", "run")])
def test_an_answer_is_final_and_overrules_the_program(bank, answer, opposite):
    question = compensate(bank.connect, SUCCEEDED)
    assert [(each.op, each.state) for each in outcomes(bank.connect)] == [("action", "undone")]
    assert compensate(bank.connect, answered(answer, "01-0"), if_no_record="ask") == question
    assert compensate(bank.connect, answered(answer, question), if_no_record=opposite) == answer
    for told in (SUCCEEDED, BY_HAND, answered(opposite, question)):
        assert compensate(bank.connect, told) == answer


@pytest.mark.parametrize("answer", ["run", "skip"])
def test_a_deploy_answers_an_open_question(bank, answer):
    assert compensate(bank.connect, SUCCEEDED).startswith("01-")
    assert compensate(bank.connect, SUCCEEDED, if_no_record=answer) == answer


@pytest.fixture
def databases(tmp_path):
    sources = [partial(sqlite3.connect, tmp_path / name) for name in "abc"]
    for connect in sources:
        create_table(connect)
    return sources


@pytest.mark.parametrize("has_one_barrier", [True, False])
def test_an_answer_applies_only_to_the_use_that_has_asked(databases, has_one_barrier):
    runs = []

    def handle(told):
        barrier = Barrier.from_query(query("compensate", **told))
        try:
            for number, connect in enumerate(databases):
                barrier = barrier if has_one_barrier else Barrier.from_query(query("compensate", **told))
                barrier.call(connect, lambda _, number=number: runs.append(number))
        except Refused as refusal:
            return question_in(str(refusal))

    first = handle(SUCCEEDED)
    second = handle(answered("run", first))
    assert handle(answered("run", first)) == second != first, "the response may have been lost"
    third = handle(answered("skip", second))
    assert runs == [0]
    assert (handle(answered("run", third)), runs) == (None, [0, 2])
    uses = [each.partition("-")[0] for each in (first, second, third)]
    assert uses == (["01", "02", "03"] if has_one_barrier else ["01"] * 3)


@pytest.mark.parametrize("told", [UNKNOWN, SUCCEEDED])
@pytest.mark.parametrize("refusing", ["a", "b", "c", "ab", "ac", "bc"])
def test_a_handler_that_goes_on_after_a_refusal_is_compensated_for_the_rest(databases, refusing, told):
    done = []

    def act(name, _):
        if name in refusing:
            raise Refused("no")
        done.append(name)

    action = Barrier.from_query(query("action"))
    for name, connect in zip("abc", databases, strict=True):
        with suppress(Refused):
            action.call(connect, partial(act, name))
    assert len(done) == 3 - len(refusing)
    for retry in (told, told, BY_HAND):  # the last is how release 0.14.0 repeats the call
        compensation = Barrier.from_query(query("compensate", **retry))
        for name, connect in zip("abc", databases, strict=True):
            compensation.call(connect, lambda _, name=name: done.remove(name))
        assert not done


def test_a_refusal_covers_the_later_uses_in_its_database(bank):
    bank.call("action", "refuses")
    compensation = Barrier.from_query(query("compensate", **SUCCEEDED))
    for _ in range(3):
        compensation.call(bank.connect, pytest.fail, if_no_record="run")


def test_a_question_that_the_database_has_lost_is_asked_anew(bank):
    lost = compensate(bank.connect, SUCCEEDED)
    with closing(bank.connect()) as connection:
        connection.cursor().execute("DELETE FROM dtm_barrier")
        connection.commit()
    assert compensate(bank.connect, answered("run", lost)) not in (lost, "run", "skip")


@pytest.mark.parametrize("framework", ["aiohttp", "django", "fastapi", "flask"])
def test_each_decorator_takes_the_answer(databases, framework, monkeypatch):
    decorator = getattr(quorumlog, name := f"{framework}_participant")
    parameters = "trans_type=saga&branch_id=01&op=compensate&action_done=1&quorumlog_no_record=ask"

    def undo(cursor):
        return "undone"

    def reply(if_no_record):
        monkeypatch.setattr(quorumlog, name, partial(decorator, if_no_record=if_no_record))
        request = web.Request("POST", "/do", f"gid={if_no_record}&{parameters}", b"{}")
        return getattr(web, f"with_{framework}")(databases[0], undo, request)

    assert (reply("run"), reply("skip")) == ((200, '"undone"'), (200, "null"))
    status, text = reply("ask")
    assert status == 409 and question_in(text)


@pytest.mark.parametrize("value", ["Run", True, None])
def test_another_value_is_refused_before_any_call(databases, value):
    connect, barrier = databases[0], Barrier.from_query(query("action"))
    for use in (
        partial(barrier.call, connect, pytest.fail),
        partial(answer_call, connect, pytest.fail, query("action"), b""),
        partial(quorumlog.flask_participant, connect),
        partial(quorumlog.grpc_participant, connect),
    ):
        with pytest.raises(ValueError, match='if_no_record must be "ask", "run" or "skip"'):
            use(if_no_record=value)


def test_a_reason_for_attention_names_its_question_before_the_colon():
    question = Question("02.01", "03-0123abcd")
    assert Reason(question.reason.partition(":")[0]).question == question
    assert "use 03 of this barrier" in question.reason
