"""Starts of workflows, and messages to them, through the outbox and with the real coordinator."""

import json
import sqlite3
from collections.abc import AsyncIterator
from contextlib import closing
from dataclasses import dataclass, replace
from datetime import date
from pathlib import Path

import pytest
from sqlalchemy.ext.asyncio import create_async_engine

from coordinator.api.access import read_tokens
from quorumlog import Rejected, Run, SyncWorkflowClient, WorkflowClient, WorkflowNotFound, Workflows, outbox
from tests.support.coordinator.acks import DEGRADED, UNMET
from tests.support.coordinator.serving import SETTINGS, ApiServer
from tests.support.coordinator.world import World
from tests.support.outbox_producer import Producer, until
from tests.support.ports import free_port

SHOP = SyncWorkflowClient("shop", "http://127.0.0.1:1")
"""Its address is never used."""


@dataclass
class Cart:
    day: date


async def order(run: Run, cart: Cart, *, notes: int = 0) -> list[str]:
    return [cart.day.isoformat(), *[await run.receive("note") for _ in range(notes)]]


CART = Cart(date(2030, 1, 2))


@pytest.fixture
def database(producer: Producer):
    with closing(producer.connect()) as connection:
        yield connection


@pytest.fixture
async def shop(url: str) -> AsyncIterator[WorkflowClient]:
    async with WorkflowClient("shop", url) as client:
        yield client


def worker(url: str) -> Workflows:
    flows = Workflows("shop", url)
    flows.workflow(order)
    return flows


async def deliver(producer: Producer, url: str, **options) -> None:
    async with producer.relay(coordinator=url, **options):
        await until(producer.is_done)


async def reason_of_failure(producer: Producer, url: str, **options) -> str:
    async with producer.relay(coordinator=url, **options):
        await until(lambda: producer.status().stuck)
    return producer.status().stuck[0].reason


async def test_a_fingerprint_decides_whether_a_start_is_a_retry(producer, database, url) -> None:
    for notes, fingerprint in (0, "a"), (1, "a"), (0, "b"):
        SHOP.start_in_transaction(database, order, "1", CART, notes=notes, fingerprint=fingerprint)
    database.commit()
    assert "another fingerprint" in await reason_of_failure(producer, url)


async def test_only_what_is_committed_is_delivered_and_in_order(producer, database, url, shop) -> None:
    SHOP.start_in_transaction(database, order, "rolled-back", CART)
    database.rollback()
    SHOP.start_in_transaction(database, order, "typed", CART, notes=12)
    SHOP.start_in_transaction(database, "order", "named", {"day": "2030-01-03"})
    for note in "abcdefghijkk":
        SHOP.send_message_in_transaction(database, "typed", "note", note)
    database.commit()
    assert producer.select("SELECT COUNT(*) FROM quorumlog_outbox WHERE message_key = 'typed'") == [(13,)]
    await deliver(producer, url)
    async with worker(url):
        assert await shop.result("typed") == ["2030-01-02", *"abcdefghijkk"]
        assert await shop.result("named") == ["2030-01-03"]
    with pytest.raises(WorkflowNotFound):
        await shop.result("rolled-back")


async def test_an_asynchronous_connection(producer, tmp_path: Path, url, shop) -> None:
    engine = create_async_engine(f"sqlite+aiosqlite:///{tmp_path / 'producer.db'}")
    async with engine.begin() as connection:
        ids = [
            await shop.start_in_transaction(connection, order, "o", CART, notes=1),
            await shop.send_message_in_transaction(connection, "o", "note", "a"),
        ]
    await engine.dispose()
    assert [(each,) for each in ids] == producer.select("SELECT id FROM quorumlog_outbox ORDER BY number")
    await deliver(producer, url)
    async with worker(url):
        assert await shop.result("o") == ["2030-01-02", "a"]


async def test_a_relay_that_crashed_before_it_recorded_its_deliveries(producer, database, url, shop) -> None:
    async def deliver_again() -> None:
        producer.execute("UPDATE quorumlog_outbox SET state = 'waiting', is_open = 1, due_unix_ms = 0")
        await deliver(producer, url)

    SHOP.start_in_transaction(database, order, "o", CART, notes=2)
    SHOP.send_message_in_transaction(database, "o", "note", "a")
    database.commit()
    await deliver(producer, url)
    await deliver_again()
    await shop.send_message("o", "note", "b")
    async with worker(url):
        assert await shop.result("o") == ["2030-01-02", "a", "b"]
    await deliver_again()


async def test_a_caller_may_overtake_the_relay(producer, database, url, shop) -> None:
    SHOP.start_in_transaction(database, order, "o", cart=CART)
    database.commit()
    for ask in (shop.result, shop.progress, shop.cancel, lambda gid: shop.send_message(gid, "note")):
        with pytest.raises(WorkflowNotFound):
            await ask("o")
    async with worker(url):
        assert await shop.run(order, "o", cart=CART) == ["2030-01-02"]
    await deliver(producer, url)


async def test_a_rejected_start_stays_and_holds_back_its_messages(producer, database, url, shop) -> None:
    await shop.start(order, "o", CART, notes=1)
    SHOP.start_in_transaction(database, order, "o", CART, notes=2)
    SHOP.send_message_in_transaction(database, "o", "note", "a")
    database.commit()
    assert "HTTP 409: there is another transaction with the id o" in await reason_of_failure(producer, url)
    assert producer.states() == ["waiting", "waiting"]


async def test_a_message_to_a_workflow_that_has_ended_stays(producer, database, url, shop) -> None:
    await shop.start(order, "o", CART)
    await shop.cancel("o")
    message = SHOP.send_message_in_transaction(database, "o", "note")
    database.commit()
    assert "it has ended" in await reason_of_failure(producer, url)
    assert outbox.drop(producer.connect, message)


async def test_a_start_stays_until_the_ack_policy_is_met_or_degraded(producer, database) -> None:
    SHOP.start_in_transaction(database, order, "o", CART)
    database.commit()
    async with World() as world, ApiServer(world.living.coordinator, SETTINGS) as api:
        world.ack = UNMET
        assert "the ack policy is unmet" in await reason_of_failure(producer, str(api.make_url("")))
        world.ack = DEGRADED
        await deliver(producer, str(api.make_url("")))


async def test_the_relay_has_its_own_token_and_nodes(producer, database, tmp_path: Path) -> None:
    token, path = "t" * 32, tmp_path / "tokens"
    path.write_text(f"{token} submit\n")
    path.chmod(0o600)
    SyncWorkflowClient("shop", token=token).start_in_transaction(database, order, "o", CART)
    database.commit()
    assert token not in str(producer.select("SELECT * FROM quorumlog_outbox"))
    settings = replace(SETTINGS, tokens=read_tokens(path))
    async with World() as world, ApiServer(world.living.coordinator, settings) as api:
        nodes = f"http://127.0.0.1:{free_port()},{api.make_url('')}"
        assert "HTTP 401" in await reason_of_failure(producer, nodes)
        await deliver(producer, nodes, token=token)


async def test_a_row_reaches_no_other_route(producer, url) -> None:
    producer.store(["workflow://cancel"], payload=json.dumps({"gid": "o"}))
    assert "unsupported request type" in await reason_of_failure(producer, url)
    with pytest.raises(ValueError, match="must be a URL"):
        producer.add("workflow://start", [{}])


@pytest.mark.parametrize(
    ("service", "arguments", "error"),
    [
        ("shop", (order, "two words", CART), Rejected),
        ("shop", (order, "..", CART), Rejected),
        ("shop", (order, "o"), TypeError),
        ("shop", ("", "o"), ValueError),
        ("shop", ("f" * 65, "o"), ValueError),
        ("shop", ("order", "o", object()), ValueError),
        ("shop", ("order", "o", "x" * 400_000), ValueError),
        ("s" * 65, ("order", "o"), ValueError),
    ],
)
def test_a_start_that_could_never_be_delivered_is_refused(database, service, arguments, error) -> None:
    with pytest.raises(error):
        SyncWorkflowClient(service).start_in_transaction(database, *arguments)
    assert not database.in_transaction


def test_a_message_that_could_never_be_delivered_is_refused(database) -> None:
    for name, value in (("", 1), ("note", "x" * 400_000)):
        with pytest.raises(ValueError, match="a message"):
            SHOP.send_message_in_transaction(database, "o", name, value)
    with pytest.raises(Rejected):
        SHOP.send_message_in_transaction(database, "", "note")


def test_autocommit_is_refused(producer, tmp_path: Path) -> None:
    with (
        closing(sqlite3.connect(tmp_path / "producer.db", isolation_level=None)) as connection,
        pytest.raises(ValueError, match="autocommit"),
    ):
        SHOP.start_in_transaction(connection, order, "o", CART)


@pytest.mark.slow
@pytest.mark.parametrize("text", ["x" * 399_980, '"' * 199_990, "é" * 66_660], ids=lambda text: text[0])
async def test_the_largest_requests_are_delivered(producer, database, url, text: str) -> None:
    SHOP.start_in_transaction(database, "order", "o", text)
    SHOP.send_message_in_transaction(database, "o", "note", text)
    database.commit()
    async with producer.relay(coordinator=url):
        await until(lambda: producer.is_done() or producer.status().stuck)
    assert not producer.status().stuck
