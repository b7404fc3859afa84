# Finds out who carries a message: the scheme of its URL says it.
#
# http, https   calls.py: the consumer itself
# topic         topics.py: the coordinator, to all subscribers
# kafka         kafka.py
# rabbitmq      rabbitmq.py

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple, Protocol
from urllib.parse import urlsplit

from .calls import Calls
from .kafka import Kafka
from .rabbitmq import RabbitMq
from .table import Message, Outcome
from .topics import Topics


class Brokers(NamedTuple):
    # Where they are. What is missing comes from the environment.

    coordinator: str | None
    """The addresses of its nodes, separated by commas."""
    kafka: str | Mapping[str, Any] | None
    """Addresses of brokers, or settings of librdkafka."""
    rabbitmq: str | None
    """A URL like amqp://USER:PASSWORD@HOST/."""


class Carrier(Protocol):
    # Make the next attempt, and return how it ended.
    async def deliver(self, message: Message) -> Outcome: ...

    async def close(self) -> None: ...


class Delivery:
    # All carriers of a relay, each from its first message on. Close it at the end.

    def __init__(self, timeout_s: float, brokers: Brokers) -> None:
        self._timeout_s = timeout_s
        self._brokers = brokers
        self._carriers: dict[str, Carrier] = {}

    async def close(self) -> None:
        for carrier in self._carriers.values():
            await carrier.close()

    async def deliver(self, message: Message) -> Outcome:
        # Make the next attempt, and return how it ended. Whatever goes wrong concerns this message only.
        try:
            scheme = urlsplit(message.url).scheme
            if scheme not in self._carriers:
                self._carriers[scheme] = self._new_carrier(scheme)
            return await self._carriers[scheme].deliver(message)
        except Exception as error:
            return Outcome("", f"{message.url}: {type(error).__name__}: {error}")

    def _new_carrier(self, scheme: str) -> Carrier:
        if scheme == "topic":
            return Topics(self._brokers.coordinator, self._timeout_s)
        if scheme == "kafka":
            return Kafka(self._brokers.kafka, self._timeout_s)
        if scheme == "rabbitmq":
            return RabbitMq(self._brokers.rabbitmq, self._timeout_s)
        return Calls(self._timeout_s)
