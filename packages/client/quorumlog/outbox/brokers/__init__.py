"""Broker selection by URL scheme. Each broker implements `interface.py`."""

from collections.abc import Mapping
from typing import Any, NamedTuple

from ...tls import TlsFiles
from ..destinations import check_url
from .interface import Reader, Transport
from .kafka import Kafka
from .kafka_reader import KafkaReader
from .rabbitmq import RabbitMq
from .rabbitmq_reader import RabbitMqReader
from .workflows import Topics, WorkflowRequests


class Brokers(NamedTuple):
    """The broker addresses passed to `Relay`. None means that the environment supplies the address."""

    coordinator: str | None
    kafka: str | Mapping[str, Any] | None
    rabbitmq: str | None
    coordinator_tls: TlsFiles
    coordinator_token: str | None = None

    def transport(self, scheme: str, timeout_s: float) -> Transport | None:
        """Return a new transport, or None if the scheme does not name a broker."""
        if scheme in ("topic", "workflow"):
            kind = Topics if scheme == "topic" else WorkflowRequests
            return kind(self.coordinator, self.coordinator_token, self.coordinator_tls, timeout_s)
        if scheme == "kafka":
            return Kafka(self.kafka, timeout_s)
        return RabbitMq(self.rabbitmq, timeout_s) if scheme == "rabbitmq" else None

    def reader(self, source: str, consumer: str, id_header: str, timeout_s: float) -> Reader:
        """Return a reader of a topic or a queue. Raises ValueError or ImportError."""
        if not source.startswith(("kafka://", "rabbitmq://")):
            raise ValueError("a consumer reads from kafka://TOPIC or rabbitmq://QUEUE")
        check_url(source)
        if source.startswith("kafka://"):
            return KafkaReader(self.kafka, source, consumer, id_header)
        return RabbitMqReader(self.rabbitmq, source, timeout_s, id_header)
