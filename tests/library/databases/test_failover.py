"""A participant's database fails over, with real replication. The new primary's ledger is the judge.

`failover.py` has the course of each failover in the matrix.
"""

import asyncio
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from functools import partial
from typing import Any, Final, NamedTuple

import pytest
import sqlalchemy
from sqlalchemy.orm import sessionmaker

from quorumlog import create_table, outcomes
from quorumlog._protocol.answers import LOST_BRANCH
from tests.library.databases.failover import (
    UNKNOWN,
    WORKFLOW,
    Answer,
    Call,
    Caller,
    ledger,
    run_through_failover,
    send,
)
from tests.library.fake_coordinator import FakeCoordinator
from tests.library.workflows.serving import coordinator_in_thread
from tests.support import ROOT
from tests.support.servers.poolers import Haproxy, PgbouncerPooler, Pgpool, Pooler
from tests.support.servers.process import START_S_MAX
from tests.support.servers.replication import MariadbPair, MysqlPair, Pair, PostgresPair, wait_until

DATABASES: Final = {"PostgreSQL": PostgresPair, "MySQL": MysqlPair, "MariaDB": MariadbPair}
POOLERS: Final = {PostgresPair: [PgbouncerPooler, Pgpool], MysqlPair: [Haproxy], MariadbPair: [Haproxy]}

SAFE: Final = "safe"
LOSES: Final = "**can lose commits**"


class Fault(NamedTuple):
    description: str
    cause: Callable[[Pair], object]
    verdicts: tuple[str, str, str]
    """For each of DATABASES."""


FAULTS: Final = {
    "killed": Fault("the primary is killed", lambda pair: pair.primary.kill(), (SAFE, SAFE, SAFE)),
    "shut-down": Fault("the primary is shut down cleanly", lambda pair: pair.shut_down(), (SAFE, SAFE, SAFE)),
    "demoted": Fault("the primary is demoted", lambda pair: pair.demote(), (SAFE, SAFE, SAFE)),
    "query-killed": Fault(
        "the waiting queries are killed", lambda pair: pair.kill_queries(), (SAFE, SAFE, SAFE)
    ),
    "connection-killed": Fault(
        "the waiting connections are killed", lambda pair: pair.kill_connections(), (SAFE, SAFE, SAFE)
    ),
    "asynchronous": Fault(
        "synchronous replication is turned off, and the primary stays writable",
        lambda pair: pair.fall_back(),
        (LOSES, LOSES, LOSES),
    ),
    "switchover": Fault(
        "the servers switch over in the safe order", lambda pair: pair.switch_over(), (SAFE, SAFE, SAFE)
    ),
}

CALLS: Final = {
    "action": Call("saga", "action", {200: Answer("action")}),
    "duplicate": Call("saga", "action", {200: Answer("action")}, acknowledged="action"),
    "retry": Call("saga", "action", {200: Answer("action")}, unreplicated="action"),
    "compensation": Call("saga", "compensate", {200: Answer("action compensate")}, acknowledged="action"),
    "null-compensation": Call("saga", "compensate", {200: Answer("", then="action")}),
    "try": Call("tcc", "try", {200: Answer("try confirm", then="confirm")}),
    "confirm": Call("tcc", "confirm", {200: Answer("try confirm")}, acknowledged="try"),
    "workflow": Call(WORKFLOW, "action", {200: Answer("action")}),
    "check-unsent": Call("msg", "check msg", {409: Answer("", then="msg")}),
    "check-sent": Call("msg", "check msg", {200: Answer("msg"), 409: Answer("")}, unreplicated="msg"),
    "check-done": Call("saga", "check action", {200: Answer("action")}, acknowledged="action"),
    "check-in-doubt": Call(
        "saga", "check action", {200: Answer("action"), 404: Answer("")}, unreplicated="action"
    ),
    "xa-prepare": Call(
        "xa", "action", {200: Answer("action", then="commit"), UNKNOWN: Answer("", then="rollback")}
    ),
    "xa-commit": Call("xa", "commit", {200: Answer("action")}, acknowledged="action"),
    "xa-commit-retry": Call("xa", "commit", {200: Answer("action")}, "action", unreplicated="commit"),
    "xa-rollback": Call("xa", "rollback", {200: Answer("")}, acknowledged="action"),
    "xa-rollback-retry": Call("xa", "rollback", {200: Answer("")}, "action", unreplicated="rollback"),
}


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as stack:
        yield stack


@pytest.fixture
def pair(request: pytest.FixtureRequest, coordinator: FakeCoordinator, stack: ExitStack) -> Pair:
    if request.param.program is None:
        pytest.skip("the database is not installed")
    coordinator.transactions |= {gid: {"status": "prepared"} for gid in ("xa", "undone", "late")}
    pair = request.param(stack)
    create_table(pair.connect)
    pair.primary.execute("CREATE TABLE ledger (gid VARCHAR(60), op VARCHAR(20))")
    return pair


def source_through(pooler: Pooler, pair: Pair, stack: ExitStack) -> Any:
    connect = partial(pair.connect_to, pooler)
    if not isinstance(pooler, Haproxy):
        return connect
    engine = sqlalchemy.create_engine("mysql+pymysql://", creator=connect, pool_size=len(CALLS))
    stack.callback(engine.dispose)
    return engine


@pytest.mark.slow
@pytest.mark.parametrize(
    ("pair", "fault", "verdict"),
    [
        pytest.param(kind, fault, verdict, id=f"{database}-{name}")
        for name, fault in FAULTS.items()
        for (database, kind), verdict in zip(DATABASES.items(), fault.verdicts, strict=True)
    ],
    indirect=["pair"],
)
async def test_the_ledger_agrees_with_what_was_reported(
    pair: Pair, fault: Fault, verdict: str, coordinator: FakeCoordinator, stack: ExitStack
) -> None:
    poolers, sources = [], {"direct": pair.connect}
    for kind in POOLERS[type(pair)]:
        if kind.program is None:
            pytest.skip(f"{kind.__name__} is not installed")
        poolers.append(pooler := kind(pair))
        stack.callback(pooler.stop)
        sources[kind.__name__] = source_through(pooler, pair, stack)
    url = stack.enter_context(coordinator_in_thread())
    callers = {
        (route, name): Caller(f"{route}-{name}", call, source, url)
        for route, source in sources.items()
        for name, call in CALLS.items()
    }
    coordinator.transactions |= {caller.gid: {"status": "prepared"} for caller in callers.values()}
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(len(callers) + 1))

    async with asyncio.timeout(3 * START_S_MAX):
        await run_through_failover(pair, poolers, [*callers.values()], partial(fault.cause, pair))

    broken = {key: how for key, caller in callers.items() if (how := caller.broken_promise(pair))}
    if verdict == SAFE:
        assert not broken, "\n".join(f"{key}: {how}" for key, how in broken.items())
        return
    assert broken, "nothing was lost, so the manual can promise more"
    for key in broken.keys() & {(route, name) for route in sources for name in ("try", "xa-prepare")}:
        assert LOST_BRANCH in broken[key], "the decision must at least notice that its branch is lost"


def test_the_design_notes_have_this_matrix() -> None:
    rows = [
        ("while commits wait for the standby", *DATABASES),
        *((f.description, *f.verdicts) for f in FAULTS.values()),
    ]
    head, *body = (f"| {' | '.join(row)} |\n" for row in rows)
    table = f"\n\n{head}|---|---|---|---|\n{''.join(body)}\n"
    assert table in (ROOT / "design/long-runs.md").read_text("utf-8")


async def call(source: Any, kind: str, op: str, gid: str) -> int:
    return (await asyncio.to_thread(send, source, kind, op, gid)).status


@pytest.mark.slow
@pytest.mark.parametrize("pair", [PostgresPair], indirect=True)
@pytest.mark.parametrize("isolation", ["read committed", "serializable"])
async def test_a_statement_timeout_does_not_end_the_wait_of_a_branch(pair: Pair, isolation: str) -> None:
    overdue = "SELECT 1 FROM pg_stat_activity WHERE wait_event = 'SyncRep' AND now() - query_start > '2.5s'"
    with closing(pair.connect()) as connection:
        connection.execute(f"SET statement_timeout = '2s'; SET default_transaction_isolation = '{isolation}'")
        connection.commit()
        for op in ("action", "commit"):
            pair.cut()
            status = asyncio.create_task(call(connection, "xa", op, "xa"))
            await asyncio.to_thread(wait_until, lambda: status.done() or pair.primary.execute(overdue))  # noqa: B023
            assert not status.done(), "it has answered without the standby"
            pair.heal()
            assert await status == 200
    pair.fail_over()
    assert (ledger(pair, "xa"), pair.primary.prepared()) == (["action"], [])


@pytest.mark.slow
@pytest.mark.parametrize("pair", [PostgresPair, MariadbPair], indirect=True)
async def test_a_standby_that_lacks_a_branch_does_not_report_it_as_lost(pair: Pair) -> None:
    pair.catch_up()
    pair.cut()
    pair.fall_back()
    standby = partial(pair.connect_to, pair.standby)
    for kind, op in (("tcc", "try"), ("xa", "action")):
        assert await call(pair.connect, kind, op, kind) == 200
    assert await call(standby, "xa", "commit", "xa") == 503
    with pytest.raises(Exception, match="read-only"):
        await call(standby, "tcc", "confirm", "tcc")


@pytest.mark.slow
@pytest.mark.parametrize("pair", [PostgresPair, MariadbPair], indirect=True)
async def test_a_duplicate_writes_its_row_again_without_changing_it(pair: Pair) -> None:
    assert await call(pair.connect, "saga", "action", "saga") == 200
    before = outcomes(pair.connect)
    assert await call(pair.connect, "saga", "action", "saga") == 200
    assert outcomes(pair.connect) == before


@pytest.mark.slow
@pytest.mark.parametrize("pair", [MysqlPair], indirect=True)
async def test_a_former_primary_ends_no_branch_and_reports_nothing_as_done(pair: MysqlPair) -> None:
    old, new = pair.primary, pair.standby
    for kind, gid in (("saga", "saga"), ("xa", "xa"), ("xa", "undone")):
        assert await call(old.connect, kind, "action", gid) == 200
    pair.switch_over()
    for op, gid in (("commit", "xa"), ("rollback", "undone"), ("action", "late")):
        assert await call(old.connect, "xa", op, gid) == 503
    with pytest.raises(Exception, match="read-only"):
        await call(old.connect, "saga", "action", "saga")

    # A session finds the branch on one connection of its pool, and ends it on the next.
    opened = partial(next, (server.connect() for server in (new, old)))
    mixed = sqlalchemy.create_engine("mysql+pymysql://", creator=opened, poolclass=sqlalchemy.NullPool)
    assert await call(sessionmaker(mixed), "xa", "commit", "xa") == 503
    assert sorted(old.prepared()) == sorted(new.prepared()) == ["undone-01", "xa-01"]

    for op, gid in (("commit", "xa"), ("rollback", "undone")):
        assert await call(new.connect, "xa", op, gid) == 200
    pair.fail_over()
    assert [ledger(pair, gid) for gid in ("saga", "xa", "undone")] == [["action"], ["action"], []]
    assert pair.primary.prepared() == []
