"""Delivers messages to Kafka topics: `kafka://orders`.

The key of a message becomes the key of its record, so Kafka preserves the order too. A record may be
duplicated if an acknowledgement is lost or a relay crashes. Consumers deduplicate by the header `message-id`.
"""

from __future__ import annotations

import asyncio
import json
import logging
import os
import weakref
from collections.abc import Mapping
from typing import Any, Final

from .._protocol.redaction import redact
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
        defaults = {
            "enable.idempotence": True,
            "message.max.bytes": KAFKA_BATCH_BYTES_MAX,  # librdkafka would refuse records that brokers accept
            # These end before the timeout, so that the delivery report has the broker's error.
            "topic.metadata.propagation.max.ms": min(int(timeout_s * 500), 30_000),
            "retries": max(1, min(int(timeout_s / 2), 1_000)),
        }
        fixed = {"acks": "all", "message.timeout.ms": int(timeout_s * 1000)}
        self._settings = client_settings(settings, defaults, fixed)
        self._producer: _Producer | None = None

    async def close(self) -> None:
        self._producer = None

    async def deliver(self, message: Message) -> AttemptResult:
        from confluent_kafka import KafkaError, KafkaException

        if self._producer is None:
            self._producer = _Producer(self._settings)
        producer = self._producer
        try:
            error = await producer.send(message)
        except KafkaException as raised:
            error = raised.args[0]
        if error is None:
            producer.last_error = ""
            return AttemptResult("SUCCESS")
        if (error.fatal() or error.code() == KafkaError._FATAL) and producer is self._producer:
            self._producer = None  # it would refuse every further record
        is_vague = error.code() == KafkaError._MSG_TIMED_OUT and producer.last_error
        detail = f". Last error: {redact(producer.last_error)}" if is_vague else ""
        return AttemptResult("", f"{message.url}: {error.str()}{detail}")


class _Producer:
    """Makes librdkafka's producer awaitable.

    Its delivery reports arrive only during a poll. One timer polls for all records in flight, and slows down
    while nothing is sent or reported.
    """

    def __init__(self, settings: Mapping[str, Any]) -> None:
        from confluent_kafka import KafkaError, Producer

        this = weakref.ref(self)  # a cycle would keep librdkafka's threads alive after the relay has stopped

        def on_error(error: Any) -> None:
            # "All brokers are down" follows the error that says why.
            if (producer := this()) and (
                error.code() != KafkaError._ALL_BROKERS_DOWN or not producer.last_error
            ):
                producer.last_error = error.str()
            if callback := settings.get("error_cb"):
                callback(error)

        self.last_error = ""
        """The last client-level error that librdkafka has reported, such as a failed login."""
        self._producer = Producer({**settings, "error_cb": on_error}, logger=logger)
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


def client_settings(
    given: str | Mapping[str, Any] | None, defaults: Mapping[str, Any], fixed: Mapping[str, Any]
) -> dict[str, Any]:
    """Return the settings of a client of librdkafka: the service's override the defaults, but not `fixed`."""
    own = _parse(given)
    if "@" in str(own.get("bootstrap.servers")):  # librdkafka would log it
        raise ValueError("Kafka's addresses must have no password: use the setting sasl.password")
    # Some settings have two names, and the one that comes last wins.
    return {**{name: value for name, value in {**defaults, **own}.items() if name not in fixed}, **fixed}


def _parse(settings: str | Mapping[str, Any] | None) -> Mapping[str, Any]:
    """Return librdkafka's settings. A string holds the addresses of brokers, or settings as JSON."""
    found = settings or os.environ.get(VARIABLE, "")
    if not found:
        raise ValueError(f"no broker is known: set {VARIABLE} to HOST:PORT,HOST:PORT,...")
    if not isinstance(found, str):
        return found
    try:
        return json.loads(found) if found.startswith("{") else {"bootstrap.servers": found}
    except ValueError:
        raise ValueError("Kafka's settings are not valid JSON") from None
