"""Messages to Kafka. The broker is the one inside librdkafka, which speaks the protocol and keeps nothing."""

import asyncio
import json
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from quorumlog import outbox
from quorumlog.outbox.brokers.kafka import Kafka
from quorumlog.outbox.brokers.kafka_reader import KafkaReader
from quorumlog.outbox.results import ResultKind
from quorumlog.outbox.table import Message
from tests.library.outbox.consumer import Consumer
from tests.library.outbox.kafka_broker import QUIET, broker, kafka, mock, read
from tests.support.outbox_producer import Producer, largest_payload, until
from tests.support.ports import free_port
from tests.support.servers.kafka import INIT_PRODUCER_ID, PRODUCE, MockKafka

__all__ = ["broker", "mock"]

RECORD: Any = SimpleNamespace(id="1", url="kafka://orders", message_key="k", payload="1", trace=None)


@pytest.mark.slow
async def test_the_effects_of_a_topic(producer: Producer, tmp_path: Path, broker: str) -> None:
    """The consumer keeps what it reads in an outbox of its own, from which its relay delivers it to its own
    service. A record that is there twice has one effect."""
    producer.add("kafka://orders", [1, 2, 3], key="k")
    async with producer.relay(kafka=broker):
        await until(producer.is_done)
    with closing(producer.connect()) as connection, connection:  # as if the relay had died after the first
        connection.execute(
            "UPDATE quorumlog_outbox SET state = 'waiting', is_open = 1, due_unix_ms = 0 WHERE number = 1"
        )
    async with producer.relay(kafka=broker):
        await until(producer.is_done)
    records = await asyncio.to_thread(read, broker, 4)
    assert [(record.key(), record.value()) for record in records] == [
        (b"k", value) for value in (b"1", b"2", b"3", b"1")
    ]
    consumer = Consumer(tmp_path / "consumer.db")
    inbox = Producer(consumer.connect)
    async with consumer.serve() as url, inbox.relay():
        for record in records:
            payload = int(record.value())
            outbox.process_once(
                inbox.connect,
                dict(record.headers())["message-id"],
                lambda cursor, payload=payload: outbox.add(cursor, f"{url}/do", payload, key="k"),
                consumer="stock",
            )
        await until(inbox.is_done)
    assert consumer.effects() == [1, 2, 3]


@pytest.mark.slow
@pytest.mark.parametrize("error", [None, "MSG_SIZE_TOO_LARGE"])
async def test_many_messages_of_a_key_share_a_request_and_stay_in_order(
    producer: Producer, mock: MockKafka, monkeypatch: pytest.MonkeyPatch, error: str | None
) -> None:
    monkeypatch.setattr("quorumlog.outbox.brokers.kafka._UNBATCHED_S", 0.0)
    deliver = AsyncMock(wraps=Kafka.deliver_in_order)
    monkeypatch.setattr(Kafka, "deliver_in_order", lambda *arguments: deliver(*arguments))
    producer.add("kafka://orders", range(300), key="k")
    if error:
        mock.fail(PRODUCE, getattr(kafka.KafkaError, error))
    async with producer.relay(kafka={"bootstrap.servers": mock.address, "batch.num.messages": 50} | QUIET):
        await until(producer.is_done)
    records = await asyncio.to_thread(read, mock.address, 300)
    assert [int(record.value()) for record in records] == list(range(300))
    assert sum(bool(call.args[1].successors) for call in deliver.call_args_list) == 2 + bool(error)


@pytest.mark.slow
async def test_a_key_stays_in_order_when_the_retries_run_out(producer: Producer, mock: MockKafka) -> None:
    producer.add("kafka://orders", range(100), key="k")
    mock.fail(PRODUCE, kafka.KafkaError.NOT_ENOUGH_REPLICAS, times=2)
    settings = {"bootstrap.servers": mock.address, "batch.num.messages": 10, "retries": 1}
    async with producer.relay(kafka=settings | QUIET):
        await until(producer.is_done)
    records = await asyncio.to_thread(read, mock.address, 100)
    assert [int(record.value()) for record in records] == list(range(100))


@pytest.mark.slow
async def test_a_timeout_fails_only_the_messages_that_have_not_arrived(mock: MockKafka) -> None:
    first, second = (
        Message(i, f"m{i}", "k", "kafka://orders", "1", "", "", 1, "waiting", 0, 0, "") for i in (1, 2)
    )
    transport = Kafka({"bootstrap.servers": mock.address, "batch.num.messages": 1} | QUIET, timeout_s=3)
    mock.fail(PRODUCE, kafka.KafkaError.NO_ERROR)
    mock.fail(PRODUCE, kafka.KafkaError.NOT_ENOUGH_REPLICAS, times=1_000)
    results = await transport.deliver_in_order(first._replace(successors=(second,)))
    assert [each.kind for each in results] == [ResultKind.SUCCEEDED, ResultKind.FAILED]


@pytest.mark.slow
async def test_a_broker_that_is_gone(producer: Producer, monkeypatch: pytest.MonkeyPatch) -> None:
    producer.add("kafka://orders", [1])
    async with producer.relay(timeout_s=0.1, kafka={"bootstrap.servers": f"127.0.0.1:{free_port()}"} | QUIET):
        await until(lambda: "Connection refused" in str(producer.status().stuck))
    assert "kafka://orders: Local: Message timed out. Last error: " in producer.status().stuck[0].reason
    monkeypatch.delenv("QUORUMLOG_KAFKA", raising=False)
    async with producer.relay():
        await until(lambda: "set QUORUMLOG_KAFKA to HOST:PORT" in producer.status().stuck[0].reason)


async def test_records_that_wait_share_one_poll_that_slows_down(monkeypatch: pytest.MonkeyPatch) -> None:
    loop, reports, polled = asyncio.get_running_loop(), [], []

    class Silent:
        """A producer that reports nothing before its twentieth poll."""

        def produce(self, topic: str, *, on_delivery: Any, **record: Any) -> None:
            reports.append(on_delivery)

        def poll(self, timeout_s: float) -> None:
            polled.append(loop.time())
            while len(polled) >= 20 and reports:
                reports.pop()(None, None)

    monkeypatch.setattr(kafka, "Producer", lambda *_, **__: Silent())
    transport = Kafka("unused", timeout_s=10)
    results = await asyncio.gather(*(transport.deliver(RECORD) for _ in range(50)))
    assert {result.kind for result in results} == {ResultKind.SUCCEEDED}
    assert len(polled) == 20
    assert polled[-1] - polled[-2] > 0.09


async def test_an_error_of_a_poll_fails_the_attempts(monkeypatch: pytest.MonkeyPatch) -> None:
    error = kafka.KafkaException(kafka.KafkaError(kafka.KafkaError._FATAL, "fenced"))
    monkeypatch.setattr(kafka, "Producer", Mock(return_value=Mock(poll=Mock(side_effect=error))))
    transport = Kafka("unused", timeout_s=10)
    results = await asyncio.gather(transport.deliver(RECORD), transport.deliver(RECORD))
    assert [result.reason for result in results] == ["kafka://orders: fenced"] * 2


@pytest.mark.slow
@pytest.mark.parametrize("key", ["", "k", "é" * 128], ids=["no key", "short key", "long key"])
async def test_the_largest_message_fills_a_batch_of_the_default_size(
    producer: Producer, broker: str, key: str
) -> None:
    """The mock broker has no limit, so this compares the size that librdkafka reports with Kafka's."""
    sizes = set()

    def note(text: str) -> None:
        sizes.update(topic["batchsize"]["max"] for topic in json.loads(text)["topics"].values())

    producer.add("kafka://orders", [largest_payload("kafka://orders", "x", key=key)], key=key)
    settings = {"bootstrap.servers": broker, "statistics.interval.ms": 10, "stats_cb": note}
    async with producer.relay(kafka=settings):
        await until(producer.is_done)
        while max(sizes, default=0) < 1000:  # statistics arrive only while the relay has a delivery
            producer.add("kafka://other", [1])
            await until(producer.is_done)
    assert max(sizes) == 1_048_588


@pytest.mark.slow
@pytest.mark.parametrize(
    "error", ["OUT_OF_ORDER_SEQUENCE_NUMBER", "CLUSTER_AUTHORIZATION_FAILED", "INVALID_PRODUCER_EPOCH"]
)
async def test_the_relay_recovers_from_a_fatal_error(producer: Producer, mock: MockKafka, error: str) -> None:
    async with producer.relay(kafka={"bootstrap.servers": mock.address} | QUIET):
        producer.add("kafka://orders", [0])
        await until(producer.is_done)
        mock.fail(PRODUCE, getattr(kafka.KafkaError, error))
        producer.add("kafka://orders", range(1, 6))
        await until(producer.is_done)
    assert set(producer.states()) == {"sent"}


async def test_a_broker_that_gives_no_producer_id(mock: MockKafka) -> None:
    mock.fail(INIT_PRODUCER_ID, kafka.KafkaError.CLUSTER_AUTHORIZATION_FAILED, times=100)
    transport = Kafka(
        {"bootstrap.servers": mock.address, "enable.idempotence": "false"} | QUIET, timeout_s=60
    )
    assert (await transport.deliver(RECORD)).kind is ResultKind.SUCCEEDED


@pytest.mark.parametrize(
    "risky",
    [
        {"auto.offset.reset": "latest"},
        {"topic.auto.offset.reset": "latest"},
        {"default.topic.config": {"auto.offset.reset": "latest"}},
    ],
)
async def test_no_setting_makes_a_new_group_skip_records(mock: MockKafka, risky: dict[str, Any]) -> None:
    mock.produce("orders", b"key", b"1", b"header")
    reader = KafkaReader(mock.settings | risky, "kafka://orders", "account")
    async with reader.subscribe(), asyncio.timeout(30):
        assert [record.body for record in await reader.read()] == [b"1"]


@pytest.mark.parametrize("name", ["acks", "request.required.acks"])
def test_no_setting_weakens_the_acknowledgement(name: str) -> None:
    settings = Kafka({"acks": 1, "enable.idempotence": False, name: 0}, timeout_s=10)._settings
    assert [value for each, value in settings.items() if each.endswith("acks")][-1] == "all"
    assert Kafka("unused", timeout_s=10)._settings["enable.idempotence"] is True


@pytest.mark.slow
async def test_the_reason_is_the_error_that_the_broker_keeps_answering(mock: MockKafka) -> None:
    mock.fail(PRODUCE, kafka.KafkaError.NOT_ENOUGH_REPLICAS, times=1_000)
    result = await Kafka({"bootstrap.servers": mock.address} | QUIET, timeout_s=20).deliver(RECORD)
    assert result.reason == "kafka://orders: Broker: Not enough in-sync replicas"


@pytest.mark.slow
async def test_a_failed_login_is_named_and_also_reaches_the_own_callback(mock: MockKafka) -> None:
    errors: list[Any] = []
    login = {"security.protocol": "sasl_plaintext", "sasl.mechanism": "PLAIN", "error_cb": errors.append}
    login |= {"sasl.username": "shop", "sasl.password": "hunter22"}
    result = await Kafka({"bootstrap.servers": mock.address} | login | QUIET, timeout_s=3).deliver(RECORD)
    assert "SASL" in result.reason and "hunter22" not in result.reason and errors


@pytest.mark.slow
async def test_a_missing_topic_is_named_until_it_is_created(producer: Producer, mock: MockKafka) -> None:
    mock.fail_topic("orders", kafka.KafkaError.UNKNOWN_TOPIC_OR_PART)
    producer.add("kafka://orders", [1])
    async with producer.relay(kafka={"bootstrap.servers": mock.address} | QUIET, timeout_s=10):
        await until(lambda: producer.status().stuck)
        assert "Unknown topic" in producer.status().stuck[0].reason
        mock.fail_topic("orders", 0)
        await until(producer.is_done)


@pytest.mark.slow
async def test_a_consumer_without_a_broker_does_not_flood_the_log(caplog: pytest.LogCaptureFixture) -> None:
    errors: list[Any] = []
    settings = {"bootstrap.servers": f"127.0.0.1:{free_port()}", "error_cb": errors.append}
    reader = KafkaReader(settings, "kafka://orders", "account")
    async with reader.subscribe():
        await until(lambda: not reader._poll() and len(errors) >= 6)
    assert caplog.text.count("Connection refused") == 1
