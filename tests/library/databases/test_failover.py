"""A participant's database fails over, with real replication. The new primary's ledger is the judge."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from functools import partial
from typing import Any

import pytest
import sqlalchemy
from sqlalchemy.orm import sessionmaker

from quorumlog import Response, answer_call, answer_check_back, create_table, outcomes
from quorumlog._protocol.answers import LOST_BRANCH
from tests.library.databases.shop import query_of, sql
from tests.library.fake_coordinator import FakeCoordinator
from tests.support.servers.replication import MysqlPair, Pair, PostgresPair, wait_until

pytestmark = pytest.mark.slow


@pytest.fixture
def pair(request: pytest.FixtureRequest, coordinator: FakeCoordinator) -> Iterator[Pair]:
    if request.param.program is None:
        pytest.skip("the database is not installed")
    coordinator.transactions |= {gid: {"status": "prepared"} for gid in ("xa", "undone", "lost-xa")}
    with ExitStack() as stack:
        pair = request.param(stack)
        create_table(pair.primary.connect)
        pair.primary.execute("CREATE TABLE ledger (entry VARCHAR(40))")
        yield pair


def pairs(*kinds: type[Pair]) -> Any:
    return pytest.mark.parametrize("pair", kinds, indirect=True)


def query(kind: str, op: str, gid: str) -> dict[str, str]:
    return query_of(op, gid or kind, kind) | ({"branch_id": "00"} if op == "msg" else {})


async def call(source: Any, kind: str, op: str, gid: str = "") -> Response:
    """Make a call whose work is an entry in the ledger."""
    book = sql(f"INSERT INTO ledger VALUES ('{gid or kind} {op}')")  # noqa: S608
    return await asyncio.to_thread(
        answer_call, source, lambda handle, payload: book(handle), query(kind, op, gid), b""
    )


async def check_back(source: Any, kind: str, op: str) -> Response:
    return await asyncio.to_thread(answer_check_back, source, query(kind, op, ""))


def ledger(pair: Pair) -> list[str]:
    return sorted(entry for (entry,) in pair.primary.execute("SELECT entry FROM ledger"))


async def succeeds_once_healed(pair: Pair, request: Any, is_waiting: Callable[[], object]) -> None:
    answer = asyncio.create_task(request)
    await asyncio.to_thread(wait_until, lambda: answer.done() or is_waiting())
    assert not answer.done(), "it has answered without the standby"
    pair.heal()
    assert (await answer).status == 200


@pairs(PostgresPair, MysqlPair)
async def test_after_a_failover_each_call_is_in_the_ledger_or_reported_as_lost(pair: Pair) -> None:
    def connect() -> Any:
        return pair.primary.connect()

    for gid in ("xa", "undone"):
        assert (await call(connect, "xa", "action", gid)).status == 200
    for retry, *request in (
        (call, "saga", "action"),
        (check_back, "saga", "compensate"),
        (call, "tcc", "try"),
        (check_back, "msg", "msg"),
        (call, "xa", "commit"),
        (call, "xa", "rollback", "undone"),
    ):
        pair.cut()
        pair.set_synchronous(False)  # as if the wait of the first attempt had been interrupted
        await call(connect, *request)
        pair.set_synchronous(True)
        before = outcomes(connect)
        await succeeds_once_healed(pair, retry(connect, *request), pair.waiting)
        assert outcomes(connect) == before

    pair.cut()
    pair.set_synchronous(False)  # as after the timeout of semi-sync
    for kind, op in (("tcc", "try"), ("xa", "action")):
        assert (await call(connect, kind, op, f"lost-{kind}")).status == 200
    lagging = await call(pair.standby.connect, "xa", "commit", "lost-xa")
    assert (lagging.status, "read-only" in lagging.body) == (503, True)
    with pytest.raises(Exception, match="read-only"):
        await call(pair.standby.connect, "tcc", "confirm", "lost-tcc")

    pair.fail_over()
    for kind, op in (("tcc", "confirm"), ("xa", "commit")):
        assert (await call(connect, kind, op)).status == 200
        lost = await call(connect, kind, op, f"lost-{kind}")
        assert (lost.status, LOST_BRANCH in lost.body) == (409, True)
    assert ledger(pair) == [
        "msg msg",
        "saga action",
        "saga compensate",
        "tcc confirm",
        "tcc try",
        "xa action",
    ]
    assert pair.primary.prepared() == []


@pairs(PostgresPair)
@pytest.mark.parametrize("isolation", ["read committed", "serializable"])
async def test_a_statement_timeout_does_not_end_the_wait_of_a_branch(pair: Pair, isolation: str) -> None:
    overdue = "SELECT 1 FROM pg_stat_activity WHERE wait_event = 'SyncRep' AND now() - query_start > '2.5s'"
    with closing(pair.primary.connect()) as connection:
        connection.execute(f"SET statement_timeout = '2s'; SET default_transaction_isolation = '{isolation}'")
        connection.commit()
        for op in ("action", "commit"):
            pair.cut()
            await succeeds_once_healed(
                pair, call(connection, "xa", op), partial(pair.primary.execute, overdue)
            )
    pair.fail_over()
    assert (ledger(pair), pair.primary.prepared()) == (["xa action"], [])


@pairs(MysqlPair)
async def test_a_former_primary_ends_no_branch_and_reports_nothing_as_done(pair: MysqlPair) -> None:
    old, new = pair.primary, pair.standby
    for kind, gid in (("saga", ""), ("xa", ""), ("xa", "undone")):
        assert (await call(old.connect, kind, "action", gid)).status == 200
    pair.switch_over()
    for op, gid in (("commit", "xa"), ("rollback", "undone"), ("action", "lost-xa")):
        assert (await call(old.connect, "xa", op, gid)).status == 503
    with pytest.raises(Exception, match="read-only"):
        await call(old.connect, "saga", "action")

    # A session finds the branch on one connection of its pool, and ends it on the next.
    opened = partial(next, (server.connect() for server in (new, old)))
    mixed = sqlalchemy.create_engine("mysql+pymysql://", creator=opened, poolclass=sqlalchemy.NullPool)
    assert (await call(sessionmaker(mixed), "xa", "commit")).status == 503
    assert sorted(old.prepared()) == sorted(new.prepared()) == ["undone-01", "xa-01"]

    for op, gid in (("commit", "xa"), ("rollback", "undone")):
        assert (await call(new.connect, "xa", op, gid)).status == 200
    pair.fail_over()
    assert (ledger(pair), pair.primary.prepared()) == (["saga action", "xa action"], [])
