"""The barrier on each kind of database, synchronous or not.

They are SQLite files. QUORUMLOG_TEST_POSTGRES=postgresql://user@host/name adds PostgreSQL, with psycopg,
asyncpg and SQLAlchemy. The tests delete their tables there.
"""

import asyncio
import inspect
import os
import sqlite3
import subprocess
import sys
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import closing
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Any, NamedTuple

import pytest
import sqlalchemy
from django.db import transaction
from sqlalchemy.ext.asyncio import async_scoped_session, async_sessionmaker, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column, scoped_session, sessionmaker
from sqlalchemy.pool import NullPool

from quorumlog import Barrier, Refused, create_table, forget, outbox, reservations
from quorumlog.databases import check_source
from quorumlog.databases.drivers import completed
from quorumlog.reservations import Column
from quorumlog.responses import answer_reservation
from tests.library.web import set_up_django
from tests.support import ROOT
from tests.support.outbox_producer import until
from tests.support.ports import free_port

INSERT = "INSERT INTO sales (what) VALUES ('apple')"


class Base(DeclarativeBase):
    pass


class Sale(Base):
    __tablename__ = "sales"
    id: Mapped[int] = mapped_column(primary_key=True)
    what: Mapped[str]


class Kind(NamedTuple):
    """A way to use a database."""

    source: Any
    sell: Callable[[Any], Any]
    """Inserts a row into `sales`."""
    commit: Callable[[Any], Any]


def execute(handle: Any) -> Any:
    return handle.execute(INSERT)


def execute_text(connection: Any) -> Any:
    return connection.execute(sqlalchemy.text(INSERT))


def add(session: Any) -> None:
    session.add(Sale(what="apple"))  # which the session writes only at the end


async def add_later(session: Any) -> None:
    session.add(Sale(what="apple"))


def commit(handle: Any) -> Any:
    return handle.commit()


def roll_back(handle: Any) -> Any:
    return handle.rollback()


def with_sqlite3(url: str) -> Kind:
    return Kind(partial(sqlite3.connect, url[10:]), execute, lambda cursor: cursor.connection.commit())


def with_psycopg(url: str) -> Kind:
    return Kind(
        partial(import_module("psycopg").connect, url), execute, lambda cursor: cursor.connection.commit()
    )


def with_asyncpg(url: str) -> Kind:
    return Kind(
        partial(import_module("asyncpg").connect, url),
        execute,
        lambda connection: connection.execute("COMMIT"),
    )


def with_django(url: str) -> Kind:
    return Kind(set_up_django(url[10:]), execute, lambda cursor: transaction.commit())


def engine(url: str) -> Any:
    return sqlalchemy.create_engine(url.replace("postgresql:", "postgresql+psycopg:"), poolclass=NullPool)


def async_engine(url: str) -> Any:
    url = url.replace("postgresql:", "postgresql+asyncpg:").replace("sqlite:", "sqlite+aiosqlite:")
    return create_async_engine(url, poolclass=NullPool)


def get_session(url: str) -> Callable[[], Iterator[Any]]:
    """Sessions as FastAPI's documentation gives them to endpoints."""

    def get_session() -> Iterator[Any]:
        with sessionmaker(engine(url))() as session:
            yield session

    return get_session


def get_async_session(url: str) -> Callable[[], AsyncIterator[Any]]:
    async def get_session() -> AsyncIterator[Any]:
        async with async_sessionmaker(async_engine(url))() as session:
            yield session

    return get_session


ON_SQLITE = {"sqlite3": with_sqlite3, "django": with_django}
ON_POSTGRES = {"psycopg": with_psycopg, "asyncpg": with_asyncpg}
ON_BOTH = {
    "engine": lambda url: Kind(engine(url), execute_text, commit),
    "engine.connect": lambda url: Kind(engine(url).connect, execute_text, roll_back),
    "sessionmaker": lambda url: Kind(sessionmaker(engine(url)), add, commit),
    "get_session": lambda url: Kind(get_session(url), add, commit),
    "async get_session": lambda url: Kind(get_async_session(url), add_later, commit),
    "async engine": lambda url: Kind(async_engine(url), execute_text, commit),
    "async sessionmaker": lambda url: Kind(async_sessionmaker(async_engine(url)), add_later, commit),
}
POSTGRES = os.environ.get("QUORUMLOG_TEST_POSTGRES")
KINDS = [("sqlite", name) for name in (*ON_SQLITE, *ON_BOTH)]
KINDS += [("postgres", name) for name in (*ON_POSTGRES, *ON_BOTH) if POSTGRES]


class Shop:
    """Sells apples, and counts them with a connection of its own."""

    def __init__(self, url: str, kind: Kind) -> None:
        self.kind = kind
        self.engine = engine(url)
        self.runs = 0
        with self.engine.begin() as connection:
            for table in ("dtm_barrier", "quorumlog_outbox", "quorumlog_reservations"):
                connection.execute(sqlalchemy.text(f"DROP TABLE IF EXISTS {table}"))
            Base.metadata.drop_all(connection)
            Base.metadata.create_all(connection)

    def use(self, function: Callable[..., Any], *arguments: Any) -> Any:
        """Call a function of the library with the database."""
        result = function(self.kind.source, *arguments)
        return asyncio.run(finish(result)) if inspect.isawaitable(result) else result

    def call(self, op: str, error: Exception | None = None) -> Any:
        def count(sold: Any) -> int:
            self.runs += 1
            if error is not None:
                raise error
            return self.runs

        async def finish_and_count(sold: Any) -> int:
            return count(await sold)

        def work(handle: Any) -> Any:
            sold = self.kind.sell(handle)
            return finish_and_count(sold) if inspect.isawaitable(sold) else count(sold)

        return self.use(Barrier("g", "saga", "01", op).call, work)

    def sold(self) -> int:
        return self.count("sales")

    def count(self, what: str) -> int:
        with self.engine.connect() as connection:
            return int(connection.execute(sqlalchemy.text(f"SELECT count(*) FROM {what}")).scalar_one())  # noqa: S608


async def finish(result: Any) -> Any:
    return await result


@pytest.fixture(params=KINDS, ids=" ".join)
def new_shop(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Shop]:
    """A shop without the table of the barrier."""
    database, name = request.param
    url = str(POSTGRES) if database == "postgres" else f"sqlite:///{tmp_path / 'shop.db'}"
    shop = Shop(url, (ON_SQLITE | ON_POSTGRES | ON_BOTH)[name](url))
    yield shop
    if name == "django":
        shop.kind.source.close()


@pytest.fixture
def shop(new_shop: Shop) -> Shop:
    for _ in range(2):
        new_shop.use(create_table)
    return new_shop


@pytest.mark.sampled(cases=3)
def test_a_retry_gets_the_first_answer(shop: Shop) -> None:
    assert [shop.call("action"), shop.call("action"), shop.sold()] == [1, 1, 1]


@pytest.mark.sampled(cases=2)
def test_what_was_refused_is_rolled_back_and_stays_refused(shop: Shop) -> None:
    for reason in ("sold out", "something else"):
        with pytest.raises(Refused, match="sold out"):
            shop.call("action", Refused(reason))
    assert (shop.runs, shop.sold(), shop.call("compensate")) == (1, 0, None)


@pytest.mark.sampled(cases=3)
def test_what_fails_is_rolled_back_and_may_be_retried(shop: Shop) -> None:
    with pytest.raises(ZeroDivisionError):
        shop.call("action", ZeroDivisionError())
    assert (shop.sold(), shop.call("action"), shop.sold()) == (0, 2, 1)


@pytest.mark.sampled(cases=2)
def test_check_backs_and_old_rows(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    transaction = Barrier("m", "msg", "00", "msg")
    with monkeypatch.context() as long_ago:
        long_ago.setattr("time.time", lambda: 1000.0)
        assert shop.use(transaction.was_committed) is False
    with pytest.raises(Refused, match="too late, after rollback"):
        shop.use(transaction.call, shop.kind.sell)
    assert (shop.use(forget), shop.use(forget), shop.sold()) == (1, 0, 0)


@pytest.mark.sampled(cases=3)
def test_a_statement_as_the_whole_work(shop: Shop) -> None:
    """Its result is no answer."""
    assert shop.use(Barrier("g", "saga", "01", "action").call, shop.kind.sell) in (None, "INSERT 0 1")
    assert shop.sold() == 1


@pytest.mark.sampled(cases=1)
def test_messages_from_the_work_to_a_relay(shop: Shop) -> None:
    shop.use(outbox.create_table)
    url = f"http://127.0.0.1:{free_port()}/nobody"
    message = shop.use(Barrier("g", "saga", "01", "action").call, lambda handle: outbox.add(handle, url))

    async def relay() -> None:
        async with outbox.Relay(shop.kind.source, poll_s=0.01):
            await until(lambda: shop.count("quorumlog_outbox WHERE reason <> ''"))

    asyncio.run(relay())
    [stuck] = shop.use(outbox.status).stuck
    assert (stuck.id, stuck.url, stuck.state, stuck.failures) == (message, url, "waiting", 1)
    assert [shop.use(outbox.retry, message), shop.use(outbox.drop, message)] == [True, True]
    assert not shop.use(outbox.drop, message)


@pytest.mark.sampled(cases=1)
def test_reservations(shop: Shop) -> None:
    shop.use(reservations.create_table)
    shop.call("action")  # sells the apple with the id 1
    column = Column("sales", key="what", column="id", reserved_s=600)

    def call(op: str, gid: str = "t") -> int:
        query = {"gid": gid, "trans_type": "tcc", "branch_id": "01", "op": op}
        payload = b'{"key": "apple", "amount": 1, "reservation": "ann"}'
        return int(shop.use(answer_reservation, column, query, payload).status)

    assert [call("reserve"), call("try"), call("try", "other"), call("cancel")] == [200, 200, 409, 200]
    assert [call("reserve"), shop.count("sales WHERE id = 0")] == [200, 1]
    with shop.engine.begin() as connection:
        connection.execute(sqlalchemy.text("UPDATE quorumlog_reservations SET expires_unix_s = 1"))
    assert [call("try", "late"), call("confirm", "late")] == [200, 200]
    assert [shop.use(reservations.return_expired), shop.count("quorumlog_reservations")] == [0, 0]


@pytest.mark.sampled(cases=4)
def test_the_work_must_not_commit(shop: Shop) -> None:
    with pytest.raises(Exception, match=r"must neither commit|work_must_not_commit|'atomic' block|SAVEPOINT"):
        shop.use(Barrier("g", "saga", "01", "action").call, shop.kind.commit)


def test_a_missing_table(new_shop: Shop) -> None:
    with pytest.raises(Exception, match="dtm_barrier") as caught:
        new_shop.call("action")
    assert "create_table" in caught.value.__notes__[0]


# --- what cannot work ---------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("source", "problem"),
    [
        ("sqlite:///shop.db", "str is not a database"),
        (None, "NoneType is not a database"),
        (execute, "the database source must be callable without arguments"),
    ],
)
def test_what_is_no_database(source: Any, problem: str) -> None:
    with pytest.raises(TypeError, match=f"{problem}. Pass a function"):
        check_source(source)


def test_one_connection_for_all_requests() -> None:
    with (
        closing(sqlite3.connect(":memory:")) as connection,
        pytest.raises(TypeError, match="each request needs its own connection"),
    ):
        check_source(connection)


def test_a_driver_that_the_barrier_cannot_await() -> None:
    aiosqlite = import_module("aiosqlite")
    with pytest.raises(
        TypeError, match=r"aiosqlite.core.Connection is asynchronous. Pass .*create_async_engine"
    ):
        check_source(aiosqlite.Connection(sqlite3.connect, 64))


@pytest.mark.slow
def test_sqlalchemy_without_greenlet(tmp_path: Path) -> None:
    """SQLAlchemy needs it for asyncio, and does not install it by itself."""
    code = """
import sys
sys.modules["greenlet"] = None
import sqlalchemy
from quorumlog import create_table
create_table(sqlalchemy.create_engine("sqlite:///" + sys.argv[1]))
"""
    subprocess.run([sys.executable, "-c", code, tmp_path / "shop.db"], cwd=ROOT, check=True)


@pytest.mark.parametrize("is_asynchronous", [False, True])
async def test_a_scoped_session_keeps_the_writes_for_which_it_is_refused(
    tmp_path: Path, is_asynchronous: bool
) -> None:
    url = f"sqlite:///{tmp_path / 'shop.db'}"
    Base.metadata.create_all(engine(url))
    session: Any = scoped_session(sessionmaker(engine(url)))
    if is_asynchronous:
        session = async_scoped_session(async_sessionmaker(async_engine(url)), asyncio.current_task)
    await completed(create_table(session))
    call = partial(Barrier("g", "saga", "01", "action").call, session, add_later if is_asynchronous else add)
    add(session)
    with pytest.raises(ValueError, match="uncommitted writes"):
        await completed(call())
    await completed(session.commit())
    await completed(call())
    with closing(sqlite3.connect(tmp_path / "shop.db")) as connection:
        assert connection.execute("SELECT count(*) FROM sales").fetchall() == [(2,)]


def test_work_for_another_kind_of_database(tmp_path: Path) -> None:
    """Otherwise its statements would silently do nothing."""
    url = f"sqlite:///{tmp_path / 'shop.db'}"
    shop, async_shop = Shop(url, ON_BOTH["engine"](url)), Shop(url, ON_BOTH["async engine"](url))
    shop.use(create_table)

    async def work(handle: Any) -> None: ...

    call = Barrier("g", "saga", "01", "action").call
    with pytest.raises(
        TypeError, match=r"sqlalchemy.Connection is not asynchronous: define the work with `def`"
    ):
        shop.use(call, work)
    with pytest.raises(TypeError, match=r"sqlalchemy.AsyncConnection is asynchronous: .* `async def`"):
        async_shop.use(call, lambda connection: None)
