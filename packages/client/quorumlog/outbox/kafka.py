"""Delivers messages to Kafka topics: `kafka://orders`.

The key of a message becomes the key of its record, so Kafka preserves the order too. A record may be
duplicated if an acknowledgement is lost or a relay crashes. Consumers deduplicate by the header `message-id`.
"""

from __future__ import annotations

import asyncio
import json
import logging
import os
from collections.abc import Mapping
from typing import Any, Final

from .._protocol.trace_context import trace_fields
from .destinations import KAFKA_BATCH_BYTES_MAX, KAFKA_ID_HEADER, kafka_batch_bytes
from .table import AttemptResult, Message

VARIABLE: Final = "QUORUMLOG_KAFKA"
_POLL_S_MIN: Final = 0.005
_POLL_S_MAX: Final = 0.1
"""How late a delivery report may be noticed after a long silence, such as an outage."""
_TRACE_BYTES_MAX: Final = 600
"""What the headers of a trace context can add to a record."""

logger = logging.getLogger("quorumlog.outbox.kafka")


class Kafka:
    """The transport for `kafka://`. It needs confluent-kafka."""

    def __init__(self, settings: str | Mapping[str, Any] | None, timeout_s: float) -> None:
        fixed = {"enable.idempotence": True, "message.timeout.ms": int(timeout_s * 1000)}
        # By default, librdkafka refuses records that brokers accept.
        self._settings = {"message.max.bytes": KAFKA_BATCH_BYTES_MAX, **_parse(settings), **fixed}
        if "@" in str(self._settings.get("bootstrap.servers")):  # librdkafka would log it
            raise ValueError("Kafka's addresses must have no password: use the setting sasl.password")
        self._producer: _Producer | None = None

    async def close(self) -> None:
        self._producer = None

    async def deliver(self, message: Message) -> AttemptResult:
        from confluent_kafka import KafkaError, KafkaException, Producer

        if self._producer is None:
            self._producer = _Producer(Producer(self._settings, logger=logger))
        producer = self._producer
        try:
            error = await producer.send(message)
        except KafkaException as raised:
            error = raised.args[0]
        if error is None:
            return AttemptResult("SUCCESS")
        if (error.fatal() or error.code() == KafkaError._FATAL) and producer is self._producer:
            self._producer = None  # it would refuse every further record
        return AttemptResult("", f"{message.url}: {error.str()}")


class _Producer:
    """Makes librdkafka's producer awaitable.

    Its delivery reports arrive only during a poll. One timer polls for all records in flight, and slows down
    while nothing is sent or reported.
    """

    def __init__(self, producer: Any) -> None:
        self._producer = producer
        self._waiting: set[asyncio.Future[Any]] = set()
        self._timer: asyncio.TimerHandle | None = None
        self._pause_s = _POLL_S_MIN

    async def send(self, message: Message) -> Any:
        """Send a record, and return the error of its delivery report: None if the broker has it."""
        report: asyncio.Future[Any] = asyncio.get_running_loop().create_future()

        def on_delivery(error: Any, record: Any) -> None:
            if not report.done():  # the attempt may have been cancelled
                report.set_result(error)

        self._producer.produce(
            message.url.removeprefix("kafka://"),
            value=message.payload,
            key=message.message_key,
            headers=[(name, value.encode()) for name, value in _headers(message).items()],
            on_delivery=on_delivery,
        )
        self._waiting.add(report)
        if self._timer is None or self._pause_s > _POLL_S_MIN:
            self._poll_after(_POLL_S_MIN)
        try:
            return await report  # the producer also reports a timeout, so this ends
        finally:
            self._waiting.remove(report)
            if not self._waiting:
                self._stop_polling()

    def _poll(self) -> None:
        self._poll_after(min(self._pause_s * 1.25, _POLL_S_MAX))
        try:
            self._producer.poll(0)
        except Exception as error:  # a fatal error, or one from a callback in the service's settings
            for report in self._waiting:
                if not report.done():
                    report.set_exception(error)
        if any(report.done() for report in self._waiting):
            self._poll_after(_POLL_S_MIN)

    def _poll_after(self, pause_s: float) -> None:
        self._stop_polling()
        self._pause_s = pause_s
        self._timer = asyncio.get_running_loop().call_later(pause_s, self._poll)

    def _stop_polling(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None


def _headers(message: Message) -> dict[str, str]:
    """Leave the trace context out if the broker might refuse the record because of it."""
    headers = {KAFKA_ID_HEADER: message.id}
    if trace := message.trace:
        size = kafka_batch_bytes(message.id, message.message_key, message.payload)
        if size + _TRACE_BYTES_MAX <= KAFKA_BATCH_BYTES_MAX:
            headers |= trace_fields(trace)
    return headers


def _parse(settings: str | Mapping[str, Any] | None) -> Mapping[str, Any]:
    """Return librdkafka's settings. A string holds the addresses of brokers, or settings as JSON."""
    found = settings or os.environ.get(VARIABLE, "")
    if not found:
        raise ValueError(f"no broker is known: set {VARIABLE} to HOST:PORT,HOST:PORT,...")
    if isinstance(found, str):
        return json.loads(found) if found.startswith("{") else {"bootstrap.servers": found}
    return found
