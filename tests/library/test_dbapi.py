"""The differences between drivers and databases. The driver of these tests supports each paramstyle, on
SQLite."""

import re
import sqlite3
import sys
from collections.abc import Callable
from contextlib import closing
from functools import partial
from pathlib import Path
from types import ModuleType, SimpleNamespace
from typing import Any

import pytest

from quorumlog import Barrier
from quorumlog.databases.base import RowExists
from quorumlog.databases.conflicts import ATTEMPTS_MAX
from tests.library.bank import START, Bank

TO_SQLITE = {
    "qmark": lambda sql: sql,
    "named": lambda sql: sql,
    "numeric": lambda sql: re.sub(r":\d", "?", sql),
    "format": lambda sql: sql.replace("%s", "?"),
    "pyformat": lambda sql: re.sub(r"%\((\w+)\)s", r":\1", sql),
}


class Cursor:
    def __init__(self, connection: Connection) -> None:
        self.connection = connection
        self.cursor = connection.connection.cursor()

    def execute(self, sql: str, values: Any = ()) -> None:
        self.connection.sent.append(sql)
        if sql.startswith("INSERT INTO dtm_barrier"):
            self.connection.before_insert()
        self.cursor.execute(TO_SQLITE[sys.modules["otherdb"].paramstyle](sql), values)
        self.rowcount = self.cursor.rowcount

    def fetchall(self) -> list[dict[str, Any]]:
        """Return the rows as dictionaries, as some drivers can."""
        names = [column[0] for column in self.cursor.description]
        return [dict(zip(names, row, strict=True)) for row in self.cursor.fetchall()]

    def close(self) -> None:
        self.cursor.close()


class Connection:
    """A connection that starts transactions automatically, as PEP 249 requires."""

    __module__ = "otherdb.connections"

    def __init__(self, path: Path, before_insert: Callable[[], object] = lambda: None) -> None:
        self.connection = sqlite3.connect(path)
        self.sent: list[str] = []
        self.before_insert = before_insert
        self.commit = self.connection.commit
        self.rollback = self.connection.rollback
        self.close = self.connection.close

    def cursor(self) -> Cursor:
        return Cursor(self)


@pytest.fixture(autouse=True)
def driver(monkeypatch: pytest.MonkeyPatch) -> ModuleType:
    driver = ModuleType("otherdb")
    driver.__dict__.update(paramstyle="pyformat", IntegrityError=sqlite3.IntegrityError, Error=sqlite3.Error)
    monkeypatch.setitem(sys.modules, "otherdb", driver)
    return driver


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "bank.db"


@pytest.fixture
def sqlite_bank(path: Path) -> Bank:
    return Bank(partial(sqlite3.connect, path))


def call(connection: Any, op: str = "action") -> Any:
    with closing(connection):
        return Barrier("it's", "saga", "01", op).call(connection, lambda cursor: "done")


@pytest.mark.parametrize("paramstyle", TO_SQLITE)
def test_every_paramstyle(sqlite_bank: Bank, path: Path, driver: ModuleType, paramstyle: str) -> None:
    driver.paramstyle = paramstyle
    connection = Connection(path)
    assert [call(Connection(path)), call(connection), call(Connection(path), "compensate")] == ["done"] * 3
    assert sqlite_bank.rows() == {"action", "compensate"}
    assert "it's" not in "".join(connection.sent), "values are sent apart from the statement"


def test_a_call_that_another_one_overtakes_begins_again(sqlite_bank: Bank, path: Path) -> None:
    """Another process executes the same action after the check and before the insertion. The answer is
    the first one."""
    overtake = iter([lambda: sqlite_bank.call("action", gid="it's")])
    connection = Connection(path, lambda: next(overtake, int)())
    assert call(connection) == 1
    assert (sqlite_bank.runs, sqlite_bank.balance()) == (1, START - 30)


def test_a_compensation_overtaken_by_its_action_compensates_it(sqlite_bank: Bank, path: Path) -> None:
    overtake = iter([lambda: sqlite_bank.call("action", gid="it's")])
    connection = Connection(path, lambda: next(overtake, int)())
    assert call(connection, "compensate") == "done"
    assert sqlite_bank.rows() == {"action", "compensate"}


class Conflict(sqlite3.OperationalError):
    """An error of the driver. Drivers have its code in different places."""

    def __init__(self, *args: object, **fields: object) -> None:
        super().__init__(*args)
        self.__dict__.update(fields)


@pytest.fixture
def pauses(monkeypatch: pytest.MonkeyPatch) -> list[float]:
    pauses: list[float] = []
    monkeypatch.setattr("time.sleep", pauses.append)
    return pauses


@pytest.mark.parametrize(
    "conflict",
    [
        Conflict(1020, "Record has changed since last read in table 'account'"),
        Conflict("1213 (40001): Deadlock found", errno=1213, sqlstate="40001"),
        Conflict("could not serialize access due to concurrent update", pgcode="40001"),
        Conflict("deadlock detected", sqlstate="40P01"),
        Conflict({"S": "ERROR", "C": "40001"}),
    ],
)
def test_after_a_conflict_the_work_runs_again(
    sqlite_bank: Bank, path: Path, pauses: list[float], conflict: Conflict
) -> None:
    """Nothing of the first attempt is left."""
    balances = []

    def work(cursor: Cursor) -> str:
        cursor.execute("UPDATE account SET balance = balance - 30")
        cursor.execute("SELECT balance FROM account")
        balances.append(cursor.fetchall()[0]["balance"])
        if len(balances) < 3:
            raise conflict
        return "done"

    with closing(Connection(path)) as connection:
        assert Barrier("g", "saga", "01", "action").call(connection, work) == "done"
    assert balances == [START - 30] * 3
    assert (sqlite_bank.balance(), sqlite_bank.rows(), len(pauses)) == (START - 30, {"action"}, 2)


def test_conflicts_without_end(sqlite_bank: Bank, path: Path, pauses: list[float]) -> None:
    def work(cursor: Cursor) -> None:
        raise Conflict(1213, "Deadlock found")

    with closing(Connection(path)) as connection, pytest.raises(Conflict):
        Barrier("g", "saga", "01", "action").call(connection, work)
    assert len(pauses) == ATTEMPTS_MAX - 1 and sum(pauses) < 3
    assert sqlite_bank.rows() == set()


@pytest.mark.parametrize(
    "error", [Conflict(1205, "Lock wait timeout exceeded"), Conflict(), ValueError(1213), OSError(1020, "x")]
)
def test_other_errors_are_left_to_the_caller(
    sqlite_bank: Bank, path: Path, pauses: list[float], error: Exception
) -> None:
    def work(cursor: Cursor) -> None:
        raise error

    with closing(Connection(path)) as connection, pytest.raises(type(error)):
        Barrier("g", "saga", "01", "action").call(connection, work)
    assert pauses == []


def test_the_work_sees_what_others_have_changed_since_the_barrier_looked(
    sqlite_bank: Bank, path: Path
) -> None:
    """MySQL shows a transaction all data as they were at its first read, so this must have ended."""
    connection = Connection(path)
    statements = connection.sent
    connection.rollback = lambda: statements.append("ROLLBACK")  # type: ignore[assignment]
    call(connection)
    [looked] = [number for number, sql in enumerate(statements) if sql.startswith("SELECT")]
    assert statements[looked + 1] == "ROLLBACK"
    assert statements[looked + 2].startswith("INSERT")


def test_a_row_that_can_never_be_inserted_is_an_error(
    sqlite_bank: Bank, path: Path, pauses: list[float]
) -> None:
    def fail() -> None:
        raise sqlite3.IntegrityError("there is a trigger")

    with pytest.raises(RowExists, match="there is a trigger"):
        call(Connection(path, fail))


@pytest.mark.parametrize("attribute", [{"autocommit": True}, {"get_autocommit": lambda: True}])
def test_a_connection_that_commits_each_statement_is_refused(path: Path, attribute: dict[str, Any]) -> None:
    connection = Connection(path)
    connection.__dict__.update(attribute)
    with pytest.raises(ValueError, match="is in autocommit mode: turn autocommit off"):
        call(connection)


def test_what_is_no_connection_of_a_driver() -> None:
    with pytest.raises(TypeError, match=r"SimpleNamespace is not a database\. Pass a function that opens"):
        Barrier("g", "saga", "01", "action").call(SimpleNamespace(), lambda cursor: None)


# --- Only with SQLite ---------------------------------------------------------------------------------------

MODES: list[dict[str, Any]] = [
    {},
    {"isolation_level": None},
    {"isolation_level": "EXCLUSIVE"},
    {"autocommit": False},
]


@pytest.mark.parametrize("lock", ["BEGIN IMMEDIATE", "SELECT gid FROM dtm_barrier"])
@pytest.mark.parametrize("mode", MODES)
def test_a_locked_database(sqlite_bank: Bank, path: Path, mode: dict[str, Any], lock: str) -> None:
    """A writer elsewhere blocks the whole call, and a reader only its commit. Nothing has then changed,
    and the call can be retried on the same connection."""
    sqlite_bank.call("action", gid="one")
    sqlite_bank.call("action", gid="two")
    with closing(sqlite3.connect(path, timeout=0, **mode)) as connection:
        barrier = Barrier("g", "saga", "01", "action")
        with closing(sqlite3.connect(path)) as other, closing(other.execute(lock)) as locking:
            locking.fetchone()
            with pytest.raises(sqlite3.OperationalError, match="database is locked"):
                barrier.call(connection, lambda cursor: "first")
        assert barrier.call(connection, lambda cursor: "second") == "second"
        assert Barrier("g", "saga", "01", "action").call(connection, lambda cursor: "third") == "second"


def test_an_open_transaction_is_not_taken_over(sqlite_bank: Bank, path: Path) -> None:
    with closing(sqlite3.connect(path)) as connection:
        connection.execute("UPDATE account SET balance = 1")
        with pytest.raises(ValueError, match="has a transaction open"):
            Barrier("g", "saga", "01", "action").call(connection, lambda cursor: None)
        connection.commit()
    assert sqlite_bank.balance() == 1
