"""What the readers of a `Consumer` get from a real Kafka and a real RabbitMQ, and what they warn of."""

import asyncio
from collections.abc import Iterable
from typing import Any
from unittest.mock import Mock
from uuid import uuid4

import pytest

from quorumlog.outbox.brokers import kafka_reader, rabbitmq_reader
from quorumlog.outbox.brokers.interface import Record
from quorumlog.outbox.brokers.kafka_reader import KafkaReader
from quorumlog.outbox.brokers.rabbitmq_reader import RabbitMqReader
from tests.library.outbox.brokers import Broker, aio_pika, broker, declare, on_brokers
from tests.library.outbox.kafka_broker import kafka
from tests.library.outbox.network import Proxy
from tests.support.outbox_producer import until
from tests.support.relay import Splice
from tests.support.servers.kafka import Kafka

__all__ = ["broker"]

aiormq = pytest.importorskip("aiormq")

pytestmark = pytest.mark.slow


class Topic:
    """A topic with one partition, and a group of the same name."""

    def __init__(self, server: Kafka, name: str) -> None:
        self.server, self.name = server, name
        server.create_topic(name, partitions=1)

    def producer(self, settings: dict[str, Any] | None = None) -> Any:
        return kafka.Producer({"bootstrap.servers": self.server.address, "log_level": 0, **(settings or {})})

    def write(self, numbers: Iterable[int], producer: Any = None, **fields: Any) -> None:
        producer = self.producer() if producer is None else producer
        for number in numbers:
            producer.produce(self.name, b"%d" % number, **fields)
        assert not producer.flush(60)

    def reader(self, settings: dict[str, Any] | None = None, id_header: str = "") -> KafkaReader:
        settings = {"bootstrap.servers": self.server.address, "log_level": 0, **(settings or {})}
        return KafkaReader(settings, f"kafka://{self.name}", self.name, id_header)


@pytest.fixture
def topic(servers: Any) -> Topic:
    return Topic(servers(Kafka), f"orders-{uuid4()}")


async def take(reader: Any, count: int) -> list[Record]:
    records: list[Record] = []
    async with asyncio.timeout(60):
        while len(records) < count:
            records += await reader.read()
            await reader.acknowledge()
    return records


async def numbers_up_to(last: int, reader: Any) -> list[int]:
    numbers: list[int] = []
    while last not in numbers:
        numbers += [int(record.body) for record in await take(reader, 1)]
    return numbers


@pytest.mark.parametrize("protocol", ["classic", "consumer"])
async def test_a_recreated_topic_is_read_from_its_start(
    topic: Topic, protocol: str, caplog: pytest.LogCaptureFixture
) -> None:
    reader = topic.reader({"group.protocol": protocol})
    topic.write(range(3))
    async with reader.subscribe():
        assert await numbers_up_to(2, reader) == [0, 1, 2]
        assert not caplog.text
        topic.server.delete_topic(topic.name)
        topic.server.create_topic(topic.name, partitions=1)
        topic.write(range(10, 16))
        assert await numbers_up_to(15, reader) == list(range(10, 16))
    assert "was deleted and recreated" in caplog.text
    topic.write([16])
    async with reader.subscribe():
        assert await numbers_up_to(16, reader) == [16]


async def test_a_rebalance_does_not_commit_the_offsets_of_a_deleted_topic(topic: Topic) -> None:
    reader = topic.reader({"group.protocol": "consumer"})
    topic.write(range(5))
    async with reader.subscribe():
        await numbers_up_to(4, reader)
        reader._rewind()  # and the group takes the partition away before the next record is stored
    topic.write([5])
    async with reader.subscribe():
        assert await numbers_up_to(5, reader) == list(range(6))


async def test_records_that_retention_has_deleted(topic: Topic, caplog: pytest.LogCaptureFixture) -> None:
    reader = topic.reader()
    topic.write(range(3))
    async with reader.subscribe():
        await numbers_up_to(2, reader)
    topic.write(range(3, 9))
    [deleted] = topic.server.admin.delete_records([kafka.TopicPartition(topic.name, 0, 6)]).values()
    deleted.result()
    assert not caplog.text
    async with reader.subscribe():
        assert await numbers_up_to(8, reader) == [6, 7, 8]
    assert "retention.ms" in caplog.text and f"{topic.name} [0]" in caplog.text


async def test_only_committed_transactions_arrive(topic: Topic) -> None:
    producer, reader = topic.producer({"transactional.id": topic.name}), topic.reader()
    producer.init_transactions(60)
    for number, end in enumerate([producer.abort_transaction, producer.commit_transaction]):
        producer.begin_transaction()
        topic.write([number], producer)
        end(60)
    producer.begin_transaction()
    topic.write([2], producer)
    topic.write([3])
    async with reader.subscribe():
        assert await numbers_up_to(1, reader) == [1]
        producer.abort_transaction(60)
        assert await numbers_up_to(3, reader) == [3]


async def test_each_compression(topic: Topic) -> None:
    reader = topic.reader()
    for number, codec in enumerate(["gzip", "snappy", "lz4", "zstd"]):
        topic.write([number], topic.producer({"compression.type": codec}), key=b"compressible" * 100)
    async with reader.subscribe():
        assert await numbers_up_to(3, reader) == [0, 1, 2, 3]


async def test_kafkas_headers(topic: Topic, caplog: pytest.LogCaptureFixture) -> None:
    reader = topic.reader(id_header="id")
    topic.write([1], headers={"id": "a", "message-id": "b", "binary": b"\xff", "empty": b"", "null": None})
    topic.write([2, 3])
    async with reader.subscribe():
        first, second, _ = await take(reader, 3)
    assert first.id == b"a" and second.id.startswith(f"{topic.name}:0:1:".encode())
    assert first.headers == {"message-id": "b", "binary": "\udcff", "empty": "", "null": ""}
    assert caplog.text.count("has no header 'id'") == 1


@pytest.mark.parametrize(
    ("own", "timeout_ms"),
    [
        ({}, 10_000),
        ({"session.timeout.ms": 30_000}, 30_000),
        ({"heartbeat.interval.ms": 15_000}, None),
        ({"group.instance.id": "a"}, None),
    ],
)
async def test_the_session_is_short_unless_the_service_relies_on_a_long_one(
    topic: Topic, monkeypatch: pytest.MonkeyPatch, own: dict[str, Any], timeout_ms: int | None
) -> None:
    monkeypatch.setattr(kafka, "Consumer", client := Mock(wraps=kafka.Consumer))
    async with topic.reader(own).subscribe():
        assert client.call_args.args[0].get("session.timeout.ms") == timeout_ms


async def test_a_broker_that_refuses_the_short_session(topic: Topic, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(kafka_reader, "_SHORT_SESSION", {"session.timeout.ms": 1_000})
    reader = topic.reader()
    topic.write([1])
    with pytest.raises(ConnectionError, match="session timeout"):
        async with reader.subscribe():
            await take(reader, 1)
    async with reader.subscribe():
        assert await numbers_up_to(1, reader) == [1]


async def publish(broker: Broker, *messages: Any) -> None:
    async with await aio_pika.connect(broker.settings["rabbitmq"]) as connection:
        channel = await connection.channel()
        for message in messages:
            await channel.default_exchange.publish(message, broker.url.removeprefix("rabbitmq://"))


@on_brokers("classic")
async def test_rabbitmqs_headers(broker: Broker) -> None:
    reader = RabbitMqReader(broker.settings["rabbitmq"], broker.url, 60, "id")
    named = aio_pika.Message(b"1", headers={"id": 7, "message-key": "ann", "type": "sold"})
    await publish(broker, named, aio_pika.Message(b"2", message_id="b"))
    async with reader.subscribe():
        first, second = map(reader.identify, await take(reader, 2))
    assert first == Record(b"7", b"ann", b"1", {"type": "sold"})
    assert "no readable header 'id'" in second.problem


@on_brokers("classic", "quorum")
async def test_large_messages_arrive_whole_although_few_fit_into_memory(broker: Broker) -> None:
    reader = RabbitMqReader(broker.settings["rabbitmq"], broker.url, 60)
    bodies = [bytes([number]) * 900_000 for number in range(30)]
    await publish(broker, *map(aio_pika.Message, bodies))
    async with reader.subscribe():
        await until(lambda: reader._prefetched._queue.qsize() == 30)
        assert [record.body for record in await take(reader, 30)] == bodies


@on_brokers("stream")
async def test_a_stream_is_refused_until_a_queue_replaces_it(broker: Broker) -> None:
    reader, name = RabbitMqReader(broker.settings["rabbitmq"], broker.url, 60), broker.url.split("//")[1]
    with pytest.raises(ValueError, match=f"{name} is a stream"):
        async with reader.subscribe():
            pass
    assert reader.problem
    async with await aio_pika.connect(broker.server.url) as connection:
        await (await connection.channel()).queue_delete(name)
    await declare(broker.server, name, "quorum")
    await publish(broker, aio_pika.Message(b"1", headers={"x-stream-offset": 7}))  # as a shovel leaves it
    async with reader.subscribe():
        assert await numbers_up_to(1, reader) == [1] and not reader.problem


@pytest.fixture
def checks(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The queues that idle readers have asked about. They ask every 10 ms."""
    asked, run = [], rabbitmq_reader._SubscriptionCheck.run

    async def counted(self: Any, queue: str) -> None:
        await run(self, queue)
        asked.append(queue)

    monkeypatch.setattr(rabbitmq_reader._SubscriptionCheck, "run", counted)
    monkeypatch.setattr(rabbitmq_reader, "_CHECK_S", 0.01)
    return asked


@on_brokers("classic", "quorum")
@pytest.mark.usefixtures("checks")
@pytest.mark.parametrize(("is_replaced", "error"), [(False, "no queue"), (True, "subscription is gone")])
async def test_a_queue_is_deleted_and_the_broker_does_not_say_so(
    broker: Broker, is_replaced: bool, error: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    properties, name = aiormq.Connection._client_properties, broker.url.removeprefix("rabbitmq://")
    monkeypatch.setattr(  # without the capability `consumer_cancel_notify`
        aiormq.Connection, "_client_properties", lambda self, **_: properties(self, capabilities={})
    )
    reader = RabbitMqReader(broker.settings["rabbitmq"], broker.url, 60)
    with pytest.raises(Exception, match=error):
        async with reader.subscribe():
            async with await aio_pika.connect(broker.server.url) as connection:
                await (await connection.channel()).queue_delete(name)
            if is_replaced:
                await declare(broker.server, name)
            await take(reader, 1)


async def take_after_idling(broker: Broker, checks: list[str]) -> None:
    reader = RabbitMqReader(broker.settings["rabbitmq"], broker.url, 60)
    async with reader.subscribe():
        taking = asyncio.create_task(take(reader, 1))
        await until(lambda: taking.done() or len(checks) > 2 * rabbitmq_reader._MISSES_MAX)
        await publish(broker, aio_pika.Message(b"1"))
        assert [record.body for record in await taking] == [b"1"]


@on_brokers("classic", "quorum", "single")
async def test_an_idle_reader_keeps_its_subscription(broker: Broker, checks: list[str]) -> None:
    await take_after_idling(broker, checks)


@on_brokers("classic")
async def test_a_reader_that_may_not_ask_about_its_queue(
    broker: Broker, checks: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    declare_queue = aiormq.Channel.queue_declare

    async def refused(self: Any, queue: str, *, passive: bool = False, **options: Any) -> Any:
        """The releases here allow every passive declaration. They refuse a reserved name in the same way."""
        return await declare_queue(self, "amq.reserved" if passive else queue, durable=passive, **options)

    monkeypatch.setattr(aiormq.Channel, "queue_declare", refused)
    await take_after_idling(broker, checks)


class SlowLink(Proxy):
    """Carries 1 MB a second from the broker."""

    async def hold(self, splice: Splice, data: bytes, *, is_outward: bool) -> None:
        if not is_outward:
            await asyncio.sleep(len(data) / 1e6)
        await super().hold(splice, data, is_outward=is_outward)


def reader_behind(link: Proxy, broker: Broker) -> RabbitMqReader:
    """Return a reader that takes its connection for dead after 6 s of silence."""
    return RabbitMqReader(f"amqp://guest:guest@127.0.0.1:{link.port}/?heartbeat=1", broker.url, 60)


@on_brokers("quorum")
@pytest.mark.usefixtures("checks")
async def test_a_backlog_on_a_slow_link_is_read_as_it_arrives(broker: Broker) -> None:
    await publish(broker, *(aio_pika.Message(b"%-200000d" % number) for number in range(40)))
    async with SlowLink(broker.server.port) as link:
        reader = reader_behind(link, broker)
        async with reader.subscribe():
            reader._timeout_s = 0
            assert 39 not in await numbers_up_to(1, reader)
            await numbers_up_to(39, reader)


@on_brokers("classic")
async def test_a_dead_connection_ends_the_subscription(broker: Broker) -> None:
    async with Proxy(broker.server.port) as link:
        reader = reader_behind(link, broker)
        with pytest.raises(ConnectionError):
            async with reader.subscribe():
                link.black_hole()
                await take(reader, 1)
