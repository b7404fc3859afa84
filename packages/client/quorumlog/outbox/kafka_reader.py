"""Reads a Kafka topic for a `Consumer`.

By default, librdkafka stores the offset of a record as soon as a poll returns it, and later commits that.
Here an offset is stored only once its record is in the database. librdkafka commits the stored offsets in the
background, before a rebalance, and at the end.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager, suppress
from typing import Any, Final

from ..io import DaemonThread
from .destinations import KAFKA_ID_HEADER
from .inbox import BATCH_BYTES_MAX, BATCH_RECORDS_MAX, Record
from .kafka import client_settings, logger

_POLL_S: Final = 0.05
"""The pause after an empty poll. A poll that waits would block the event loop, or all greenlets of gevent."""
_FAILURE_LOG_S: Final = 10.0
"""The shortest time between two log lines about failed connections."""
_WARNING_S: Final = 60.0
"""The shortest time between two warnings about records without an id."""

_FIXED: Final = {
    "enable.auto.offset.store": False,
    "enable.auto.commit": True,
    "auto.offset.reset": "earliest",  # a new group, or one whose offsets have expired, must skip nothing
    "enable.partition.eof": False,
}


class _Throttle:
    """Limits how often something is logged."""

    def __init__(self, interval_s: float) -> None:
        self._interval_s = interval_s
        self._quiet_until = 0.0

    def allows(self) -> bool:
        if time.monotonic() < self._quiet_until:
            return False
        self._quiet_until = time.monotonic() + self._interval_s
        return True


class _ThrottledLog:
    """Passes librdkafka's log on. While no broker is reachable, that has 20 failed connections a second."""

    def __init__(self) -> None:
        self._failures = _Throttle(_FAILURE_LOG_S)

    def log(self, level: int, text: str, facility: str, *values: object) -> None:
        if facility != "FAIL" or self._failures.allows():
            logger.log(level, text, facility, *values)


class KafkaReader:
    """The reader for `kafka://`. It needs confluent-kafka."""

    def __init__(
        self, settings: str | Mapping[str, Any] | None, source: str, group: str, id_header: str = ""
    ) -> None:
        from confluent_kafka import Consumer, KafkaException

        self._settings = client_settings(settings, {"group.id": group}, _FIXED)
        self._topic = source.removeprefix("kafka://")
        self._id_header = id_header
        self._missing_ids = _Throttle(_WARNING_S)
        self._client: Any = None
        self._last: dict[int, Any] = {}
        """The last record of each partition in the current batch."""
        self._error: Any = None
        try:  # without brokers, it only checks the settings
            Consumer(self._settings | {"bootstrap.servers": "", "log_level": 0}).close()
        except (KafkaException, TypeError) as error:
            raise ValueError(f"Kafka's settings are invalid: {error}") from None

    @asynccontextmanager
    async def subscribe(self) -> AsyncIterator[None]:
        from confluent_kafka import Consumer, KafkaException

        self._client, self._error = Consumer(self._settings, logger=_ThrottledLog()), None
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
        while not (records := self._poll()):
            if self._error is not None:  # going on could skip records that librdkafka cannot decode
                raise ConnectionError(self._error.str())
            await asyncio.sleep(_POLL_S)
        return records

    async def acknowledge(self) -> None:
        from confluent_kafka import KafkaError, KafkaException

        for record in self._last.values():
            try:
                self._client.store_offsets(record)
            except KafkaException as error:
                if error.args[0].code() != KafkaError._STATE:  # another member has the partition by now
                    raise

    def _poll(self) -> list[Record]:
        """Return the records that librdkafka has fetched, up to the first error."""
        records: list[Record] = []
        size, self._last = 0, {}
        while self._error is None and len(records) < BATCH_RECORDS_MAX and size < BATCH_BYTES_MAX:
            if (found := self._client.poll(0)) is None:
                break
            self._error = found.error()
            if self._error is None:
                records.append(self._record(found))
                size += len(records[-1].body)
                self._last[found.partition()] = found
        return records

    def _record(self, found: Any) -> Record:
        """Convert a record. Its default id is its position, and its timestamp, for a recreated topic."""
        try:
            headers, problem = dict(found.headers() or ()), ""
        except (SystemError, UnicodeDecodeError):  # confluent-kafka wraps the latter in the former
            headers, problem = {}, "the name of a header is not UTF-8, so its id cannot be read"
        if not (message_id := headers.pop(self._id_header or KAFKA_ID_HEADER, None)):
            message_id = (
                f"{found.topic()}:{found.partition()}:{found.offset()}:{found.timestamp()[1]}".encode()
            )
            if self._id_header and not problem and self._missing_ids.allows():
                logger.warning(
                    "the record %s has no header %r, so its position is its id, and a copy that its producer"
                    " sends again would be processed twice. Set id_header to the header that has the id",
                    *(message_id.decode(), self._id_header),
                )
        texts = {name: (value or b"").decode(errors="surrogateescape") for name, value in headers.items()}
        return Record(message_id, found.key() or b"", found.value() or b"", texts, problem)
