"""The broker inside librdkafka, and a reader of its topics."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from typing import Any

import pytest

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
