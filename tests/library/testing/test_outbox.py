"""Starts and messages through the outbox under `everywhere`, with the faults of its relay."""

import sqlite3
from collections.abc import Iterator
from contextlib import closing, contextmanager
from datetime import date
from itertools import count

import pytest
from sqlalchemy import NullPool
from sqlalchemy.ext.asyncio import create_async_engine

from quorumlog import Response, Run, SyncWorkflowClient, WorkflowClient, Workflows, outbox
from quorumlog.testing import Outcome, across_deploy, everywhere

flows, shop = Workflows("shop"), SyncWorkflowClient("shop", "http://127.0.0.1:1")


class Database:
    def __init__(self, path) -> None:
        self.path = path

    def connect(self) -> sqlite3.Connection:
        connection = sqlite3.connect(self.path)
        connection.executescript("PRAGMA synchronous = OFF; PRAGMA journal_mode = MEMORY")
        return connection

    def fresh(self) -> None:
        self.path.unlink(missing_ok=True)
        outbox.create_table(self.connect)

    @contextmanager
    def transaction(self) -> Iterator[sqlite3.Connection]:
        with closing(self.connect()) as connection, connection:
            yield connection

    def everywhere(self, workflow, *arguments, **options) -> list[tuple[Outcome, outbox.Status]]:
        """Return how each run ended, and what it left in the outbox."""
        runs = []
        defaults = {"outbox": self.connect, "fresh": self.fresh}
        defaults["check"] = lambda outcome: runs.append((outcome, outbox.status(self.connect)))
        everywhere(workflow, *arguments, **defaults | options)
        return runs


@pytest.fixture
def database(tmp_path) -> Database:
    return Database(tmp_path / "shop.db")


@flows.workflow
async def order(run: Run, items: int) -> list[str]:
    return [await run.receive("item") for _ in range(items)]


@flows.workflow
async def impatient(run: Run, timeout_s: float) -> str:
    try:
        return await run.receive("item", timeout_s=timeout_s)
    except TimeoutError:
        return "nothing"


@flows.workflow
async def tally(run: Run, counts: dict) -> list:
    return [*counts]


@pytest.mark.slow
def test_a_start_with_corrections_and_a_fingerprint(database) -> None:
    def start() -> None:
        with database.transaction() as connection:
            with pytest.raises(ValueError, match="the coordinator would reject this start"):
                shop.start_in_transaction(connection, "tally", "tally-1", **{"\ud800": 1})
            shop.start_in_transaction(connection, tally, "tally-1", {7: 1}, fingerprint="a")

    assert {outcome.result[0] for outcome, _ in database.everywhere(tally, start=start)} == {7}


def first_day() -> date:
    return date(2030, 1, 1)


@flows.workflow
async def deliver(run: Run) -> int:
    assert await run.step(first_day) == date(2030, 1, 1)
    return (await run.receive("day", returns=date)).year


@pytest.mark.slow
def test_dates_are_converted_as_in_a_real_worker() -> None:
    everywhere(
        deliver, messages={"day": [date(2030, 1, 2)]}, check=lambda outcome: outcome.result in (None, 2030)
    )


@pytest.mark.slow
def test_what_is_committed_arrives_once_and_in_order(database) -> None:
    def start() -> None:
        with database.transaction() as connection:
            shop.start_in_transaction(connection, order, "rolled-back", 0)
            connection.rollback()
            shop.start_in_transaction(connection, order, "order-1", 2)
            for item in ("apple", "pear"):
                shop.send_message_in_transaction(connection, "order-1", "item", item)

    for outcome, left in database.everywhere(order, start=start):
        assert (outcome.result, left.waiting) == (["apple", "pear"], 0)


@pytest.mark.slow
def test_a_message_that_the_relay_delays_is_found(database) -> None:
    def start() -> None:
        with database.transaction() as connection:
            shop.start_in_transaction(connection, impatient, "order-1", 20)
            shop.send_message_in_transaction(connection, "order-1", "item", "apple")

    with pytest.raises(AssertionError, match=r"the relay has .* <- the relay crashes here") as raised:
        database.everywhere(impatient, start=start, check=lambda outcome: outcome.result == "apple")
    assert "the message item stays in the outbox" in str(raised.value)


@pytest.mark.slow
def test_a_lost_response_and_a_crash_of_the_relay_each_repeat_a_call(database) -> None:
    calls, counts = [], []

    def start() -> None:
        calls.clear()
        with database.transaction() as connection:
            outbox.add(connection, "http://mail.example/send")
            outbox.add(connection, "kafka://orders")
            shop.start_in_transaction(connection, order, "order-1", 0)

    def send(query, body) -> Response:
        calls.append(query["op"])
        return Response(200, "{}")

    services = {"http://mail.example/send": send, "kafka://orders": []}
    database.everywhere(order, start=start, services=services, check=lambda _: counts.append(len(calls)))
    # No fault; the worker or the relay crashes after the claim, or after the delivery; a lost response.
    assert counts[:6] == [1, 1, 1, 2, 2, 2]


@pytest.mark.slow
def test_a_step_starts_a_workflow_with_its_commit(database) -> None:
    flows, shipped, committed = Workflows("shop"), set(), set()

    @flows.workflow
    async def ship(run: Run) -> None:
        shipped.add("parcel")

    def pack(cursor) -> None:
        shop.start_in_transaction(cursor, ship, "parcel")
        committed.add("parcel")

    @flows.workflow
    async def sell(run: Run) -> None:
        await run.transaction(database.connect, pack)

    def fresh() -> None:
        database.fresh()
        shipped.clear()
        committed.clear()

    database.everywhere(sell, fresh=fresh, check=lambda _: shipped == committed)


@pytest.mark.slow
def test_an_asynchronous_database_and_a_cancel_that_leaves_a_message_behind(database) -> None:
    client = WorkflowClient("shop", "http://127.0.0.1:1")
    engine = create_async_engine(f"sqlite+aiosqlite:///{database.path}", poolclass=NullPool)

    async def start() -> None:
        async with engine.begin() as connection:
            await client.start_in_transaction(connection, order, "order-1", 1)
            await client.send_message_in_transaction(connection, "order-1", "item", "apple")

    runs = database.everywhere(order, start=start, outbox=engine, cancels=True)
    assert {(bool(outcome.rolled_back), len(left.stuck)) for outcome, left in runs} == {
        (False, 0),
        (True, 0),
        (True, 1),
    }


def test_a_start_that_waits_in_the_outbox_during_a_deploy(database) -> None:
    async def new(run: Run, items: int, note: str) -> None: ...

    def start() -> None:
        with database.transaction() as connection:
            shop.start_in_transaction(connection, order, "order-1", 0)

    new.__name__ = "order"
    with pytest.raises(AssertionError, match="Place: the relay has claimed the start of order"):
        across_deploy(
            order, Workflows("shop").workflow(new), outbox=database.connect, start=start, fresh=database.fresh
        )


@pytest.mark.slow
def test_mistakes_in_the_test_are_explained(database) -> None:
    numbers = count()

    def start() -> None:
        with database.transaction() as connection:
            shop.start_in_transaction(connection, order, f"order-{next(numbers)}", 0)

    with pytest.raises(AssertionError, match="the same workflow id in each run"):
        database.everywhere(order, start=start)
    with (
        pytest.raises(AssertionError, match="order never started"),
        pytest.warns(match="pass it as `outbox`"),
    ):
        database.everywhere(order, start=start, outbox=None)
    with pytest.raises(TypeError, match="passes the arguments itself"):
        database.everywhere(order, 1, start=start)
    with pytest.raises(sqlite3.OperationalError, match="no such table"):
        database.everywhere(order, 0, fresh=database.path.unlink)
