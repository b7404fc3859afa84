"""Stores what a `Consumer` receives in its own outbox table, as messages to its own service.

A row's URL names the consumer and its source. The row has none of the consumer's settings: the process that
delivers it uses those that it has then. A relay of release 0.10.0 or earlier can therefore neither deliver
nor reverse it. The rows that such a release has stored have HTTP URLs. A function gets those too. A
consumer with a URL calls the stored ones, which alone tell the sources of one name apart.

Each row is inserted together with the barrier row of `process_once`, which discards duplicates. A reader
always continues with the oldest record that is not acknowledged. So the rows of a key are inserted in the
broker's order, even if two readers hold the same records after a rebalance: one waits for the other's commit.

    the consumer crashes                     what is left
    ---------------------------------------  ------------------------------------------------------
    before it has committed a batch          the records, which the broker delivers again
    before it has acknowledged the batch     the rows, and records that are discarded as duplicates
    later                                    the rows, which wait for any process of that name

A record that cannot be delivered is stored too, in base64, and is never due. Like any stuck message, it is
listed with its reason, and blocks only its key.
"""

from __future__ import annotations

import json
import re
from base64 import b64encode
from collections.abc import Mapping, Sequence
from itertools import groupby
from typing import Final, NamedTuple, TypeAlias

from .._protocol.trace_context import read_trace, trace_fields
from ..barrier_batches import check_barrier, record_received
from ..databases import Database
from ..transactions import new_gid
from .destinations import PAYLOAD_BYTES_MAX
from .leases import check_table
from .names import CONSUMER_SCHEME, as_name, consumer_url, with_consumer, without_consumer
from .table import AttemptResult, Message, insert, with_metadata

UNREADABLE_URL: Final = "unreadable://"
"""The URL of a record that cannot be delivered."""

BATCH_RECORDS_MAX: Final = 100
BATCH_BYTES_MAX: Final = 4 << 20
"""A batch ends at either limit. It is one transaction, for which other writers of SQLite have to wait."""

_SMALL_PAYLOAD_BYTES: Final = 8 << 10
"""Such rows share a statement. Larger ones could exceed MySQL's `max_allowed_packet` together."""
_METADATA_BYTES_MAX: Final = 60_000
"""MySQL's column holds 65,535, and a reversal adds its reason."""
_NEVER_UNIX_MS: Final = 1 << 52
_NON_ASCII: Final = re.compile(r"[^\x00-\x7f]+")

Columns: TypeAlias = dict[str, str | int]


class Record(NamedTuple):
    """A message as a broker delivers it. Any producer may have sent it, so its fields may hold any bytes."""

    id: bytes
    key: bytes
    body: bytes
    headers: Mapping[str, object]
    problem: str = ""
    """Why the reader could not decode all of it, so that it must not be delivered."""


class ReceivedMessage(NamedTuple):
    """What a consumer's function gets as its third argument, if it has one.

    Text that is not UTF-8 has surrogate escapes, so `.encode(errors="surrogateescape")` restores its bytes.

    Attributes:
        id: The id by which duplicates are recognized, such as the one that `outbox.add` returned.
        key: Its ordering key, or "".
        headers: Its headers, except for those that carry its id and its key.
    """

    id: str
    key: str
    headers: Mapping[str, str]


class Entry(NamedTuple):
    """A record that is ready to be stored."""

    message_id: str
    rows: list[Columns]
    problem: str = ""
    """Why it cannot be delivered."""


class Inbox(NamedTuple):
    """The settings of one consumer. No URL comes from a record."""

    name: str
    source: str
    url: str
    """That of the participant; "" if the consumer has a function."""
    reverse: str
    check_back: str
    failures_max: int

    def entry(self, record: Record) -> Entry:
        """Return the rows for a record. There are several only for one that is too large for a statement."""
        message_id = record.id or new_gid().encode()
        metadata = {"consumer": self.name, **trace_fields(read_trace(record.headers))}
        row: Columns = {
            "id": with_consumer(message_id, self.name),
            "message_key": with_consumer(record.key or message_id, self.name),
            "url": consumer_url(self.name, self.source),
            "reverse_url": "",
            "failures_max": self.failures_max,
            "may_have_arrived": int(not self.url),  # asking a function's barrier costs nothing
        }
        try:
            check_back = with_metadata("", metadata | self._details(record, row))
            if len(check_back) > _METADATA_BYTES_MAX:
                raise ValueError(f"its headers need over {_METADATA_BYTES_MAX} bytes")
            return Entry(as_name(message_id), [row | {"check_back": check_back, "payload": _payload(record)}])
        except ValueError as problem:
            text = f"the message cannot be delivered: {problem}"
            row["check_back"] = with_metadata("", metadata)
            return Entry(as_name(message_id), _unreadable(row, record.body, text), text)

    def _details(self, record: Record, row: Columns) -> dict[str, str]:
        """Return the metadata that only some messages have. Headers are kept only for a function."""
        details = {"reversible": "1" * bool(self.reverse), "tombstone": "1" * (not record.body)}
        details["url"] = self.url  # only for `shown_url`
        if not self.url:
            fields: dict[str, object] = {
                "headers": {name: _text(each) for name, each in record.headers.items()}
            }
            for name, column, value in (("id", "id", record.id), ("key", "message_key", record.key)):
                if value and without_consumer(str(row[column])).encode() != value:  # it is long, or binary
                    fields[name] = _text(value)
            if record.key == record.id:  # the row looks like one without a key
                fields["key"] = _text(record.key)
            details["received"] = json.dumps(fields) * (len(fields) > 1 or bool(record.headers))
        return {name: value for name, value in details.items() if value}

    def with_settings(self, message: Message) -> Message:
        """Return a message of this consumer with its present settings. Those that it lacks stay as stored."""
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
        firsts: dict[str, Entry] = {}
        for entry in entries:
            firsts.setdefault(entry.message_id, entry)
        new_ids = await record_received(database, firsts, self.name)
        rows = [row for entry in firsts.values() if entry.message_id in new_ids for row in entry.rows]
        for is_small, run in groupby(rows, lambda row: len(str(row["payload"])) <= _SMALL_PAYLOAD_BYTES):
            for statement in [list(run)] if is_small else [[row] for row in run]:
                await insert(database, statement)


def received(message: Message) -> ReceivedMessage:
    """Return what the broker has delivered beside the payload."""
    key = "" if message.message_key == message.id else without_consumer(message.message_key)
    fields = {"id": without_consumer(message.id), "key": key, "headers": {}}
    return ReceivedMessage(**fields | json.loads(message.metadata.get("received", "{}")))


def _text(value: object) -> str:
    return value.decode(errors="surrogateescape") if isinstance(value, bytes | bytearray) else str(value)


class Unreadable:
    """The transport for `unreadable://`. It runs only after an operator's `retry`, and repeats the reason."""

    async def close(self) -> None:
        pass

    async def deliver(self, message: Message) -> AttemptResult:
        return AttemptResult("", message.metadata["problem"], was_sent=False)


def _payload(record: Record) -> str:
    """Return the body as JSON in ASCII, which every database can store. Raises ValueError."""
    if record.problem:
        raise ValueError(record.problem)
    if not record.id:
        raise ValueError(
            "it has no readable message_id, so its duplicates cannot be recognized. Let its producer"
            " set one, or name the header that has it with id_header"
        )
    if len(record.body) > PAYLOAD_BYTES_MAX:
        raise ValueError(f"its payload has {len(record.body)} bytes, over {PAYLOAD_BYTES_MAX}")
    try:
        text = record.body.decode() or "null"
        json.loads(text, parse_int=str)  # `int` refuses very long numbers
    except (ValueError, RecursionError):
        raise ValueError("its payload is not JSON in UTF-8") from None
    return text if text.isascii() else _NON_ASCII.sub(lambda found: json.dumps(found[0])[1:-1], text)


def _unreadable(row: Columns, body: bytes, problem: str) -> list[Columns]:
    """Return rows that keep the body for an operator. They share an id, so `drop` abandons them together."""
    row = row | {
        "url": UNREADABLE_URL,
        "check_back": with_metadata(str(row["check_back"]), {"problem": problem}),
        "due_unix_ms": _NEVER_UNIX_MS,
    }
    first, *others = (
        row | {"payload": b64encode(body[start : start + PAYLOAD_BYTES_MAX]).decode()}
        for start in range(0, len(body) or 1, PAYLOAD_BYTES_MAX)
    )
    return [first | {"reason": problem}, *others]
