"""The fixture `broker`: an empty topic in a real Kafka, or an empty queue in a real RabbitMQ."""

from typing import Any, NamedTuple
from uuid import uuid4

import pytest

from tests.support.servers import Rabbitmq, Rabbitmq4
from tests.support.servers.kafka import Kafka

aio_pika = pytest.importorskip("aio_pika")

RABBITMQS = {"rabbitmq": Rabbitmq, "rabbitmq4": Rabbitmq4}


def on_brokers(*kinds: str) -> pytest.MarkDecorator:
    """Run a test on `kafka`, or on a kind of queue in each release of RabbitMQ."""
    brokers = [kind for kind in kinds if kind == "kafka"]
    brokers += [f"{release}-{kind}" for release in RABBITMQS for kind in kinds if kind != "kafka"]
    return pytest.mark.parametrize("broker", brokers, indirect=True)


on_each_broker = on_brokers("kafka", "classic")


class Broker(NamedTuple):
    url: str
    settings: dict[str, Any]
    server: Any


async def declare(server: Rabbitmq, name: str, kind: str = "classic") -> None:
    arguments = {"x-single-active-consumer": True} if kind == "single" else {"x-queue-type": kind}
    async with await aio_pika.connect(server.url) as connection, connection.channel() as channel:
        await channel.declare_queue(name, durable=True, arguments=arguments)


@pytest.fixture
async def broker(request: pytest.FixtureRequest, servers: Any) -> Broker:
    """Its parameter is `kafka`, or a release of RabbitMQ and a kind of queue, as in `rabbitmq4-quorum`."""
    name = f"orders-{uuid4()}"
    if request.param == "kafka":
        server = servers(Kafka)
        server.create_topic(name)
        return Broker(f"kafka://{name}", {"kafka": server.settings | {"group.id": name}}, server)
    release, kind = request.param.split("-")
    server = servers(RABBITMQS[release])
    await declare(server, name, kind)
    return Broker(f"rabbitmq://{name}", {"rabbitmq": server.url}, server)
