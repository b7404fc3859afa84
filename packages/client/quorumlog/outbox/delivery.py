"""Chooses the transport of a message by the scheme of its URL.

http, https   calls.py      directly to the consumer
topic         topics.py     through the coordinator, to all subscribers
workflow      workflows.py  to the coordinator, which starts a workflow or sends it a message
kafka         kafka.py
rabbitmq      rabbitmq.py
unreadable    inbox.py      nowhere: a consumer has received it, and it waits for an operator

A `Consumer` delivers its own messages, to its function (`handlers.py`) or to its URL.
"""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine, Mapping
from typing import Any, Final, NamedTuple, Protocol

from .._protocol.redaction import redact, redact_url
from ..tls import TlsFiles
from ..tracing import resume_trace
from .calls import Calls
from .credentials import Credentials
from .inbox import UNREADABLE_URL, Unreadable
from .kafka import Kafka
from .rabbitmq import RabbitMq
from .table import AttemptResult, Message, Result
from .topics import Topics
from .workflows import WorkflowRequests

GRACE_S: Final = 2.0
"""How long a transport may exceed its own timeout, or take to close, before the relay abandons it."""


class Brokers(NamedTuple):
    """The addresses of the brokers. None takes an address from the environment."""

    coordinator: str | None
    """The addresses of its nodes, separated by commas."""
    kafka: str | Mapping[str, Any] | None
    """Addresses of brokers, or settings of librdkafka."""
    rabbitmq: str | None
    """A URL like amqp://USER:PASSWORD@HOST/."""
    coordinator_tls: TlsFiles
    coordinator_token: str | None = None


class Transport(Protocol):
    """Delivers the messages of one URL scheme."""

    async def deliver(self, message: Message) -> AttemptResult:
        """Make one attempt, and return its result."""

    async def close(self) -> None: ...


class Delivery:
    """The transports of one relay, each created on first use. Close it at the end."""

    def __init__(self, timeout_s: float, brokers: Brokers, credentials: Credentials) -> None:
        self._timeout_s = timeout_s
        self._brokers = brokers
        self._credentials = credentials
        self._transports: dict[str, Transport] = {}

    async def close(self) -> None:
        closing = (_isolated(each.close(), GRACE_S) for each in self._transports.values())
        await asyncio.gather(*closing, return_exceptions=True)

    async def deliver(self, message: Message) -> list[AttemptResult]:
        """Attempt a message and its successors, and return the results up to the first that is no success.

        An exception fails only this message.
        """
        try:
            scheme = message.url.partition("://")[0]
            if scheme not in self._transports:
                self._transports[scheme] = self._new_transport(scheme)
            return await _isolated(_attempt(self._transports[scheme], message), self._timeout_s + GRACE_S)
        except Exception as error:
            reason = f"{redact_url(message.url)}: {type(error).__name__}: {redact(str(error))}"
            return [AttemptResult("", reason)]

    def _new_transport(self, scheme: str) -> Transport:
        if scheme in ("topic", "workflow"):
            kind, brokers = Topics if scheme == "topic" else WorkflowRequests, self._brokers
            return kind(
                brokers.coordinator, brokers.coordinator_token, brokers.coordinator_tls, self._timeout_s
            )
        if scheme == "kafka":
            return Kafka(self._brokers.kafka, self._timeout_s)
        if scheme == "rabbitmq":
            return RabbitMq(self._brokers.rabbitmq, self._timeout_s)
        if f"{scheme}://" == UNREADABLE_URL:
            return Unreadable()
        return Calls(self._timeout_s, self._credentials)


async def _attempt(transport: Transport, message: Message) -> list[AttemptResult]:
    if message.successors and isinstance(transport, Kafka):
        return await transport.deliver_in_order(message)
    resume_trace(message.trace)
    return [await transport.deliver(message)]


async def _isolated(step: Coroutine[Any, Any, Result], timeout_s: float) -> Result:
    """Run `step` in its own task, since a broker's client may ignore a cancellation, or raise one itself."""
    task = asyncio.create_task(step)
    try:
        await asyncio.wait([task], timeout=timeout_s)
    finally:
        is_late = task.cancel()
    if is_late:
        raise TimeoutError("no answer in time")
    if task.cancelled():
        raise ConnectionError("the connection was closed")
    return task.result()
