"""Stores what a `Consumer` receives in its own outbox table, as messages to its own service.

A row's URL names the consumer and its source. The row has none of the consumer's settings: the process that
delivers it uses those that it has then. A relay of release 0.10.0 or earlier can therefore neither deliver
nor reverse it. The rows that such a release has stored have HTTP URLs. A function gets those too. A
consumer with a URL calls the stored ones, which alone tell the sources of one name apart.

Each row is inserted together with the barrier row of `process_once`, which discards duplicates.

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

from ..._protocol.trace_context import read_trace
from ...barrier_batches import check_barrier, record_received
from ...databases import Database
from ...transactions import new_gid
from ..brokers.interface import Record
from ..destinations import PAYLOAD_BYTES_MAX
from ..names import CONSUMER_SCHEME, UNREADABLE_URL, as_name, consumer_url, with_consumer, without_consumer
from ..relay.leases import check_table
from ..table import Message, insert, trace_metadata

_SMALL_PAYLOAD_BYTES: Final = 8 << 10
"""Such rows share a statement. Larger ones could exceed MySQL's `max_allowed_packet` together."""
_METADATA_BYTES_MAX: Final = 60_000
"""MySQL's column holds 65,535, and a reversal adds its reason."""
_NEVER_UNIX_MS: Final = 1 << 52
_NON_ASCII: Final = re.compile(r"[^\x00-\x7f]+")

Columns: TypeAlias = dict[str, str | int]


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
        metadata = trace_metadata(read_trace(record.headers))._replace(consumer=self.name)
        row: Columns = {
            "id": with_consumer(message_id, self.name),
            "message_key": with_consumer(record.key or message_id, self.name),
            "url": consumer_url(self.name, self.source),
            "reverse_url": "",
            "failures_max": self.failures_max,
            "may_have_arrived": int(not self.url),  # asking a function's barrier costs nothing
        }
        try:
            details = metadata._replace(
                reversible=bool(self.reverse), tombstone=not record.body, url=self.url
            )
            check_back = details._replace(received="" if self.url else _as_received(record, row)).added_to("")
            if len(check_back) > _METADATA_BYTES_MAX:
                raise ValueError(f"its headers need over {_METADATA_BYTES_MAX} bytes")
            return Entry(as_name(message_id), [row | {"check_back": check_back, "payload": _payload(record)}])
        except ValueError as problem:
            text = f"the message cannot be delivered: {problem}"
            row["check_back"] = metadata._replace(problem=text).added_to("")
            return Entry(as_name(message_id), _unreadable(row, record.body, text), text)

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


def _as_received(record: Record, row: Columns) -> str:
    """Return what a function gets with a message and its row does not tell, as JSON; "" if nothing."""
    fields: dict[str, object] = {}
    for name, column, value in (("id", "id", record.id), ("key", "message_key", record.key)):
        if value and without_consumer(str(row[column])).encode() != value:  # it is long, or binary
            fields[name] = _text(value)
    if record.key == record.id:  # the row looks like one without a key
        fields["key"] = _text(record.key)
    headers = {name: _text(each) for name, each in record.headers.items()}
    return json.dumps({"headers": headers, **fields}) if headers or fields else ""


def received(message: Message) -> ReceivedMessage:
    """Return what the broker has delivered beside the payload."""
    key = "" if message.message_key == message.id else without_consumer(message.message_key)
    fields = {"id": without_consumer(message.id), "key": key, "headers": {}}
    return ReceivedMessage(**fields | json.loads(message.metadata.received or "{}"))


def _text(value: object) -> str:
    return value.decode(errors="surrogateescape") if isinstance(value, bytes | bytearray) else str(value)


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
    row = row | {"url": UNREADABLE_URL, "due_unix_ms": _NEVER_UNIX_MS}
    first, *others = (
        row | {"payload": b64encode(body[start : start + PAYLOAD_BYTES_MAX]).decode()}
        for start in range(0, len(body) or 1, PAYLOAD_BYTES_MAX)
    )
    return [first | {"reason": problem}, *others]
