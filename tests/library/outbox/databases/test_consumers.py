"""The whole flow, from a producer's outbox through a broker to a `Consumer`, on each database."""

import asyncio
import gc
import os
import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any

import psycopg
import pytest
from sqlalchemy.ext.asyncio import create_async_engine

from quorumlog import outbox
from quorumlog.outbox.brokers import rabbitmq_reader
from quorumlog.outbox.consumer import loop as consumer
from tests.library.outbox.account import Account
from tests.library.outbox.brokers import Broker, aio_pika, broker, declare, on_brokers, on_each_broker
from tests.library.outbox.kafka_broker import kafka, mock
from tests.support import ROOT
from tests.support.outbox_producer import Producer, connect_fast, until
from tests.support.servers import Mariadb, Mysql, Postgres
from tests.support.servers.kafka import MockKafka

__all__ = ["broker", "mock"]

pamqp = pytest.importorskip("pamqp")

pytestmark = pytest.mark.slow

on_each_server = pytest.mark.parametrize("database", [Postgres, Mariadb], indirect=True)


@pytest.fixture
def database(request: pytest.FixtureRequest, servers: Any) -> Iterator[Any]:
    """A server, or None for SQLite."""
    server = servers(request.param) if getattr(request, "param", None) else None
    drop = "DROP TABLE IF EXISTS quorumlog_outbox, paid"
    if server:
        server.execute(drop)
    yield server
    if server:
        server.execute(drop)


@pytest.fixture
async def account(database: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Account]:
    monkeypatch.setattr(consumer, "RETRY_S_MAX", 0.2)
    monkeypatch.setattr(rabbitmq_reader, "STANDBY_S", 0.1)
    connect = database.connect if database else partial(connect_fast, tmp_path / "account.db")
    async with Account(connect).serve() as serving:
        yield serving


async def send(producer: Producer, broker: Broker, numbers: range) -> None:
    """Send orders of eight keys."""
    for key in range(8):
        producer.add(broker.url, [[number, "pay"] for number in numbers if number % 8 == key], key=key)
    async with producer.relay(**broker.settings):
        await until(producer.is_done)


async def until_paid_in_order(account: Account, count: int) -> None:
    await until(lambda: len(account.paid()) >= count and account.is_done())
    by_key = partial(sorted, key=lambda number: number % 8)
    assert by_key(account.paid()) == by_key(range(count))


@on_each_broker
@pytest.mark.parametrize("database", [None, Postgres, Mariadb], indirect=True)
async def test_there_and_back(producer: Producer, account: Account, broker: Broker) -> None:
    orders = [[1, "pay", "x" * 1_040_000], [2, "refuse"], [3, "fail"], [4, "pay", "张三"]]
    producer.store([broker.url], key=lambda _: "other", payload="{not json")
    ids = producer.add(broker.url, orders, key="张三")
    async with producer.relay(**broker.settings), account.consumer(broker.url, **broker.settings):
        await until(lambda: account.paid() == [1, 4] and account.status().waiting == 1)
    assert "not JSON" in account.status().stuck[0].reason
    assert (account.payloads[0], account.payloads[-1]) == (orders[0], orders[-1])
    assert [each[:2] for each in account.reversals.values()] == [(ids[1], "refused"), (ids[2], "failed")]
    received = outbox.find(account.connect, key="张三", consumer="account")
    assert [each.state for each in received] == ["processed", "reversed", "reversed", "processed"]
    assert (received[1].key, received[1].reason) == ("张三", "余额不足")
    assert [each.state for each in outbox.find(producer.connect, key="张三")] == ["delivered"] * 4


@on_brokers("kafka", "classic", "quorum", "single")
async def test_two_consumers_of_which_the_first_leaves(
    producer: Producer, account: Account, broker: Broker, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The first holds a batch that it never stores, and the second must not overtake that."""
    first, second = (account.consumer(broker.url, **broker.settings) for _ in range(2))
    is_holding = asyncio.Event()

    async def hold(*_: object) -> None:
        is_holding.set()
        await asyncio.Event().wait()

    await send(producer, broker, range(40))  # before the group exists
    await first.__aenter__()
    await until_paid_in_order(account, 40)
    async with second:
        await send(producer, broker, range(40, 120))
        await until_paid_in_order(account, 120)
        monkeypatch.setattr(first, "_store", hold)
        await send(producer, broker, range(120, 160))
        if "rabbitmq" in broker.settings:  # in Kafka, it may have no partition that these keys use
            await until(is_holding.is_set)
        await send(producer, broker, range(160, 200))
        await first.__aexit__()
        await until_paid_in_order(account, 200)


@on_brokers("kafka")
async def test_offsets_follow_the_database_whatever_the_settings(
    producer: Producer, account: Account, broker: Broker, caplog: pytest.LogCaptureFixture
) -> None:
    risky = {"enable.auto.offset.store": True, "auto.offset.reset": "latest", "auto.commit.interval.ms": 10}
    settings = broker.settings["kafka"] | risky
    await send(producer, broker, range(16))
    account.execute("ALTER TABLE dtm_barrier RENAME TO elsewhere")
    async with account.consumer(broker.url, kafka=settings):
        await until(lambda: "cannot store" in caplog.text)
    account.execute("ALTER TABLE elsewhere RENAME TO dtm_barrier")
    async with account.consumer(broker.url, kafka=settings):
        await until_paid_in_order(account, 16)
    with closing(kafka.Consumer(broker.settings["kafka"])) as client:
        topic = broker.url.removeprefix("kafka://")
        offsets = client.committed([kafka.TopicPartition(topic, each) for each in range(4)], timeout=60)
    assert sum(max(each.offset, 0) for each in offsets) == 16
    await send(producer, broker, range(16, 24))
    async with account.consumer(broker.url, kafka=settings | {"group.id": "new"}):
        await until_paid_in_order(account, 24)


async def test_records_of_another_producer_in_a_topic_that_comes_later(
    account: Account, mock: MockKafka, caplog: pytest.LogCaptureFixture
) -> None:
    mock.fail_topic("orders", kafka.KafkaError.UNKNOWN_TOPIC_OR_PART)
    async with account.consumer("kafka://orders", kafka=mock.settings):
        await until(lambda: "Unknown topic" in caplog.text)
        mock.fail_topic("orders", 0)
        other = kafka.Producer({"bootstrap.servers": mock.address})
        for headers in (None, [("a", None), ("traceparent", b"\xff")]):
            other.produce("orders", b'[7, "pay"]', headers=headers)
        await asyncio.to_thread(other.flush)
        await until(lambda: account.paid() == [7, 7])


async def test_a_header_name_that_kafkas_client_cannot_decode(account: Account, mock: MockKafka) -> None:
    mock.produce("orders", b"ann", b'[1, "pay"]', header_name=b"\xff")
    mock.produce("orders", b"ann", b'[2, "pay"]', header_name=b"a")
    mock.produce("orders", b"bob", b'[3, "pay"]', header_name=b"a")
    async with account.consumer("kafka://orders", kafka=mock.settings):
        await until(lambda: account.paid() == [3] and account.status().waiting == 2)
    [stuck] = account.status().stuck
    assert (stuck.key, stuck.behind) == ("ann@account", 1) and "not UTF-8" in stuck.reason


@on_brokers("classic")
async def test_properties_that_rabbitmqs_client_cannot_decode(
    account: Account, broker: Broker, monkeypatch: pytest.MonkeyPatch
) -> None:
    marshal, seconds = pamqp.frame.marshal, 1_800_000_000

    def marshal_badly(*arguments: Any) -> bytes:
        frame = marshal(*arguments).replace(b"BAD!", b"\xff" * 4)
        return frame.replace(seconds.to_bytes(8), (seconds * 10**9).to_bytes(8))  # in nanoseconds

    monkeypatch.setattr(pamqp.frame, "marshal", marshal_badly)
    properties: list[dict[str, Any]] = [
        {"headers": {"BAD!": 1}},
        {"headers": {"message-key": "ann"}, "correlation_id": "BAD!"},
        {"timestamp": seconds},
        {"app_id": "BAD!"},
        {},
    ]
    async with await aio_pika.connect(broker.settings["rabbitmq"]) as connection:
        channel = await connection.channel()
        exchange = await channel.declare_exchange(name := broker.url.removeprefix("rabbitmq://"), "fanout")
        await (await channel.get_queue(name)).bind(exchange)
        for number, each in enumerate(properties):
            message = aio_pika.Message(b'[%d, "pay"]' % number, message_id=f"m{number}", **each)
            await exchange.publish(message, "" if each else "BAD!")
    async with account.consumer(broker.url, concurrency=2, **broker.settings):  # the first has no key
        await until(lambda: sorted(account.paid()) == [2, 3, 4])
    stuck = account.status().stuck
    assert [(each.key, "message_id" in each.reason) for each in stuck] == [
        ("", True),
        ("ann@account", True),
    ]


@on_each_broker
@on_each_server
@pytest.mark.filterwarnings("ignore:unclosed <socket")  # PyMySQL's, after it has failed to connect
async def test_an_outage_of_the_database(
    producer: Producer, account: Account, broker: Broker, database: Any, caplog: pytest.LogCaptureFixture
) -> None:
    async with account.consumer(broker.url, **broker.settings):
        await send(producer, broker, range(16))
        await until_paid_in_order(account, 16)
        database.kill()
        try:
            await send(producer, broker, range(16, 32))
            await until(lambda: "cannot store" in caplog.text)
        finally:
            database.start()
        await until_paid_in_order(account, 32)
    assert not account.reversals
    caplog.clear()
    gc.collect()  # while the warning is still ignored


@on_brokers("classic")
async def test_rabbitmq_crashes_and_loses_the_queue(
    producer: Producer, account: Account, broker: Broker, caplog: pytest.LogCaptureFixture
) -> None:
    server, name = broker.server, broker.url.removeprefix("rabbitmq://")
    async with account.consumer(broker.url, **broker.settings) as running:
        await send(producer, broker, range(8))
        await until_paid_in_order(account, 8)
        server.kill()
        await until(lambda: running.problem().startswith("the broker cannot be read"))
        server.start()
        await until(lambda: not running.problem())
        await send(producer, broker, range(8, 16))
        await until_paid_in_order(account, 16)
        async with await aio_pika.connect(server.url) as connection, connection.channel() as channel:
            await channel.queue_delete(name)
        await until(lambda: "no queue" in caplog.text)
        await declare(server, name)
        await send(producer, broker, range(16, 24))
        await until_paid_in_order(account, 24)
    assert "guest:guest" not in caplog.text


@pytest.mark.parametrize(("broker", "database"), [("kafka", Postgres)], indirect=True)
async def test_an_asynchronous_driver(
    producer: Producer, account: Account, broker: Broker, database: Any
) -> None:
    engine = create_async_engine(database.url.replace("postgresql:", "postgresql+asyncpg:"))
    await send(producer, broker, range(8))
    async with outbox.Consumer(engine, broker.url, f"{account.url}/pay", name="account", **broker.settings):
        await until_paid_in_order(account, 8)
    assert [each.state for each in await outbox.find(engine, key=3, consumer="account")] == ["processed"]
    await engine.dispose()


@on_brokers("kafka")
async def test_a_consumer_as_a_process(
    producer: Producer, account: Account, broker: Broker, tmp_path: Path
) -> None:
    (tmp_path / "service.py").write_text("import sqlite3\nconnect = lambda: sqlite3.connect('account.db')\n")
    command = [sys.executable, "-m", "quorumlog", "outbox", "consume", "service:connect", broker.url]
    command += [f"{account.url}/pay", "--name", "account", "--failures-max", "1"]
    command += ["--reverse", f"{account.url}/cancel", "--check-back", f"{account.url}/was_paid"]
    variables = {"PYTHONPATH": str(ROOT), "QUORUMLOG_KAFKA": broker.settings["kafka"]["bootstrap.servers"]}
    failing, _ = producer.add(broker.url, [[1, "fail"], [2, "pay"]], key="k")
    process = await asyncio.create_subprocess_exec(
        *command, cwd=tmp_path, env=os.environ | variables, stderr=asyncio.subprocess.PIPE
    )
    try:
        async with producer.relay(**broker.settings):
            await until(account.paid)
    finally:
        process.terminate()
    _, log = await process.communicate()
    assert (process.returncode, account.paid(), list(account.reversals)) == (0, [2], [1])
    assert f"message {failing}@account was reversed: failed: " in log.decode()


@pytest.mark.parametrize("database", [Postgres, Mariadb, Mysql], indirect=True)
@pytest.mark.parametrize(
    "query", [{"message_id": "m"}, {"key": "big"}, {"key": "big", "after": 15_000}, {"key": "z"}]
)
def test_a_query_reads_few_rows_of_a_large_table(database: Any, query: dict[str, Any]) -> None:
    table, is_postgres = Producer(database.connect), isinstance(database, Postgres)
    table.store(["kafka://a"] * 10_000, state="sent", is_open=0)
    table.store(["kafka://a"] * 10_000, key=lambda _: "big", state="sent", is_open=0)
    table.execute("ANALYZE quorumlog_outbox" if is_postgres else "ANALYZE TABLE quorumlog_outbox")
    counters = "SHOW SESSION STATUS LIKE 'Handler_read%'"
    if is_postgres:
        counters = "SELECT relname, pg_stat_get_tuples_returned(oid) FROM pg_class WHERE relname ~ '_outbox'"
    with closing(database.connect()) as connection, closing(connection.cursor()) as cursor:

        def rows_read() -> int:
            if is_postgres:
                cursor.execute("SELECT pg_stat_force_next_flush()")
                connection.commit()
            cursor.execute(counters)
            count = sum(int(value) for _, value in cursor.fetchall())
            connection.commit()
            return count

        before = rows_read()
        assert len(outbox.find(connection, limit=10, **query)) == 10 * (query.get("key") == "big")
        assert len(query) - 1 <= rows_read() - before < 200


@pytest.mark.parametrize("kind", [Postgres, Mariadb])
def test_a_reason_that_the_encoding_lacks_is_recorded(servers: Any, kind: Any) -> None:
    server = servers(kind)
    server.execute("DROP TABLE IF EXISTS quorumlog_outbox")

    def in_latin1() -> Any:
        if kind is Postgres:
            return psycopg.connect(server.url, client_encoding="latin1")
        connection = server.connect()
        connection.set_character_set("latin1")
        return connection

    table = Producer(in_latin1)
    [message_id] = table.add("kafka://orders", [1])
    with closing(table.connect()) as connection:
        outbox.Reversal(message_id, "refused", "余").record(connection)
        connection.commit()
    assert outbox.find(table.connect, message_id)[0][5:9] == ("reversed", 1, "refused", "余")
