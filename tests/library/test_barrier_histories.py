"""Calls in any order with failures at any moment. The balance is right at the end."""

import sqlite3
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.library.bank import START, Bank
from tests.support import ROOT


class Lost(Exception):
    """The connection to the database is lost."""


class Fragile(sqlite3.Connection):
    """Loses the connection before a statement or after the commit. `close` does not close it, as in a
    pool."""

    statements_left = 1_000_000

    def count(self) -> None:
        self.statements_left -= 1
        if self.statements_left == 0:
            raise Lost

    def cursor(self, factory: Any = None) -> Any:
        return super().cursor(FragileCursor)

    def commit(self) -> None:
        self.count()
        super().commit()
        self.count()

    def close(self) -> None:
        self.statements_left = 1_000_000


class FragileCursor(sqlite3.Cursor):
    def execute(self, *statement: Any) -> Any:
        self.connection.count()
        return super().execute(*statement)


@contextmanager
def bank_in_memory() -> Iterator[tuple[Bank, Fragile]]:
    connection = sqlite3.connect(":memory:", factory=Fragile)
    try:
        yield Bank(lambda: connection), connection
    finally:
        sqlite3.Connection.close(connection)


class Call(NamedTuple):
    gid: str
    op: str
    how: str
    lost_at: int
    """The number of the statement. A whole call has about ten."""


TOO_LATE = "no: too late, after compensate"
GIDS = ("a", "b")
CALLS = st.builds(
    Call,
    st.sampled_from(GIDS),
    st.sampled_from(["action", "action", "compensate"]),
    st.sampled_from(["works", "works", "refuses", "fails"]),
    st.one_of(st.just(0), st.integers(1, 12)),
)


@given(calls=st.lists(CALLS, max_size=12), goes_back=st.sets(st.sampled_from(GIDS)))
def test_the_balance_is_right_after_any_faults(calls: list[Call], goes_back: set[str]) -> None:
    with bank_in_memory() as (bank, connection):
        answers: dict[tuple[str, str], str] = {}
        undone: set[str] = set()
        """Perhaps: the answer to the compensation may be lost."""
        for call in calls:
            if call.op == "compensate":
                undone.add(call.gid)
            connection.statements_left = call.lost_at
            try:
                end = bank.call(call.op, call.how, gid=call.gid)
            except Lost:
                continue
            if end == TOO_LATE:
                assert call.op == "action" and call.gid in undone
            elif end != "fails" and (call.op == "action" or end.startswith("answers")):
                assert call.op == "compensate" or (call.gid, "compensate") not in answers
                assert end == answers.setdefault((call.gid, call.op), end), "it is the first answer"

        done = 0
        connection.close()
        for gid in GIDS:  # the coordinator finishes its transactions
            if bank.call("action", gid=gid).startswith("no") or gid in goes_back:
                assert bank.call("compensate", gid=gid).startswith("answers")
                assert bank.call("action", gid=gid) == TOO_LATE
            else:
                done += 1
        assert bank.balance() == START - 30 * done


@pytest.mark.slow
def test_a_participant_is_killed_between_any_two_statements(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "tests.library.killed", str(tmp_path / "bank.db")]
    killed = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True).stdout.splitlines()
    assert killed == [
        # The next statement; the balance and the rows of the barrier; the retry and the balance
        # after it.
        "BEGIN 100 0 answers 1 70",
        "SELECT 100 0 answers 1 70",
        "INSERT 100 0 answers 1 70",
        "SAVEPOINT 100 0 answers 1 70",
        "UPDATE 100 0 answers 1 70",
        "RELEASE 100 0 answers 1 70",
        "UPDATE 100 0 answers 1 70",
        "COMMIT 100 0 answers 1 70",
        "- 70 1 answers 1 70",
    ]
