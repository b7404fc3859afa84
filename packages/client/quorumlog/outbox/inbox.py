"""Stores what a `Consumer` receives in its own outbox table, as messages to its own service.

The rows are like any others, so every relay delivers, retries and reverses them, also one of an older
release. Each is inserted together with the barrier row of `process_once`, which discards duplicates. A reader
always continues with the oldest record that is not acknowledged. So the rows of a key are inserted in the
broker's order, even if two readers hold the same records after a rebalance: one waits for the other's commit.

    the consumer crashes                     what is left
    ---------------------------------------  ------------------------------------------------------
    before it has committed a batch          the records, which the broker delivers again
    before it has acknowledged the batch     the rows, and records that are discarded as duplicates
    later                                    the rows, which wait for any relay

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
from ..barrier import Barrier
from ..databases import Database
from ..outcomes import STORED
from ..tables.definitions import BARRIER
from ..transactions import new_gid
from .destinations import PAYLOAD_BYTES_MAX
from .names import as_name, with_consumer
from .table import AttemptResult, Message, insert, insert_rows, markers, now_ms, with_metadata

UNREADABLE: Final = "unreadable"
"""The URL scheme of a record that cannot be delivered."""

BATCH_RECORDS_MAX: Final = 100
BATCH_BYTES_MAX: Final = 4 << 20
"""A batch ends at either limit. It is one transaction, for which other writers of SQLite have to wait."""

_SMALL_PAYLOAD_BYTES: Final = 8 << 10
"""Such rows share a statement. Larger ones could exceed MySQL's `max_allowed_packet` together."""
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


class Entry(NamedTuple):
    """A record that is ready to be stored."""

    message_id: str
    rows: list[Columns]


class Inbox(NamedTuple):
    """The settings with which one consumer stores its records. No URL comes from a record."""

    name: str
    url: str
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
            "url": self.url,
            "reverse_url": self.reverse,
            "check_back": with_metadata(self.check_back, metadata),
            "failures_max": self.failures_max,
        }
        try:
            rows = [row | {"payload": _payload(record)}]
        except ValueError as problem:
            rows = _unreadable(row, record.body, f"the message cannot be delivered: {problem}")
        return Entry(as_name(message_id), rows)

    async def store(self, entries: Sequence[Entry], database: Database) -> None:
        """Insert the entries that are not duplicates, in the caller's transaction."""
        await database.limit_lock_waits()
        key = {"branch_id": self.name, "op": "action", "barrier_id": "01"}
        new: dict[str, Entry] = {}
        for entry in entries:
            new.setdefault(entry.message_id, entry)
        for (message_id,) in await database.select(
            f"SELECT gid FROM dtm_barrier WHERE gid IN ({markers(new)})"  # noqa: S608 - markers
            " AND branch_id = ? AND op = ? AND barrier_id = ?",
            *(*new, *key.values()),
        ):
            del new[message_id]
            await Barrier(message_id, STORED, self.name, "action").rewrite(database)  # a standby may lack it
        done: Columns = {"trans_type": STORED, "reason": "action", "answer": "null"}
        done["created_unix_s"] = now_ms() // 1000
        await insert_rows(database, BARRIER.name, [{"gid": gid, **key, **done} for gid in new])
        rows = [row for entry in new.values() for row in entry.rows]
        for is_small, run in groupby(rows, lambda row: len(str(row["payload"])) <= _SMALL_PAYLOAD_BYTES):
            for statement in [list(run)] if is_small else [[row] for row in run]:
                await insert(database, statement)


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
        raise ValueError("it has no readable message_id, so its duplicates cannot be recognized")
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
        "url": f"{UNREADABLE}://",
        "reverse_url": "",
        "check_back": with_metadata(str(row["check_back"]), {"problem": problem}),
        "due_unix_ms": _NEVER_UNIX_MS,
    }
    first, *others = (
        row | {"payload": b64encode(body[start : start + PAYLOAD_BYTES_MAX]).decode()}
        for start in range(0, len(body) or 1, PAYLOAD_BYTES_MAX)
    )
    return [first | {"reason": problem}, *others]
