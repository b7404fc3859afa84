"""Stores what a `Consumer` receives in its own outbox table, as messages to its own service.

A row's URL names the consumer and its source. The row holds none of the consumer's settings, so the process
that delivers it applies its current settings. Some stored rows have HTTP URLs instead. A consumer with a
function passes these to its function as well. A consumer with a URL calls the URLs in the row, since nothing
else identifies the source that the row came from.

Each row is inserted together with the barrier row of `process_once`, which discards duplicates.

An undeliverable record is also stored, in base64, and is never due. Like any stuck message, it is listed with
its reason. If the consumer's settings may be the cause, the row also keeps the rest of the record, and is
reparsed whenever the consumer subscribes.
"""

import json
from base64 import b64decode, b64encode
from collections.abc import Callable, Mapping, Sequence
from itertools import groupby
from typing import Final, NamedTuple
from urllib.parse import quote_plus

from ..._protocol.trace_context import read_trace
from ...barrier import Barrier, Json, check_name
from ...barrier_batches import check_barrier, record_received
from ...databases import Database, Source, Work
from ...databases.statements import sql_list
from ...transactions import new_gid
from ..brokers.interface import Record
from ..destinations import PAYLOAD_BYTES_MAX
from ..metadata import Metadata, parse_partition
from ..names import (
    CONSUMER_SCHEME,
    UNREADABLE_URL,
    consumer_url,
    encode_name,
    partition_name,
    with_consumer,
    without_consumer,
)
from ..relay.leases import check_table
from ..relay.partitions import rewind
from ..table import Message, escape_non_ascii, insert, now_ms, trace_metadata

_SMALL_PAYLOAD_BYTES: Final = 8 << 10
"""Rows up to this size share a statement. Larger ones could exceed MySQL's `max_allowed_packet`."""
_METADATA_BYTES_MAX: Final = 60_000
"""MySQL's column holds 65,535 bytes, and must have room left for the reason of a reversal."""
_NEVER_UNIX_MS: Final = 1 << 52
_NO_ID: Final = (
    "it has no readable message_id, so its duplicates cannot be recognized. Let its producer set one, or name"
    " the header that has it with id_header"
)

type Columns = dict[str, str | int]


class ReceivedMessage(NamedTuple):
    """Message metadata, passed to a consumer's function if it takes a third argument.

    Text that is not UTF-8 has surrogate escapes, so `.encode(errors="surrogateescape")` restores its bytes.

    Attributes:
        id: The deduplication id, such as the id that `outbox.add` returned.
        key: The ordering key, or "".
        headers: The headers, except those that carry the id and the key.
    """

    id: str
    key: str
    headers: Mapping[str, str]


class Entry(NamedTuple):
    """A record that is ready to be stored."""

    message_id: str
    rows: list[Columns]
    problem: str = ""
    """Why the record cannot be delivered."""


class Inbox(NamedTuple):
    """Converts a consumer's records to outbox rows, and stores them. URLs never come from a record."""

    name: str
    source: str
    url: str
    """The participant's URL, or "" if the consumer has a function."""
    reverse: str
    check_back: str
    failures_max: int
    orders_partitions: bool
    identify: Callable[[Record], Record]
    """`Reader.identify` of the broker."""

    def entry(self, record: Record) -> Entry:
        """Return the entry for a record. It has several rows only if it is too large for one statement."""
        return self._entry(record, self.identify(record))

    def _entry(self, original: Record, record: Record) -> Entry:
        message_id, url = record.id or new_gid().encode(), consumer_url(self.name, self.source)
        metadata = trace_metadata(read_trace(record.headers))._replace(consumer=self.name)
        if self.orders_partitions:
            metadata = metadata._replace(
                partition=partition_name(url, record.partition), keyless=not record.key
            )
        row: Columns = {
            "id": with_consumer(message_id, self.name),
            "message_key": with_consumer(record.key or message_id, self.name),
            "url": url,
            "reverse_url": "",
            "failures_max": self.failures_max,
            "may_have_arrived": int(not self.url),  # querying a function's barrier costs nothing
        }
        payload = ""
        try:
            payload = _payload(original)
            if problem := record.problem or ("" if record.id else _NO_ID):
                raise ValueError(problem)
            details = metadata._replace(
                reversible=bool(self.reverse),
                tombstone=not record.body,
                verbatim=record.body.isascii() and b"\\u" in record.body,
                url=self.url,
            )
            check_back = details._replace(
                received="" if self.url else _encode_received(record, row)
            ).merge_into("")
            if len(check_back) > _METADATA_BYTES_MAX:
                raise ValueError(f"its headers need over {_METADATA_BYTES_MAX} bytes")
            return Entry(encode_name(message_id), [row | {"check_back": check_back, "payload": payload}])
        except ValueError as error:
            text = f"the message cannot be delivered: {error}"
            saved = _encode_unreadable(original, record.id) if payload else ""
            row["check_back"] = metadata._replace(problem=text, url=url, received=saved).merge_into("")
            return Entry(encode_name(message_id), _unreadable_rows(row, record.body, text), text)

    async def find_unreadable(self, database: Database) -> list[int]:
        """Return the numbers of all consumers' pending unreadable rows."""
        query = "SELECT number FROM quorumlog_outbox WHERE is_open = 1 AND url = ?"
        return sorted(number for (number,) in await database.select(query, UNREADABLE_URL))

    async def reparse(self, numbers: Sequence[int], database: Database) -> list[str]:
        """Make the given rows deliverable if the current settings can read them, and return their ids.

        Each row keeps its number, and thus its position. A row that turns out to be a duplicate is deleted.
        """
        await database.limit_lock_waits()
        is_unreadable = f"is_open + 0 = 1 AND url = '{UNREADABLE_URL}'"
        query = f"SELECT number, id, check_back FROM quorumlog_outbox WHERE number IN ({sql_list(numbers)})"  # noqa: S608
        ids, partitions = [], set[str]()
        for number, old_id, check_back in sorted(await database.select(f"{query} AND {is_unreadable}")):
            entry = await self._restore_entry(database, number, Metadata.parse(check_back))
            if entry is None or entry.problem:
                continue
            row: Columns = {
                **entry.rows[0],
                "reason": "",
                "lease": "",
                "failures": 0,
                "due_unix_ms": now_ms(),
            }
            columns = ", ".join(f"{name} = ?" for name in row)
            update = f"UPDATE quorumlog_outbox SET {columns} WHERE number = ? AND {is_unreadable}"  # noqa: S608
            if not await database.execute(update, *row.values(), number):
                continue  # an operator dropped it, or another process read it
            if row["id"] == old_id or await record_received(database, [entry.message_id], self.name):
                ids.append(str(row["id"]))
                partitions.add(parse_partition(str(row["check_back"])))
            else:
                await database.execute("DELETE FROM quorumlog_outbox WHERE number = ?", number)
        for partition in sorted(partitions - {""}):
            await rewind(database, partition)
        return ids

    async def _restore_entry(self, database: Database, number: int, metadata: Metadata) -> Entry | None:
        """Return the entry for an unreadable row's record, or None if it is not ours or was not kept."""
        if metadata.url != consumer_url(self.name, self.source) or not metadata.received:
            return None
        saved = json.loads(metadata.received)
        if "headers" not in saved and not self.url:
            return None
        rows = await database.select("SELECT payload FROM quorumlog_outbox WHERE number = ?", number)
        if not rows:
            return None
        message_id, key = (saved[name].encode(errors="surrogateescape") for name in ("id", "key"))
        trace = {"traceparent": metadata.traceparent, "tracestate": metadata.tracestate}
        record = Record(
            message_id, key, b64decode(rows[0][0]), saved.get("headers", trace), "", saved["partition"]
        )
        return self.entry(record) if "headers" in saved else self._entry(record, record)

    def with_settings(self, message: Message) -> Message:
        """Apply this consumer's current settings to a message. Unset settings keep their stored values."""
        if self.url and not message.url.startswith(CONSUMER_SCHEME):
            return message
        _, mark, metadata = message.check_back.partition("#")
        return message._replace(
            url=self.url or message.url,
            reverse_url=(self.reverse or message.reverse_url) if message.is_reversible else "",
            check_back=(self.check_back.partition("#")[0] or message.check_back_url) + mark + metadata,
            failures_max=self.failures_max,
            successors=tuple(map(self.with_settings, message.successors)),
        )

    async def check_tables(self, database: Database) -> None:
        """Raise the driver's error unless the database could store a message."""
        await check_table(database)
        await check_barrier(database)

    async def store(self, entries: Sequence[Entry], database: Database) -> None:
        """Insert the entries that are not duplicates, in the caller's transaction."""
        await database.limit_lock_waits()
        unique: dict[str, Entry] = {}
        for entry in entries:
            unique.setdefault(entry.message_id, entry)
        new_ids = await record_received(database, unique, self.name)
        rows = [row for entry in unique.values() if entry.message_id in new_ids for row in entry.rows]
        for is_small, run in groupby(rows, lambda row: len(str(row["payload"])) <= _SMALL_PAYLOAD_BYTES):
            for statement in [list(run)] if is_small else [[row] for row in run]:
                await insert(database, statement)


def _encode_received(record: Record, row: Columns) -> str:
    """Return as JSON the `ReceivedMessage` fields that the row cannot supply, or "" if there are none."""
    fields: dict[str, object] = {}
    for name, column, value in (("id", "id", record.id), ("key", "message_key", record.key)):
        if value and without_consumer(str(row[column])).encode() != value:  # it is long, or binary
            fields[name] = _text(value)
    if record.key == record.id:  # the row looks like one without a key
        fields["key"] = _text(record.key)
    headers = {name: _text(header) for name, header in record.headers.items()}
    return json.dumps({"headers": headers, **fields}) if headers or fields else ""


def _encode_unreadable(original: Record, message_id: bytes) -> str:
    """Serialize an unreadable record without its body. If the headers are too large, keep the id instead."""
    fields = {"key": _text(original.key), "partition": original.partition}
    headers = {name: _text(header) for name, header in original.headers.items()}
    forms = {"id": _text(original.id), "headers": headers}, {"id": _text(message_id)}
    texts = (json.dumps(fields | form) for form in forms)
    return next((text for text in texts if len(quote_plus(text)) <= _METADATA_BYTES_MAX), "")


def received(message: Message) -> ReceivedMessage:
    """Return the metadata that the broker delivered with the payload."""
    key = "" if message.message_key == message.id else without_consumer(message.message_key)
    fields = {"id": without_consumer(message.id), "key": key, "headers": {}}
    return ReceivedMessage(**fields | json.loads(message.metadata.received or "{}"))


def _text(value: object) -> str:
    return value.decode(errors="surrogateescape") if isinstance(value, bytes | bytearray) else str(value)


def _payload(record: Record) -> str:
    """Return the body as JSON in ASCII, which every database can store. Raises ValueError."""
    if record.problem:
        raise ValueError(record.problem)
    if len(record.body) > PAYLOAD_BYTES_MAX:
        raise ValueError(f"its payload has {len(record.body)} bytes, over {PAYLOAD_BYTES_MAX}")
    try:
        text = record.body.decode() or "null"
        json.loads(text, parse_int=str)  # `int` rejects very long numbers
    except ValueError, RecursionError:
        raise ValueError("its payload is not JSON in UTF-8") from None
    return escape_non_ascii(text)


def _unreadable_rows(row: Columns, body: bytes, problem: str) -> list[Columns]:
    """Return rows that keep the body for an operator. They share an id, so `drop` abandons them together."""
    row = row | {"url": UNREADABLE_URL, "due_unix_ms": _NEVER_UNIX_MS}
    first, *others = (
        row | {"payload": b64encode(body[start : start + PAYLOAD_BYTES_MAX]).decode()}
        for start in range(0, len(body) or 1, PAYLOAD_BYTES_MAX)
    )
    return [first | {"reason": problem}, *others]


def process_once(connection: Source, message_id: str | bytes, work: Work, *, consumer: str) -> Json:
    """Run `work` in a new transaction and commit, unless this consumer has processed this message before.

    Acknowledge the message to the broker after this returns.

    Args:
        connection: The consumer's database, as for `Barrier.call`. Call `quorumlog.create_table` on it first.
            If it is asynchronous, await the result.
        message_id: Kafka's `message-id` header, or RabbitMQ's `message_id` property.
        work: Called with a cursor, connection or session. It must neither commit nor roll back.
        consumer: A permanent name for this use of the message, such as its queue or consumer group: up to 128
            characters without spaces. Each name processes a message once. It is the barrier's branch id.

    Returns:
        The result of `work`, or the recorded result for a duplicate.

    Raises:
        ValueError: `message_id` or `consumer` is missing or invalid.
        Exception: Whatever `work` or the database raises. It is safe to retry.
    """
    gid = check_name("message_id", message_id.decode() if isinstance(message_id, bytes) else message_id, 128)
    return Barrier(gid, "msg", check_name("consumer", consumer, 128), "action").call(connection, work)
