"""Delivers messages to Kafka topics: `kafka://orders`.

The message key becomes the record key, so Kafka preserves the order too. A record may be
duplicated if an acknowledgement is lost or a relay crashes. Consumers deduplicate by the `message-id` header.

Several messages with the same key are in flight only if none can arrive without its predecessors. To ensure
this, each topic has a second producer that sends one request at a time, never gives up on a record, and stops
at the first rejection. The ordinary producer retries any undelivered messages one by one.
"""

import asyncio
import json
import logging
import os
import time
import weakref
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any, Final

from ..._protocol.redaction import redact
from ..._protocol.trace_context import trace_fields
from ..destinations import KAFKA_BATCH_BYTES_MAX, KAFKA_ID_HEADER, kafka_batch_bytes
from ..results import SUCCESS, AttemptResult, failed
from ..table import Message
from .interface import Transport

VARIABLE: Final = "QUORUMLOG_KAFKA"
_POLL_S_MIN: Final = 0.005
_POLL_S_MAX: Final = 0.1
"""The maximum delay in noticing a delivery report after a long silence, such as an outage."""
_TRACE_BYTES_MAX: Final = 600
"""The maximum size that trace context headers add to a record."""
_GAPLESS: Final = {
    "enable.gapless.guarantee": True,
    "max.in.flight": 1,
    # Despite that guarantee, librdkafka continues past a record that ran out of time or retries.
    "message.timeout.ms": 0,
    "retries": 2**31 - 1,
}
_UNBATCHED_S: Final = 60.0
"""How long to send one message per key at a time after a topic rejects several. The topic may limit the batch
size, in which case every attempt would cost a backoff."""
_GAPLESS_TOPICS_MAX: Final = 16
"""Each producer costs threads and connections. Additional topics get one message per key at a time."""

logger = logging.getLogger("quorumlog.outbox.kafka")

# librdkafka warns at every start that this setting is experimental, but the service did not choose it.
logger.addFilter(lambda record: "gapless.guarantee is experimental" not in record.getMessage())


class Kafka(Transport):
    """The transport for `kafka://`. It needs confluent-kafka."""

    def __init__(self, settings: str | Mapping[str, Any] | None, timeout_s: float) -> None:
        defaults = {
            "enable.idempotence": True,
            "message.max.bytes": KAFKA_BATCH_BYTES_MAX,  # librdkafka's default is below the brokers'
            # These expire before the timeout, so that the delivery report carries the broker's error.
            "topic.metadata.propagation.max.ms": min(int(timeout_s * 500), 30_000),
            "retries": max(1, min(int(timeout_s / 2), 1_000)),
        }
        fixed = {"acks": "all", "message.timeout.ms": int(timeout_s * 1000)}
        self._settings = client_settings(settings, defaults, fixed)
        self._timeout_s = timeout_s
        self._producers: dict[str, _Producer] = {}
        """The gapless producers by URL, and the ordinary producer under ""."""
        self._unbatched_until: dict[str, float] = {}

    async def close(self) -> None:
        self._producers.clear()

    async def deliver(self, message: Message) -> AttemptResult:
        from confluent_kafka import KafkaError

        producer = self._producer("", self._settings)
        [error] = await producer.send([message])
        if error is not None and (error.fatal() or error.code() == KafkaError._FATAL):
            self._discard("", producer)  # it would reject every later record
        return producer.result(message, error)

    async def deliver_in_order(self, first: Message) -> list[AttemptResult]:
        """Send a message and its successors, and return the results up to the first failure."""
        from confluent_kafka import KafkaError

        if not first.successors or not self._can_pipeline(first.url):
            return [await self.deliver(first)]
        producer = self._producer(first.url, client_settings(self._settings, {}, _GAPLESS))
        errors = await producer.send([first, *first.successors], self._timeout_s)
        if errors[-1] is not None and self._producers.get(first.url) is producer:  # unless already discarded
            self._discard(first.url, producer)
            if errors[-1].fatal() or errors[-1].code() == KafkaError.MSG_SIZE_TOO_LARGE:
                self._unbatched_until[first.url] = time.monotonic() + _UNBATCHED_S
        return [producer.result(first, error) for error in errors]

    def _can_pipeline(self, url: str) -> bool:
        now = time.monotonic()
        self._unbatched_until = {topic: end for topic, end in self._unbatched_until.items() if end > now}
        is_idempotent = str(self._settings["enable.idempotence"]).lower() in ("true", "t", "1")
        is_within_limit = len({"", url, *self._producers}) <= 1 + _GAPLESS_TOPICS_MAX
        return is_idempotent and is_within_limit and url not in self._unbatched_until

    def _producer(self, name: str, settings: Mapping[str, Any]) -> _Producer:
        if name not in self._producers:
            self._producers[name] = _Producer(settings)
        return self._producers[name]

    def _discard(self, name: str, producer: _Producer) -> None:
        if self._producers.get(name) is producer:
            del self._producers[name]
            producer.abandon()


class _ProducerLog:
    """Forwards librdkafka's log. Fatal errors become warnings, since the relay replaces the producer."""

    def log(self, level: int, text: str, facility: str, *values: object) -> None:
        logger.log(logging.WARNING if facility == "FATAL" else level, text, facility, *values)


class _Producer:
    """Makes librdkafka's producer awaitable.

    Delivery reports arrive only during a poll. One timer polls for all records in flight, and slows down
    while nothing is sent or reported.
    """

    def __init__(self, settings: Mapping[str, Any]) -> None:
        from confluent_kafka import KafkaError, Producer

        weak_self = weakref.ref(self)  # a cycle would keep librdkafka's threads alive after the relay stops

        def on_error(error: Any) -> None:
            # "All brokers are down" follows the error that gives the cause.
            if (producer := weak_self()) and (
                error.code() != KafkaError._ALL_BROKERS_DOWN or not producer.last_error
            ):
                producer.last_error = error.str()
            if callback := settings.get("error_cb"):
                callback(error)

        self.last_error = ""
        """The last client-level error reported by librdkafka, such as a failed login."""
        self._producer = Producer({**settings, "error_cb": on_error}, logger=_ProducerLog())
        self._pending: set[asyncio.Future[Any]] = set()
        self._timer: asyncio.TimerHandle | None = None
        self._pause_s = _POLL_S_MIN

    async def send(self, messages: Sequence[Message], timeout_s: float | None = None) -> list[Any]:
        """Send records, and return each delivery report's error, up to the first that is not None."""
        from confluent_kafka import KafkaError, KafkaException

        errors: list[Any] = []
        try:
            reports = self._produce(messages)
            self._pending.update(reports)
            if self._timer is None or self._pause_s > _POLL_S_MIN:
                self._poll_after(_POLL_S_MIN)
            try:
                async with asyncio.timeout(timeout_s):
                    for report in reports:
                        errors.append(await report)
                        if errors[-1] is not None:
                            break
            finally:
                self._pending.difference_update(reports)
                if not self._pending:
                    self._stop_polling()
        except KafkaException as raised:
            errors.append(raised.args[0])
        except TimeoutError:
            errors.append(KafkaError(KafkaError._MSG_TIMED_OUT))
        return errors

    def result(self, message: Message, error: Any) -> AttemptResult:
        from confluent_kafka import KafkaError

        if error is None:
            self.last_error = ""
            return SUCCESS
        is_bare_timeout = error.code() == KafkaError._MSG_TIMED_OUT and self.last_error
        detail = f". Last error: {redact(self.last_error)}" if is_bare_timeout else ""
        result = failed(f"{message.url}: {error.str()}{detail}")
        return result._replace(is_too_large=error.code() == KafkaError.MSG_SIZE_TOO_LARGE)

    def abandon(self) -> None:
        """Stop sending, and fail the queued records."""
        self._producer.purge(blocking=False)

    def _produce(self, messages: Sequence[Message]) -> list[asyncio.Future[Any]]:
        """Queue records until one is rejected, and return their reports. Raises if the first is rejected."""
        from confluent_kafka import KafkaException

        reports: list[asyncio.Future[Any]] = []
        for message in messages:
            report: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
            try:
                self._producer.produce(
                    message.url.removeprefix("kafka://"),
                    value=message.payload,
                    key=message.message_key,
                    headers=[(name, value.encode()) for name, value in _headers(message).items()],
                    on_delivery=partial(_resolve, report),
                )
            except KafkaException, BufferError:
                if not reports:
                    raise
                break
            reports.append(report)
        return reports

    def _poll(self) -> None:
        self._poll_after(min(self._pause_s * 1.25, _POLL_S_MAX))
        try:
            self._producer.poll(0)
        except Exception as error:  # a fatal error, or one from a callback in the service's settings
            for report in self._pending:
                if not report.done():
                    report.set_exception(error)
                    report.exception()  # only the first failure of a key is awaited
        if any(report.done() for report in self._pending):
            self._poll_after(_POLL_S_MIN)

    def _poll_after(self, pause_s: float) -> None:
        self._stop_polling()
        self._pause_s = pause_s
        self._timer = asyncio.get_running_loop().call_later(pause_s, self._poll)

    def _stop_polling(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None


def _resolve(report: asyncio.Future[Any], error: Any, record: Any) -> None:
    if not report.done():  # the attempt may have been cancelled
        report.set_result(error)


def _headers(message: Message) -> dict[str, str]:
    """Return the headers of a record, without the trace context if that might make it too large."""
    headers = {KAFKA_ID_HEADER: message.id}
    if trace := message.trace:
        size = kafka_batch_bytes(message.id, message.message_key, message.payload)
        if size + _TRACE_BYTES_MAX <= KAFKA_BATCH_BYTES_MAX:
            headers |= trace_fields(trace)
    return headers


def client_settings(
    settings: str | Mapping[str, Any] | None, defaults: Mapping[str, Any], fixed: Mapping[str, Any]
) -> dict[str, Any]:
    """Return librdkafka client settings. The service's settings override `defaults`, but not `fixed`."""
    custom = dict(_parse(settings))
    custom |= custom.pop("default.topic.config", None) or {}  # confluent-kafka would apply these last
    if "@" in str(custom.get("bootstrap.servers")):  # librdkafka would log it
        raise ValueError("Kafka addresses must not contain a password: use the sasl.password setting")
    # Some settings have two names, and the one that comes last wins.
    return {**{name: value for name, value in {**defaults, **custom}.items() if name not in fixed}, **fixed}


def _parse(settings: str | Mapping[str, Any] | None) -> Mapping[str, Any]:
    """Return librdkafka's settings. A string holds the addresses of brokers, or settings as JSON."""
    value = settings or os.environ.get(VARIABLE, "")
    if not value:
        raise ValueError(f"no broker is configured: set {VARIABLE} to HOST:PORT,HOST:PORT,...")
    if not isinstance(value, str):
        return value
    try:
        return json.loads(value) if value.startswith("{") else {"bootstrap.servers": value}
    except ValueError:
        raise ValueError("Kafka's settings are not valid JSON") from None
