"""Reads a Kafka topic for a `Consumer`.

By default, librdkafka stores a record's offset as soon as a poll returns it, and commits it later. This
reader stores the offset only once the record is in the database. librdkafka commits stored offsets in the
background, before a rebalance and on close.
"""

import asyncio
import json
import logging
import re
import time
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager, suppress
from typing import Any, Final

from ..._protocol.redaction import redact
from ...io import DaemonThread
from ..destinations import KAFKA_ID_HEADER
from ..throttled_log import ThrottledLog
from .interface import BATCH_BYTES_MAX, BATCH_RECORDS_MAX, NOT_CONNECTED, Record
from .kafka import client_settings, logger

_POLL_S: Final = 0.05
"""The pause after an empty poll. A blocking poll would stall the event loop, or all gevent greenlets."""

_STATISTICS_MS: Final = 2_000
"""librdkafka reports a lost connection but not a reconnect. On an idle topic, only statistics show it."""

_PREFETCH: Final = {
    # By default, librdkafka holds 100,000 records or 64 MiB, and then stops fetching for a second.
    "queued.min.messages": 10_000,
    "queued.max.messages.kbytes": 1_024,  # it also limits a fetch, though not the size of a record
    "fetch.queue.backoff.ms": 20,
}
_SHORT_SESSION: Final = {"session.timeout.ms": 10_000}
"""How long a group waits for a process that exited without leaving. librdkafka's default is 45 s. It sends
heartbeats from its own thread every 3 s, however busy Python is."""
_SESSION_SETTINGS: Final = ("session.timeout.ms", "heartbeat.interval.ms", "group.instance.id")
"""A service that sets any of these keeps its own session timeout, or librdkafka's default."""
_FIXED: Final = {
    "enable.auto.offset.store": False,
    "enable.auto.commit": True,
    "auto.offset.reset": "earliest",  # a new group, or one whose offsets have expired, must skip nothing
    "enable.partition.eof": False,
}

_FAILURE_LOG_S: Final = 10.0
"""The minimum interval between log lines about connection failures, which can occur 20 times a second."""
_LEVELS: Final = (*[logging.CRITICAL] * 3, logging.ERROR, logging.WARNING, *[logging.INFO] * 2, logging.DEBUG)
"""The Python log level for each value of the `log_level` setting."""
_NEW_TOPIC_ID: Final = re.compile(r"Topic \S+ changed id from (?!A{22} )")
"""Matches a line from the `topic` debug context. The id is base64 zeros until metadata first arrives."""


class KafkaReader:
    """The reader for `kafka://`. It needs confluent-kafka."""

    def __init__(
        self, settings: str | Mapping[str, Any] | None, source: str, group: str, id_header: str = ""
    ) -> None:
        from confluent_kafka import Consumer, KafkaException

        self._settings = client_settings(settings, {"group.id": group, **_PREFETCH}, _FIXED)
        is_classic = self._settings.get("group.protocol", "classic") == "classic"  # else the broker decides
        has_session = any(name in self._settings for name in _SESSION_SETTINGS)
        self._session = _SHORT_SESSION if is_classic and not has_session else {}
        self._log = ConsumerLog({})
        self._topic = source.removeprefix("kafka://")
        self._id_header = id_header
        self._warnings = ThrottledLog()
        self.problem = NOT_CONNECTED
        self._client: Any = None
        self._last: dict[int, Any] = {}
        """The last record of each partition in the current batch."""
        self._error: Any = None
        try:  # a client without brokers only validates the settings
            Consumer(self._settings | {"bootstrap.servers": "", "log_level": 0}).close()
        except (KafkaException, TypeError) as error:
            raise ValueError(f"Kafka's settings are invalid: {error}") from None

    @asynccontextmanager
    async def subscribe(self) -> AsyncIterator[None]:
        from confluent_kafka import Consumer, KafkaException

        self._log = ConsumerLog(self._settings)
        settings = {"on_commit": self._check_commit} | self._settings | self._session | self._log.settings
        interval_ms = self._configured_statistics_ms() or _STATISTICS_MS
        settings |= {"statistics.interval.ms": interval_ms, "stats_cb": self._check_connection}
        self._client, self._error = Consumer(settings), None
        try:
            self._client.subscribe([self._topic])
            yield
        finally:
            thread = DaemonThread("kafka")  # `close` waits for the broker
            closing = asyncio.wrap_future(thread.submit(self._client.close))
            thread.shutdown()
            with suppress(KafkaException):  # offsets that are not committed only cause duplicates
                await closing

    async def read(self) -> list[Record]:
        from confluent_kafka import KafkaError

        while not (records := self._poll()):
            if self._error is not None:  # continuing could skip records that librdkafka cannot decode
                if self._error.code() == KafkaError.INVALID_SESSION_TIMEOUT:
                    self._session = {}  # the broker has a higher minimum
                raise ConnectionError(self._error.str())
            await asyncio.sleep(_POLL_S)
        self.problem = ""
        return records

    def identify(self, record: Record) -> Record:
        return record  # every record has an id, if only its position

    async def acknowledge(self) -> None:
        from confluent_kafka import KafkaError, KafkaException

        for record in self._last.values():
            try:
                self._client.store_offsets(record)
            except KafkaException as error:
                if error.args[0].code() != KafkaError._STATE:  # the partition has been reassigned
                    raise

    def _poll(self) -> list[Record]:
        """Return the records that librdkafka has fetched, up to the first error."""
        records: list[Record] = []
        size, self._last = 0, {}
        while self._error is None and len(records) < BATCH_RECORDS_MAX and size < BATCH_BYTES_MAX:
            message = self._client.poll(0)
            if self._log.is_topic_recreated:
                self._rewind()
                break
            if message is None:
                break
            self._error = message.error()
            if self._error is None:
                records.append(self._record(message))
                size += len(records[-1].body)
                self._last[message.partition()] = message
        return records

    def _configured_statistics_ms(self) -> int:
        return int(self._settings.get("statistics.interval.ms", 0))

    def _check_connection(self, statistics: str) -> None:
        """Record whether the group coordinator is responding to the periodic heartbeats."""
        is_connected = json.loads(statistics).get("cgrp", {}).get("state") == "up"
        failure = redact(self._log.last_failure) or "it does not answer"
        self.problem = "" if is_connected else f"no connection to the group's coordinator: {failure}"
        if self._configured_statistics_ms() and (callback := self._settings.get("stats_cb")):
            callback(statistics)

    def _check_commit(self, error: Any, offsets: object) -> None:
        """Warn if the broker forbids commits. Other failures, such as during a rebalance, are transient."""
        if error is not None and error.name().endswith("AUTHORIZATION_FAILED"):
            text = "the consumer of %s cannot commit offsets. Grant it Read on its topic and group: %s"
            self._warnings.warn("commit", text, self._topic, error.str())

    def _rewind(self) -> None:
        """Seek to the start of a recreated topic. librdkafka would keep the old topic's offsets."""
        from confluent_kafka import KafkaException, TopicPartition

        self._last = {}
        starts = [TopicPartition(self._topic, owned.partition, 0) for owned in self._client.assignment()]
        if not starts:
            return
        try:
            for start in starts:
                self._client.seek(start)
            self._client.store_offsets(offsets=starts)  # or the next rebalance would commit the old ones
        except KafkaException:  # a rebalance is under way, so the next poll tries again
            return
        self._client.commit(offsets=starts)
        self._log.is_topic_recreated = False
        logger.warning(
            "the topic %s was deleted and recreated, so the consumer reads it from the beginning. Unread"
            " records in the old topic are lost and must be resent by their producer",
            self._topic,
        )

    def _record(self, raw: Any) -> Record:
        """Convert a record. Its default id is its position plus timestamp, since topics can be recreated."""
        try:
            headers, problem = dict(raw.headers() or ()), ""
        except SystemError, UnicodeDecodeError:  # confluent-kafka wraps decode errors in SystemError
            headers, problem = {}, "the name of a header is not UTF-8, so its id cannot be read"
        if not (message_id := headers.pop(self._id_header or KAFKA_ID_HEADER, None)):
            message_id = f"{raw.topic()}:{raw.partition()}:{raw.offset()}:{raw.timestamp()[1]}".encode()
            if self._id_header and not problem:
                self._warnings.warn(
                    "id",
                    "the record %s has no header %r, so its position is used as its id, and it will be"
                    " processed twice if it is resent. Set id_header to the header that holds the id",
                    *(message_id.decode(), self._id_header),
                )
        texts = {name: (value or b"").decode(errors="surrogateescape") for name, value in headers.items()}
        return Record(message_id, raw.key() or b"", raw.value() or b"", texts, problem, raw.partition())


class ConsumerLog:
    """A client's `logger`. It filters librdkafka's log, the only place where skipped records are reported.

    Polling invokes it in order with the records, so it detects a recreated topic before the poll returns any
    record from the new topic.
    """

    def __init__(self, settings: Mapping[str, Any]) -> None:
        debug = settings.get("debug")
        self.settings: Final = {"logger": self, "debug": f"{debug},topic" if debug else "topic"}
        """The extra settings that the client needs."""
        self.is_topic_recreated = False
        self.last_failure = ""
        """Why the last connection to a broker failed."""
        self._level = logging.DEBUG if debug else _LEVELS[int(settings.get("log_level", 6))]
        self._quiet_until = 0.0

    def log(self, level: int, text: str, facility: str, client: str, line: str) -> None:
        if facility == "FAIL":
            self.last_failure = line.partition("]: ")[2] or line  # without the name of librdkafka's thread
            if time.monotonic() < self._quiet_until:
                return
            self._quiet_until = time.monotonic() + _FAILURE_LOG_S
        if _NEW_TOPIC_ID.search(line):
            self.is_topic_recreated = True
        if facility == "OFFSET" and level >= logging.WARNING and "offset reset" in line:
            logger.warning(
                "Kafka no longer has the next record of a partition, so records may be lost: neither"
                " processed nor reversed. Either retention deleted them or a broker lost them. Resend them"
                " from the producer, and set retention.ms and retention.bytes to cover the longest consumer"
                " outage. librdkafka says: %s",
                line,
            )
        elif level >= self._level:
            logger.log(level, text, facility, client, line)
