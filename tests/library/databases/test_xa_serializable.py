"""At SERIALIZABLE, the barrier's table does not make XA branches conflict, or block their decisions."""

import asyncio
from collections.abc import Iterator
from typing import Any

import pytest

from quorumlog import answer_call
from quorumlog.databases.drivers import completed, set_autocommit
from tests.library.databases.drivers import DATABASE, TAKE, Way, ways
from tests.library.databases.shop import query_of
from tests.library.fake_coordinator import FakeCoordinator


@pytest.fixture(autouse=True)
def serializable(way: Way) -> Iterator[None]:
    """New connections begin at SERIALIZABLE."""
    variable = "tx_isolation" if way.database == "mariadb" else "transaction_isolation"
    change = f"SET GLOBAL {variable} = "
    if way.is_postgres:
        change = f"ALTER DATABASE {DATABASE} SET default_transaction_isolation = "
    way.sql(change + "'SERIALIZABLE'")
    yield
    if way.is_postgres:
        for (name,) in way.sql("SELECT gid FROM pg_prepared_xacts WHERE database = current_database()"):
            with way._connect_directly() as connection:
                set_autocommit(connection, True)
                connection.execute(f"ROLLBACK PREPARED '{name}'")
    else:
        way.server.end_all()
    way.sql(change + ("DEFAULT" if way.is_postgres else "'REPEATABLE-READ'"))


async def call(way: Way, source: Any, op: str, gid: str, *steps: str) -> Any:
    work = way.work(*steps or [f"INSERT INTO wallet VALUES ('{gid}', 1)"])  # noqa: S608
    arguments = (source, lambda handle, payload: work(handle), query_of(op, gid), b"")
    return await completed(await asyncio.to_thread(answer_call, *arguments))


@pytest.mark.sampled(cases=1)
@ways("postgres", "mariadb", "mysql", drivers="psycopg psycopg-async asyncpg pg8000 pymysql")
@pytest.mark.parametrize("setup", [(), ("SELECT 1",)], ids=["idle", "open transaction"])
async def test_overlapping_branches(way: Way, coordinator: FakeCoordinator, setup: tuple[str, ...]) -> None:
    source, decisions = way.source(*setup), {"a": "commit", "b": "commit", "c": "rollback", "d": "commit"}
    for gid in decisions:
        coordinator.transactions[gid] = {"status": "prepared"}
        assert (await call(way, source, "action", gid)).status == 200
    for _ in range(2):  # the second time, they are duplicates
        for gid, decision in decisions.items():
            assert (await call(way, source, decision, gid)).status == 200
    assert way.euros() == 103
    for gid, earlier in (("a", "action"), ("c", "rollback")):
        late = await call(way, source, "action", gid)
        assert (late.status, f"too late, after {earlier}" in late.body) == (409, True)


@ways("postgres", layers="alone", drivers="psycopg")
async def test_work_that_commits_by_itself_is_noticed(way: Way, coordinator: FakeCoordinator) -> None:
    coordinator.transactions["a"] = {"status": "prepared"}
    with pytest.raises(Exception, match="work_must_not_commit"):
        await call(way, way.source(), "action", "a", TAKE, "COMMIT", "BEGIN")
    with pytest.raises(RuntimeError, match="has committed by itself"):
        await call(way, way.source(), "rollback", "a")
