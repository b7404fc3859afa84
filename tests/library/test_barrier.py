"""Each row of the barrier's table of cases on a real database, and simultaneous calls."""

import sqlite3
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any
from urllib.parse import parse_qs, urlencode

import pytest
from multidict import MultiDict

from quorumlog import Barrier, Refused, answer_check_back, create_table, forget, outcomes
from quorumlog.barrier import ANSWER_BYTES_MAX
from tests.library.bank import START, Bank

CASES = """
before             | call               | ends with                      | sum | recorded
-------------------|--------------------|--------------------------------|-----|------------------------------
                   | action             | answers 1                      |  70 | action
                   | action refuses     | no: 1                          | 100 | action(refused)
                   | action fails       | fails                          | 100 |
action fails       | action             | answers 2                      |  70 | action
action             | action             | answers 1                      |  70 | action
action refuses     | action             | no: 1                          | 100 | action(refused)
compensate         | action             | no: too late, after compensate | 100 | action(compensate) compensate
action, compensate | action             | no: too late, after compensate | 100 | action compensate
action             | compensate         | answers 2                      | 100 | action compensate
action refuses     | compensate         | answers None                   | 100 | action(refused) compensate
                   | compensate         | answers None                   | 100 | action(compensate) compensate
action, compensate | compensate         | answers 2                      | 100 | action compensate
compensate         | compensate         | answers None                   | 100 | action(compensate) compensate
action             | compensate refuses | no: 2                          |  70 | action
action             | compensate fails   | fails                          |  70 | action
"""
"""The cases of a saga. The text before the first column lists earlier calls."""

TCC = {"action": "try", "compensate": "cancel"}


def run(bank: Bank, calls: str, **names: str) -> list[str]:
    return [bank.call(*call.split(), **names) for call in calls.split(", ") if call]


@pytest.mark.sampled(cases=14)
@pytest.mark.parametrize("kind", ["saga", "tcc"])
@pytest.mark.parametrize("case", CASES.strip().splitlines()[2:])
def test_table_of_cases(bank: Bank, case: str, kind: str) -> None:
    if kind == "tcc":
        for of_saga, of_tcc in TCC.items():
            case = case.replace(of_saga, of_tcc)
    before, call, ends_with, balance, recorded = (cell.strip() for cell in case.split("|"))
    run(bank, before, kind=kind)
    assert run(bank, call, kind=kind) == [ends_with]
    blocked = {"confirm(cancel)"} if "cancel" in recorded.split() else set()
    assert (bank.balance(), bank.rows()) == (int(balance), set(recorded.split()) | blocked)


@pytest.mark.parametrize("lacks_blocking_row", [False, True])
@pytest.mark.parametrize(
    ("tried", "first", "second"),
    [("try", "confirm", "cancel"), ("try", "cancel", "confirm"), ("", "cancel", "confirm")],
)
def test_a_decision_excludes_the_opposite_one(
    bank: Bank, tried: str, first: str, second: str, lacks_blocking_row: bool
) -> None:
    *_, answer = run(bank, f"{tried}, {first}", kind="tcc")
    if lacks_blocking_row:
        with closing(bank.connect()) as connection:
            connection.cursor().execute("DELETE FROM dtm_barrier WHERE op = 'confirm' AND reason = 'cancel'")
            connection.commit()
    before = bank.runs, bank.rows()
    ends = run(bank, f"{second}, {first}", kind="tcc")
    assert ends == [f"no: conflicting decision: {second} after {first}", answer]
    assert (bank.runs, bank.rows()) == before
    assert second not in [outcome.op for outcome in outcomes(bank.connect)]


def test_a_check_back_does_not_report_a_compensated_action_as_done(bank: Bank) -> None:
    query = {"gid": "g", "trans_type": "saga", "branch_id": "01", "op": "action"}
    for op, status in (("action", 200), ("compensate", 409)):
        bank.call(op)
        assert answer_check_back(bank.connect, query).status == status


@pytest.mark.parametrize(("kind", "op"), [("tcc", "confirm"), ("msg", "action")])
def test_calls_that_cannot_be_refused_are_retried_until_they_succeed(bank: Bank, kind: str, op: str) -> None:
    if kind == "tcc":
        Barrier("g", kind, "01", "try").call(bank.connect, lambda cursor: None)
    before, rows = bank.balance(), bank.rows()
    ends = run(bank, f"{op} refuses, {op} fails", kind=kind)
    assert (ends, bank.balance(), bank.rows()) == (["no: 1", "fails"], before, rows)
    assert run(bank, f"{op}, {op}", kind=kind) == ["answers 3", "answers 3"]
    assert bank.rows() == rows | {op}


@pytest.mark.parametrize("before", ["", "action", "action refuses"])
def test_a_compensation_runs_once_if_its_action_is_said_to_be_done(bank: Bank, before: str) -> None:
    run(bank, before)
    runs = []
    for _ in range(2):
        Barrier("g", "saga", "01", "compensate", action_done=True).call(bank.connect, runs.append)
    assert len(runs) == 1
    assert bank.call("action") == "no: too late, after compensate"


def confirm(bank: Bank, **parameters: str) -> str:
    query = {"gid": "g", "trans_type": "tcc", "branch_id": "01", "op": "confirm", **parameters}
    try:
        return str(Barrier.from_query(query).call(bank.connect, lambda cursor: "confirmed"))
    except Refused as refusal:
        return str(refusal).partition(":")[0]


@pytest.mark.parametrize("before", ["", "try refuses", "try fails"])
def test_a_confirm_needs_its_try_until_it_says_otherwise(bank: Bank, before: str) -> None:
    run(bank, before, kind="tcc")
    assert [confirm(bank), confirm(bank)] == ["lost branch"] * 2
    assert [confirm(bank, require_try="0"), confirm(bank)] == ["confirmed"] * 2


def test_a_block_from_before_the_upgrade_needs_no_try_unless_it_asks_for_one(bank: Bank) -> None:
    old = {"quorumlog_digest": "0123abcd"}
    assert confirm(bank, **old, gid="old") == "confirmed"
    assert confirm(bank, **old, gid="asks", require_try="1") == "lost branch"
    assert confirm(bank, **old, quorumlog_needs_try="1") == "lost branch"
    assert confirm(bank, **old) == "lost branch", "the recorded loss stands"
    assert confirm(bank, **old, quorumlog_needs_try="1", require_try="0") == "confirmed"


@pytest.mark.parametrize(("tried", "confirmed"), [("a", "b"), ("a", "aa"), ("a", "ab"), ("ab", "b")])
def test_a_confirm_may_use_its_barrier_otherwise_than_the_try(
    tmp_path: Path, tried: str, confirmed: str
) -> None:
    sources = {name: partial(sqlite3.connect, tmp_path / name) for name in "ab"}
    for op, databases in (("try", tried), ("confirm", confirmed)):
        barrier = Barrier("g", "tcc", "01", op, require_try=False)
        for name in databases:
            create_table(sources[name])
            assert barrier.call(sources[name], lambda cursor: "done") == "done"


@pytest.mark.parametrize(
    ("before", "was_committed", "after", "balance"),
    [
        ("", False, "no: too late, after rollback", 100),
        ("msg", True, "answers 1", 70),
        ("msg refuses", False, "no: 1", 100),
        ("msg fails", False, "no: too late, after rollback", 100),
    ],
)
def test_check_back(bank: Bank, before: str, was_committed: bool, after: str, balance: int) -> None:
    run(bank, before, kind="msg")
    assert [bank.was_committed(), bank.was_committed()] == [was_committed, was_committed]
    assert run(bank, "msg", kind="msg") == [after]
    assert bank.balance() == balance


def test_transactions_and_branches_are_apart(bank: Bank) -> None:
    assert bank.call("action", gid="order-a") == "answers 1"
    assert bank.call("action", gid="order-A") == "answers 2"
    assert bank.balance() == START - 60


def call(connect: Callable[[], Any], barrier: Barrier, work: Callable[[Any], Any]) -> Any:
    with closing(connect()) as connection:
        return barrier.call(connection, work)


def barrier(op: str = "action") -> Barrier:
    return Barrier("g", "saga", "01", op)


def test_a_request_may_have_several_pieces_of_work(bank: Bank) -> None:
    """The first succeeds and the second fails. A retry returns the first answer and runs the
    second work."""
    first = barrier()
    assert call(bank.connect, first, lambda cursor: "one") == "one"
    with pytest.raises(ZeroDivisionError):
        call(bank.connect, first, lambda cursor: 1 / 0)
    assert call(bank.connect, first, lambda cursor: "two") == "two", "it failed, and so it is not over"
    second = barrier()
    assert [call(bank.connect, second, lambda cursor: "again") for _ in range(3)] == ["one", "two", "again"]
    undo = barrier("compensate")
    assert [call(bank.connect, undo, lambda cursor: "undone") for _ in range(4)] == ["undone"] * 3 + [None]


def test_the_first_answer_is_what_a_retry_will_get(bank: Bank) -> None:
    answer = {"seats": (1, 2), "3": "ü 😀 \0 % ? 'quoted' \\"}
    first = call(bank.connect, barrier(), lambda cursor: answer)
    assert first == {"seats": (1, 2), "3": answer["3"]}
    assert call(bank.connect, barrier(), lambda cursor: None) == first


def test_keys_that_are_not_strings_are_restored(bank: Bank) -> None:
    for work in (lambda cursor: {7: 30, "seats": 2}, lambda cursor: None):
        result = call(bank.connect, barrier(), work)
        assert result == {7: 30, "seats": 2}
    assert [each.answer for each in outcomes(bank.connect)] == [{"7": 30, "seats": 2}]
    query = {"gid": "g", "trans_type": "saga", "branch_id": "01", "op": "action"}
    assert answer_check_back(bank.connect, query)[:2] == (200, '{"7": 30, "seats": 2}')


@pytest.mark.parametrize("answer", [object(), float("nan"), "x" * ANSWER_BYTES_MAX])
def test_an_answer_that_cannot_be_kept_rolls_the_work_back(bank: Bank, answer: object) -> None:
    def work(cursor: Any) -> object:
        cursor.execute("UPDATE account SET balance = 0")
        return answer

    with pytest.raises((TypeError, ValueError)):
        call(bank.connect, barrier(), work)
    assert (bank.balance(), bank.rows()) == (START, set())


def test_the_work_may_be_a_single_statement(bank: Bank) -> None:
    """`execute` returns the cursor, a number or nothing, depending on the driver."""
    call(bank.connect, barrier(), lambda cursor: cursor.execute("UPDATE account SET balance = 0"))
    assert bank.balance() == 0


def test_work_that_commits_by_itself_is_an_error_and_never_a_success(bank: Bank) -> None:
    with closing(bank.connect()) as connection:

        def commit_half(cursor: Any) -> None:
            cursor.execute("UPDATE account SET balance = 0")
            connection.commit()
            raise ZeroDivisionError

        with pytest.raises(ZeroDivisionError):
            barrier().call(connection, commit_half)
        for op in ("action", "compensate"):
            with pytest.raises(
                RuntimeError, match="g, branch 01: the work of action has committed by itself"
            ):
                barrier(op).call(connection, lambda cursor: None)

        with pytest.raises(Exception, match="must neither commit nor roll back"):
            Barrier("other", "saga", "01", "action").call(connection, lambda cursor: connection.commit())


def test_two_calls_at_the_same_moment(bank: Bank) -> None:
    """One call runs. The other waits and returns the same answer."""
    both = threading.Barrier(2)

    def request(gid: str) -> str:
        both.wait()
        return bank.call("action", gid=gid)

    with ThreadPoolExecutor(2) as threads:
        for runs in range(1, 6):
            assert set(threads.map(request, [f"g{runs}"] * 2)) == {f"answers {runs}"}
            assert (bank.runs, bank.balance()) == (runs, START - 30 * runs)


def test_calls_that_change_the_same_row_wait_for_each_other(bank: Bank) -> None:
    with ThreadPoolExecutor(8) as threads:
        ends = list(threads.map(lambda number: bank.call("action", gid=f"g{number}"), range(24)))
    assert all(end.startswith("answers") for end in ends)
    assert bank.balance() == START - 30 * 24


@pytest.mark.parametrize(("how", "undone"), [("works", "answers 2"), ("fails", "answers None")])
def test_a_compensation_waits_for_an_action_that_is_in_flight(bank: Bank, how: str, undone: str) -> None:
    is_working, is_undoing = threading.Event(), threading.Event()

    def action(cursor: Any) -> None:
        bank.runs += 1
        is_working.set()
        assert is_undoing.wait(60)
        cursor.execute("UPDATE account SET balance = balance - 30")
        if how == "fails":
            raise ZeroDivisionError

    def compensate() -> str:
        assert is_working.wait(60)
        is_undoing.set()
        return bank.call("compensate")

    with ThreadPoolExecutor(2) as threads:
        acting = threads.submit(call, bank.connect, barrier(), action)
        assert threads.submit(compensate).result() == undone
        assert (type(acting.exception()) is ZeroDivisionError) == (how == "fails")
    assert bank.balance() == START


def test_old_rows_are_forgotten(bank: Bank, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("quorumlog.barrier._FORGET_BATCH_ROWS", 2)
    monkeypatch.setattr("time.time", lambda: 1000.0)
    for number in range(5):
        bank.call("action", gid=f"old-{number}")
    monkeypatch.setattr("time.time", lambda: 1100.0)
    bank.call("action", gid="young")
    with closing(bank.connect()) as connection:
        assert [forget(connection, 100), forget(connection, 50), forget(connection, 50)] == [0, 5, 0]
        with pytest.raises(ValueError, match="older_than_s"):
            forget(connection, -1)
    assert bank.call("action", gid="young") == "answers 6", "it was kept"


@pytest.mark.parametrize(
    ("query", "problem"),
    [
        ({"gid": "g", "trans_type": "saga", "branch_id": "01"}, "op is missing"),
        (
            {"gid": "g" * 129, "trans_type": "saga", "branch_id": "01", "op": "action"},
            "gid is longer than 128",
        ),
        ({"gid": "g ", "trans_type": "saga", "branch_id": "01", "op": "action"}, "spaces"),
    ],
)
def test_a_request_that_is_not_the_coordinators(query: dict[str, str], problem: str) -> None:
    with pytest.raises(ValueError, match=problem):
        Barrier.from_query(query)


class Lists(dict[str, list[str]]):
    """The query as Django, Flask and Starlette give it."""

    def get(self, name: str, default: Any = None) -> Any:
        return self[name][-1] if name in self else default

    def getlist(self, name: str) -> list[str]:
        return self[name]


@pytest.mark.parametrize(
    "kind",
    [MultiDict, lambda pairs: Lists(parse_qs(urlencode(pairs))), lambda pairs: parse_qs(urlencode(pairs))],
    ids=["aiohttp", "django", "parse_qs"],
)
def test_a_url_with_an_op_of_its_own(kind: Callable[[Any], Any]) -> None:
    call = [("gid", "g"), ("trans_type", "saga"), ("branch_id", "01"), ("op", "action")]
    Barrier.from_query(kind([("op", "action"), ("sort", "a"), ("sort", "b"), *call]))
    with pytest.raises(ValueError, match="conflicting values for op"):
        Barrier.from_query(kind([("op", "apples"), *call]))


def test_a_refusal_is_an_answer(bank: Bank) -> None:
    def refuse(cursor: Any) -> None:
        raise Refused("not enough money")

    with pytest.raises(Refused, match=r"^not enough money$"):
        call(bank.connect, barrier(), refuse)


@pytest.mark.parametrize("letter", ["x", "\U0001f34e", "\ud83c"], ids=["ascii", "apple", "half an apple"])
def test_a_refusal_counts_whatever_it_says(bank: Bank, letter: str) -> None:
    """It may have the text of an error, or of another service's page."""

    def refuse(cursor: Any) -> None:
        raise Refused(letter * ANSWER_BYTES_MAX)

    for _ in range(2):
        with pytest.raises(Refused, match=r"^.{5461}$"):
            call(bank.connect, barrier(), refuse)
    assert bank.rows() == {"action(refused)"}
