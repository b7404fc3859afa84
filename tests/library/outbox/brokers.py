"""The fixture `broker`: an empty topic in a real Kafka, or an empty queue in a real RabbitMQ."""

from __future__ import annotations

from typing import Any, NamedTuple
from uuid import uuid4

import pytest

from tests.support.servers import Rabbitmq
from tests.support.servers.kafka import Kafka

aio_pika = pytest.importorskip("aio_pika")

on_each_broker = pytest.mark.parametrize("broker", ["kafka", "classic"], indirect=True)


class Broker(NamedTuple):
    url: str
    settings: dict[str, Any]


async def declare(server: Rabbitmq, name: str, kind: str = "classic") -> None:
    arguments = {"x-single-active-consumer": True} if kind == "single" else {"x-queue-type": kind}
    async with await aio_pika.connect(server.url) as connection, connection.channel() as channel:
        await channel.declare_queue(name, durable=True, arguments=arguments)


@pytest.fixture
async def broker(request: pytest.FixtureRequest, servers: Any) -> Broker:
    """Kafka, or a kind of RabbitMQ's queues."""
    name = f"orders-{uuid4()}"
    if request.param == "kafka":
        servers(Kafka).create_topic(name)
        return Broker(f"kafka://{name}", {"kafka": servers(Kafka).settings | {"group.id": name}})
    await declare(servers(Rabbitmq), name, request.param)
    return Broker(f"rabbitmq://{name}", {"rabbitmq": servers(Rabbitmq).url})
