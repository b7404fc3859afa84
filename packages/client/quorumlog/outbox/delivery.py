"""Chooses the transport of a message by the scheme of its URL.

http, https   calls.py      directly to the consumer
topic         topics.py     through the coordinator, to all subscribers
kafka         kafka.py
rabbitmq      rabbitmq.py
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple, Protocol
from urllib.parse import urlsplit

from .calls import Calls
from .kafka import Kafka
from .rabbitmq import RabbitMq
from .table import AttemptResult, Message
from .topics import Topics


class Brokers(NamedTuple):
    """The addresses of the brokers. None takes an address from the environment."""

    coordinator: str | None
    """The addresses of its nodes, separated by commas."""
    kafka: str | Mapping[str, Any] | None
    """Addresses of brokers, or settings of librdkafka."""
    rabbitmq: str | None
    """A URL like amqp://USER:PASSWORD@HOST/."""


class Transport(Protocol):
    """Delivers the messages of one URL scheme."""

    async def deliver(self, message: Message) -> AttemptResult:
        """Make one attempt, and return its result."""

    async def close(self) -> None: ...


class Delivery:
    """The transports of one relay, each created on first use. Close it at the end."""

    def __init__(self, timeout_s: float, brokers: Brokers) -> None:
        self._timeout_s = timeout_s
        self._brokers = brokers
        self._transports: dict[str, Transport] = {}

    async def close(self) -> None:
        for transport in self._transports.values():
            await transport.close()

    async def deliver(self, message: Message) -> AttemptResult:
        """Make one attempt, and return its result. An exception fails only this message."""
        try:
            scheme = urlsplit(message.url).scheme
            if scheme not in self._transports:
                self._transports[scheme] = self._new_transport(scheme)
            return await self._transports[scheme].deliver(message)
        except Exception as error:
            return AttemptResult("", f"{message.url}: {type(error).__name__}: {error}")

    def _new_transport(self, scheme: str) -> Transport:
        if scheme == "topic":
            return Topics(self._brokers.coordinator, self._timeout_s)
        if scheme == "kafka":
            return Kafka(self._brokers.kafka, self._timeout_s)
        if scheme == "rabbitmq":
            return RabbitMq(self._brokers.rabbitmq, self._timeout_s)
        return Calls(self._timeout_s)
