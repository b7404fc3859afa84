"""Messages to Kafka. The broker is the one inside librdkafka, which speaks the protocol and keeps nothing."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from quorumlog import Barrier, outbox
from tests.library.outbox.consumer import Consumer
from tests.library.outbox.producer import Producer, until
from tests.ports import free_port

kafka = pytest.importorskip("confluent_kafka")
QUIET = {"log_level": 0}


@pytest.fixture
def broker() -> Iterator[str]:
    """The address of a broker, which runs as long as its producer."""
    runs_it = kafka.Producer({"test.mock.num.brokers": "1", "bootstrap.servers": "none", **QUIET})
    [metadata] = runs_it.list_topics(timeout=60).brokers.values()
    yield f"{metadata.host}:{metadata.port}"
    del runs_it


def read(broker: str, count: int) -> list[Any]:
    """Return the records of the topic `orders`."""
    with closing(kafka.Consumer({"bootstrap.servers": broker, "group.id": "g", **QUIET})) as consumer:
        partitions = consumer.list_topics("orders", timeout=60).topics["orders"].partitions
        consumer.assign([kafka.TopicPartition("orders", partition, 0) for partition in partitions])
        return consumer.consume(count, timeout=60)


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
            message_id = dict(record.headers())["message-id"].decode()
            payload = int(record.value())
            Barrier(message_id, "msg", "01", "action").call(
                inbox.connect,
                lambda cursor, payload=payload: outbox.add(cursor, f"{url}/do", payload, key="k"),
            )
        await until(inbox.is_done)
    assert consumer.effects() == [1, 2, 3]


async def test_a_broker_that_is_gone(producer: Producer, monkeypatch: pytest.MonkeyPatch) -> None:
    producer.add("kafka://orders", [1])
    async with producer.relay(timeout_s=0.1, kafka={"bootstrap.servers": f"127.0.0.1:{free_port()}"} | QUIET):
        await until(lambda: producer.status().stuck)
    assert "kafka://orders: " in producer.status().stuck[0].reason
    monkeypatch.delenv("QUORUMLOG_KAFKA", raising=False)
    async with producer.relay():
        await until(lambda: "set QUORUMLOG_KAFKA to HOST:PORT" in producer.status().stuck[0].reason)
