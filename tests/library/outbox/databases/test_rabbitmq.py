"""Messages to a real RabbitMQ."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from contextvars import Context
from typing import Any
from uuid import uuid4

import pytest

from quorumlog._protocol.trace_context import TraceContext
from quorumlog.outbox.brokers.rabbitmq import RabbitMq
from quorumlog.outbox.relay import leases
from quorumlog.tracing import resume_trace
from tests.library.outbox.network import Endpoints, Proxy
from tests.support.outbox_producer import Producer, largest_payload, until
from tests.support.servers import Rabbitmq, Rabbitmq4

aio_pika = pytest.importorskip("aio_pika")
aiormq = pytest.importorskip("aiormq")
pytestmark = pytest.mark.slow


@pytest.fixture(params=[Rabbitmq, Rabbitmq4])
def broker(request: pytest.FixtureRequest, servers: Any) -> Rabbitmq:
    return servers(request.param)


@asynccontextmanager
async def channel_of(broker: Rabbitmq) -> AsyncIterator[Any]:
    async with await aio_pika.connect(broker.url) as connection, connection.channel() as channel:
        yield channel


@pytest.fixture
async def name(broker: Rabbitmq) -> str:
    """The name of a new queue."""
    async with channel_of(broker) as channel:
        return (await channel.declare_queue(f"queue-{uuid4()}", durable=True)).name


async def received(broker: Rabbitmq, name: str) -> list[Any]:
    async with channel_of(broker) as channel:
        queue, records = await channel.get_queue(name), []
        while record := await queue.get(no_ack=True, fail=False):
            records.append(record)
        return records


async def bodies(broker: Rabbitmq, name: str) -> list[bytes]:
    return [record.body for record in await received(broker, name)]


def reasons(producer: Producer) -> str:
    return " ".join(each.reason for each in producer.status().stuck)


async def test_the_trace_context_is_in_the_headers(producer: Producer, broker: Rabbitmq, name: str) -> None:
    trace = TraceContext(f"00-{1:032}-{1:016}-01", "a=1")
    context = Context()
    context.run(resume_trace, trace)
    context.run(producer.add, f"rabbitmq://{name}", [1])
    async with producer.relay(rabbitmq=broker.url):
        await until(producer.is_done)
    assert [record.headers for record in await received(broker, name)] == [trace._asdict()]


async def test_queues_and_exchanges(producer: Producer, broker: Rabbitmq, name: str) -> None:
    ids = producer.add(f"rabbitmq://{name}", [1, 2], key="k")
    unroutable = producer.add(f"rabbitmq://{name}/apples", [3])
    async with channel_of(broker) as channel, producer.relay(rabbitmq=broker.url):
        await until(lambda: producer.states() == ["sent", "sent", "waiting"] and reasons(producer))
        assert "no exchange" in reasons(producer)
        exchange = await channel.declare_exchange(name)
        await until(lambda: "NO_ROUTE" in reasons(producer))
        await (await channel.get_queue(name)).bind(exchange, "apples")
        await until(producer.is_done)
    records = await received(broker, name)
    assert [record.body for record in records] == [b"1", b"2", b"3"]
    assert [record.message_id for record in records] == ids + unroutable


@pytest.mark.parametrize(
    ("written", "exchange", "routing_key"),
    [
        ("/eu/orders", "", "eu/orders"),
        ("/eu%2Forders", "", "eu/orders"),
        ("/a%20b?c#é[", "", "a b?c#é["),
        ("/", "", ""),
        ("/" + "é" * 127 + "x", "", "é" * 127 + "x"),
        ("%2Feu/orders", "/eu", "orders"),
        ("/eu/orders", "/eu", "orders"),  # these three are split at the last slash
        ("/a%20b", "", "a%20b"),
        ("/100%ff", "", "100%ff"),
    ],
    ids=lambda text: text[:20],
)
async def test_names_with_special_characters(
    producer: Producer, broker: Rabbitmq, name: str, written: str, exchange: str, routing_key: str
) -> None:
    async with channel_of(broker) as channel:
        await channel.declare_exchange(name)
        await (await channel.get_queue(name)).bind(
            await channel.declare_exchange(name + exchange), routing_key
        )
    producer.add(f"rabbitmq://{name}{written}", [1, 2], key="k")
    async with producer.relay(rabbitmq=broker.url):
        await until(lambda: producer.is_done() or reasons(producer))
    assert [record.routing_key for record in await received(broker, name)] == [routing_key] * 2


async def test_a_queue_with_a_slash_and_the_largest_message(producer: Producer, broker: Rabbitmq) -> None:
    name = str(uuid4())
    async with channel_of(broker) as channel:
        await channel.declare_queue(f"{name}/eu", durable=True)
    producer.add(f"rabbitmq://{name}%2Feu", [largest_payload("rabbitmq://orders", "x")])
    producer.add(f"rabbitmq:///{name}/eu", [1])
    async with producer.relay(rabbitmq=broker.url):
        await until(producer.is_done)
    assert sorted(map(len, await bodies(broker, f"{name}/eu"))) == [1, 1 << 20]


async def test_a_missing_exchange_does_not_fail_its_neighbours(
    producer: Producer, broker: Rabbitmq, name: str
) -> None:
    producer.store(f"rabbitmq://{name}" + ("/missing" if number % 2 else "") for number in range(100))
    async with producer.relay(rabbitmq=broker.url):
        await until(lambda: producer.status().waiting == 50)
    assert len(await bodies(broker, name)) == 50


async def test_the_number_of_a_closed_channel_is_not_reused_at_once(
    producer: Producer, broker: Rabbitmq, name: str, monkeypatch
) -> None:
    numbers, open_channel = [], aiormq.Channel.open

    async def noting_open(channel, *arguments, **options):
        numbers.append(channel.number)
        return await open_channel(channel, *arguments, **options)

    monkeypatch.setattr(aiormq.Channel, "open", noting_open)
    producer.store([f"rabbitmq://{name}/missing"])
    async with producer.relay(rabbitmq=broker.url):
        await until(lambda: len(numbers) >= 2)
    assert numbers[0] != numbers[1]


async def test_a_rejected_message_is_not_sent(producer: Producer, broker: Rabbitmq) -> None:
    async with channel_of(broker) as channel:
        arguments = {"x-max-length": 1, "x-overflow": "reject-publish"}
        queue = await channel.declare_queue(str(uuid4()), durable=True, arguments=arguments)
    producer.add(f"rabbitmq://{queue.name}", [1, 2], key="k")
    async with producer.relay(rabbitmq=broker.url):
        await until(lambda: "has rejected the message" in reasons(producer))
    assert producer.states() == ["sent", "waiting"]


async def test_a_connection_that_is_down_cut_or_silent(
    producer: Producer, broker: Rabbitmq, name: str
) -> None:
    """At the end, the relay stops although the broker does not answer."""
    async with Proxy(broker.port) as proxy:
        proxy.is_down = True
        producer.add(f"rabbitmq://{name}", [1])
        async with producer.relay(
            rabbitmq=broker.url.replace(str(broker.port), str(proxy.port)), timeout_s=1
        ):
            await until(lambda: reasons(producer))
            proxy.is_down = False
            for number, fault in enumerate((proxy.abort, proxy.black_hole), 2):
                await until(producer.is_done)
                fault()
                producer.add(f"rabbitmq://{name}", [number])
            await until(producer.is_done)
            proxy.black_hole()
            discarded = proxy.discarded_bytes
            producer.add(f"rabbitmq://{name}", [4])
            await until(lambda: proxy.discarded_bytes > discarded)
            proxy.abort()  # while a message is in flight
            await until(producer.is_done)
            proxy.black_hole()
    assert set(await bodies(broker, name)) == {b"1", b"2", b"3", b"4"}


async def test_a_restart_of_the_broker(
    producer: Producer, broker: Rabbitmq, name: str, endpoints: Endpoints, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The relay has its own thread, since this one waits for the broker."""
    monkeypatch.setattr(leases, "BACKOFF_S_MAX", 0.5)
    with producer.relay(rabbitmq=broker.url, timeout_s=2, poll_s=0.1):
        producer.add(f"rabbitmq://{name}", [1])
        await until(producer.is_done)
        broker.kill()
        try:
            producer.add(f"rabbitmq://{name}", [2])
            producer.add(f"{endpoints.url}/do", [3])
            await until(lambda: reasons(producer) and producer.states()[-1] == "sent")
        finally:
            broker.start()
        await until(producer.is_done)
    assert set(await bodies(broker, name)) == {b"1", b"2"}


async def test_a_blocked_connection(
    producer: Producer, broker: Rabbitmq, name: str, caplog: pytest.LogCaptureFixture, monkeypatch
) -> None:
    """The proxy sends what a broker sends during a memory or disk alarm. Only the first attempt after that
    has a short timeout."""
    from pamqp import commands, frame

    deliver, timeouts_s = RabbitMq.deliver, iter([60, 0.1])

    async def deliver_within_next_timeout(transport, message):
        transport._timeout_s = next(timeouts_s, 60)
        return await deliver(transport, message)

    monkeypatch.setattr(RabbitMq, "deliver", deliver_within_next_timeout)
    async with (
        Proxy(broker.port) as proxy,
        producer.relay(rabbitmq=broker.url.replace(str(broker.port), str(proxy.port)), timeout_s=60),
    ):
        producer.add(f"rabbitmq://{name}", [1])
        await until(producer.is_done)
        proxy.send_to_clients(frame.marshal(commands.Connection.Blocked("low on memory"), 0))
        await until(lambda: "was blocked" in caplog.text)
        accepted = proxy.accepted
        producer.add(f"rabbitmq://{name}", [2])
        await until(lambda: "blocks publishers" in reasons(producer))
        proxy.send_to_clients(frame.marshal(commands.Connection.Unblocked(), 0))
        await until(producer.is_done)
    assert (await bodies(broker, name), proxy.accepted) == ([b"1", b"2"], accepted)


async def test_a_wrong_password_is_not_shown(
    producer: Producer, broker: Rabbitmq, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("DEBUG")
    producer.add("rabbitmq://orders", [1])
    async with producer.relay(rabbitmq=broker.url.replace(":guest@", ":secret@")):
        await until(lambda: "ACCESS_REFUSED" in reasons(producer))
    assert "secret" not in reasons(producer) + caplog.text
