"""The broker inside librdkafka, and a reader of its topics."""

from collections.abc import Iterator
from contextlib import closing
from typing import Any

import pytest

from tests.support.servers.kafka import MockKafka

kafka = pytest.importorskip("confluent_kafka")
QUIET = {"log_level": 0}


@pytest.fixture
def mock() -> Iterator[MockKafka]:
    with MockKafka() as running:
        yield running


@pytest.fixture
def broker() -> Iterator[str]:
    """The address of a broker."""
    with MockKafka() as running:
        yield running.address


def read(broker: str, count: int) -> list[Any]:
    """Return the records of the topic `orders`."""
    with closing(kafka.Consumer({"bootstrap.servers": broker, "group.id": "g", **QUIET})) as consumer:
        partitions = consumer.list_topics("orders", timeout=60).topics["orders"].partitions
        consumer.assign([kafka.TopicPartition("orders", partition, 0) for partition in partitions])
        return consumer.consume(count, timeout=60)
