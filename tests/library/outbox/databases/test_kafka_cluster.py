"""The relay and three real Kafka brokers: a key stays in order when a record in the middle of a run fails."""

import asyncio
import json
from collections.abc import Iterator
from typing import Any
from uuid import uuid4

import pytest

from quorumlog.outbox.brokers.kafka_reader import KafkaReader
from tests.support.outbox_producer import Producer, largest_payload, until
from tests.support.servers.kafka import Kafka

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not Kafka.program, reason="needs Java, and tests/install-servers kafka"),
]


@pytest.fixture(scope="module")
def brokers() -> Iterator[Kafka]:
    with Kafka(3, {"min.insync.replicas": 2, "broker.heartbeat.interval.ms": 500}) as running:
        yield running


@pytest.fixture
def cluster(brokers: Kafka) -> Kafka:
    brokers.start()  # those that an earlier test has stopped
    return brokers


def new_topic(cluster: Kafka, **options: Any) -> str:
    """Return the URL of a topic with one partition, which all keys share."""
    cluster.create_topic(name := f"orders-{uuid4()}", partitions=1, **options)
    return f"kafka://{name}"


def delivered(producer: Producer) -> int:
    return producer.states().count("sent")


async def first_copies(cluster: Kafka, url: str, count: int) -> dict[str, list[int]]:
    """Return the numbers that the payloads begin with, by key, as a consumer sees them without duplicates."""
    reader = KafkaReader(cluster.settings, url, str(uuid4()))
    ids, numbers = set(), dict[str, list[int]]()
    async with asyncio.timeout(60), reader.subscribe():
        while len(ids) < count:
            for record in await reader.read():
                if record.id not in ids:
                    ids.add(record.id)
                    numbers.setdefault(record.key.decode(), []).append(json.loads(record.body)[0])
    return numbers


def orders(numbers: range, size: int = 0) -> list[list[Any]]:
    return [[number, "x" * size] for number in numbers]


async def test_a_record_that_is_too_large_for_its_topic(producer: Producer, cluster: Kafka) -> None:
    url = new_topic(cluster, config={"max.message.bytes": 5_000})
    producer.add(url, [*orders(range(20)), [20, "x" * 6_000], *orders(range(21, 40))], key="ann")
    producer.add(url, orders(range(40)), key="bob")
    # In small batches, the records behind it could be accepted on their own.
    async with producer.relay(kafka=cluster.settings | {"batch.size": 1_000}):
        await until(lambda: delivered(producer) == 60 and producer.status().stuck)
        [stuck] = producer.status().stuck
        assert (stuck.key, stuck.behind) == ("ann", 19)
        await until(lambda: "too large" in str(producer.status().stuck))
        cluster.configure_topic(url.removeprefix("kafka://"), "max.message.bytes", 9_000)
        await until(producer.is_done)
    assert await first_copies(cluster, url, 80) == {"ann": list(range(40)), "bob": list(range(40))}


async def test_a_run_that_is_too_large_for_its_topic_is_not_repeated(
    producer: Producer, cluster: Kafka, caplog: pytest.LogCaptureFixture
) -> None:
    url = new_topic(cluster, config={"max.message.bytes": 5_000})
    producer.add(url, orders(range(60), 1_000), key="ann")
    async with producer.relay(kafka=cluster.settings | {"linger.ms": 20}):
        await until(producer.is_done)
    assert producer.select("SELECT SUM(failures) FROM quorumlog_outbox") == [(1,)]
    assert {record.levelname for record in caplog.records} == {"WARNING"}
    assert await first_copies(cluster, url, 60) == {"ann": list(range(60))}


async def test_add_and_the_broker_agree_on_the_largest_record(producer: Producer, cluster: Kafka) -> None:
    url = new_topic(cluster)
    payload = largest_payload(url, "x", key="ann")
    producer.add(url, [payload, payload], key="ann")
    longer = "'\"x' || SUBSTR(payload, 2)"
    producer.execute(f"UPDATE quorumlog_outbox SET payload = {longer} WHERE number = 2")  # noqa: S608
    async with producer.relay(kafka=cluster.settings | {"message.max.bytes": 2_000_000}):
        await until(lambda: "Broker: Message size too large" in str(producer.status().stuck))
    assert producer.states() == ["sent", "waiting"]


async def test_a_topic_that_comes_later(producer: Producer, cluster: Kafka) -> None:
    producer.add("kafka://later", orders(range(40)), key="ann")
    async with producer.relay(kafka=cluster.settings, timeout_s=4):
        await until(lambda: "Unknown topic" in str(producer.status().stuck))
        await asyncio.to_thread(cluster.create_topic, "later")
        await until(producer.is_done)
    assert await first_copies(cluster, "kafka://later", 40) == {"ann": list(range(40))}


async def test_too_few_replicas(producer: Producer, cluster: Kafka) -> None:
    url, other = new_topic(cluster, replicas=[0, 1]), new_topic(cluster, replicas=[0, 2])
    async with producer.relay(kafka=cluster.settings | {"batch.size": 500}, timeout_s=4):
        producer.add(url, orders(range(50)), key="ann")
        await until(producer.is_done)
        cluster.nodes[1].shut_down()
        cluster.wait()
        for each, key in ((url, "ann"), (other, "bob")):
            producer.add(each, orders(range(50, 200)), key=key)
        await until(lambda: "in-sync replicas" in str(producer.status().stuck) and delivered(producer) == 200)
        cluster.nodes[1].start()
        await asyncio.to_thread(cluster.wait)
        await until(producer.is_done)
    assert await first_copies(cluster, url, 200) == {"ann": list(range(200))}


async def test_a_leader_is_killed(producer: Producer, cluster: Kafka) -> None:
    url, other = new_topic(cluster, replicas=[0, 1, 2]), new_topic(cluster, replicas=[1, 2, 0])
    for each, key in ((url, "ann"), (url, "bob"), (other, "eve")):
        producer.add(each, orders(range(300)), key=key)
    async with producer.relay(kafka=cluster.settings | {"batch.size": 2_000}, timeout_s=10):
        await until(lambda: delivered(producer))
        cluster.nodes[0].kill()
        await until(producer.is_done)
    in_order = list(range(300))
    assert await first_copies(cluster, url, 600) == {"ann": in_order, "bob": in_order}
    assert await first_copies(cluster, other, 300) == {"eve": in_order}
