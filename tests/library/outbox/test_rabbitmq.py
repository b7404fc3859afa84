"""Messages to RabbitMQ, at QUORUMLOG_TEST_RABBITMQ=amqp://guest:guest@127.0.0.1/."""

from __future__ import annotations

import os
from uuid import uuid4

import pytest

from tests.library.outbox.producer import Producer, until

aio_pika = pytest.importorskip("aio_pika")
URL = os.environ.get("QUORUMLOG_TEST_RABBITMQ", "")


@pytest.mark.slow
@pytest.mark.skipif(not URL, reason="QUORUMLOG_TEST_RABBITMQ names no broker")
async def test_queues_and_exchanges(producer: Producer) -> None:
    queue_name, exchange_name = f"queue-{uuid4()}", f"exchange-{uuid4()}"
    connection = await aio_pika.connect(URL)
    async with connection, connection.channel() as channel:
        queue = await channel.declare_queue(queue_name, auto_delete=True)
        ids = producer.add(f"rabbitmq://{queue_name}", [1, 2], key="k")
        unroutable = producer.add(f"rabbitmq://{exchange_name}/apples", [3])
        async with producer.relay(rabbitmq=URL):
            await until(lambda: producer.states() == ["sent", "sent", "waiting"] and producer.status().stuck)
            assert "no exchange" in producer.status().stuck[0].reason
            exchange = await channel.declare_exchange(exchange_name, auto_delete=True)
            await until(lambda: "NO_ROUTE" in producer.status().stuck[0].reason)
            await queue.bind(exchange, "apples")
            await until(producer.is_done)
        received = [await queue.get(no_ack=True) for _ in range(3)]
    assert [record.body for record in received] == [b"1", b"2", b"3"]
    assert [record.message_id for record in received] == ids + unroutable


async def test_a_broker_without_an_address(producer: Producer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("QUORUMLOG_RABBITMQ", raising=False)
    producer.add("rabbitmq://orders", [1])
    async with producer.relay():
        await until(lambda: producer.status().stuck)
    assert "set QUORUMLOG_RABBITMQ to amqp://" in producer.status().stuck[0].reason
