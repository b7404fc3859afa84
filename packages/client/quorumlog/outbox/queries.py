"""Message lookups. Every query uses an index, so none scans the table."""

from collections.abc import Awaitable, Sequence
from typing import Any, Final, NamedTuple, overload

from .._protocol.redaction import redact
from ..barrier import check_name
from ..databases import AsyncSource, Database, Source, transact, use
from ..databases.statements import sql_list
from ..outcomes import PAGE_MAX
from .metadata import Metadata
from .names import CONSUMER_SCHEME, check_consumer, with_consumer, without_consumer
from .reversals import UNKNOWN
from .table import ASKING, REVERSING, display_url, key_range_query, run_transaction

_PROCESSING_URLS: Final = ("http://", "https://", "topic://", CONSUMER_SCHEME)
"""Destinations that respond when the work is done. The others respond when they have stored the message."""


class MessageInfo(NamedTuple):
    """The state of one message in an outbox table.

    Attributes:
        number: The position in the table. Pass the last one as `after` to get the next page.
        id: The id, for `retry` and `drop`. A message received by a `Consumer` has the id `ID@CONSUMER`.
        key: The ordering key, or "".
        consumer: The name of the `Consumer` that received it, or "" for a message that this service added.
        url: The destination, with query values masked. For a received message, this is the participant's URL
            at the time it was stored, or `consumer://NAME/kafka/TOPIC` or similar for a function.
        state: "waiting"; "delivered" to a broker or to the cluster, which does not mean that it was
            processed; "processed"; "asking" whether it was processed; "reversing"; "reversed"; or "dropped".
        attempts: The number of delivery attempts whose result was recorded.
        cause: Why it is or was being reversed: "refused", "failed" or "unknown". Otherwise "".
        reason: The consumer's text for a refusal, or else the last error. "" after a success.
        created_unix_s: When it was stored, in seconds since the Unix epoch.
    """

    number: int
    id: str
    key: str
    consumer: str
    url: str
    state: str
    attempts: int
    cause: str
    reason: str
    created_unix_s: float


class _Row(NamedTuple):
    """A table row. Field names are column names."""

    number: int
    id: str
    message_key: str
    url: str
    check_back: str
    state: str
    failures: int
    reason: str
    created_unix_ms: int


@overload
def find(
    connection: AsyncSource,
    message_id: str | None = None,
    *,
    key: str | int | None = None,
    consumer: str = "",
    after: int = 0,
    limit: int = 100,
) -> Awaitable[list[MessageInfo]]: ...
@overload
def find(
    connection: Source,
    message_id: str | None = None,
    *,
    key: str | int | None = None,
    consumer: str = "",
    after: int = 0,
    limit: int = 100,
) -> list[MessageInfo]: ...
def find(
    connection: Source,
    message_id: str | None = None,
    *,
    key: str | int | None = None,
    consumer: str = "",
    after: int = 0,
    limit: int = 100,
) -> list[MessageInfo] | Awaitable[list[MessageInfo]]:
    """Look messages up by id or by key, or list all of them. Returns one page, oldest first.

    A finished message is deleted after the relay's `keep_s`, so an empty result does not prove that a message
    never existed.

    Args:
        connection: The database, as for `Barrier.call`. If it is asynchronous, await the result.
        message_id: The id that `add` returned, or that `status` lists.
        key: The key that was passed to `add`.
        consumer: Search for the id or key among the messages received by the `Consumer` with this name. By
            default, search the messages that this service added.
        after: The `number` of the last message of the previous page. By default, start at the beginning.
        limit: The page size, from 1 to 1,000. Defaults to 100.

    Raises:
        ValueError: An argument is invalid, both `message_id` and `key` are given, or `consumer` has neither.
    """
    if not 0 < limit <= PAGE_MAX or not 0 <= after < 1 << 63:
        raise ValueError(f"limit must be from 1 to {PAGE_MAX}, and `after` must be a message number")
    if message_id is not None and key is not None:
        raise ValueError("pass an id or a key, not both")
    if consumer and message_id is None and key is None:
        raise ValueError("searching by consumer requires an id or a key")
    stored_id, stored_key = _to_stored_name("id", message_id, consumer), _to_stored_name("key", key, consumer)

    async def read(database: Database) -> list[_Row]:
        if stored_key:
            return await _select_by_key(database, stored_key, after, limit)
        if stored_id:
            return [row for row in await _select(database, "id = ?", stored_id) if row.number > after]
        return await _select(database, "number > ? ORDER BY number LIMIT ?", after, limit)

    async def query_rows(database: Database) -> list[MessageInfo]:
        database.is_read_only = True
        return [_to_info(row) for row in sorted(await transact(database, read))[:limit]]

    result: list[MessageInfo] | Awaitable[list[MessageInfo]] = use(connection, query_rows)
    return result


def read_payloads(connection: Source, messages: Sequence[MessageInfo]) -> Any:
    """Return the messages' stored payloads by number, or an awaitable of them."""

    async def read(database: Database) -> dict[int, str]:
        numbers = sql_list(message.number for message in messages)
        query = f"SELECT number, payload FROM quorumlog_outbox WHERE number IN ({numbers})"  # noqa: S608
        return dict(await database.select(query))

    return run_transaction(connection, read) if messages else {}


def _to_stored_name(what: str, value: str | int | None, consumer: str) -> str:
    if value is None:
        return ""
    if not consumer or value == "":
        return check_name(f"the {what}", str(value), 128)
    return with_consumer(str(value).encode(errors="surrogateescape"), check_consumer(consumer))


async def _select_by_key(database: Database, key: str, after: int, limit: int) -> list[_Row]:
    """Return up to `limit` pending rows and `limit` finished rows with this key.

    The index begins with `is_open`, so this takes two queries. Pending rows are read first, so that a message
    that finishes in between is not missed.
    """
    hint, condition, values = key_range_query(database, key, after)
    rows: dict[int, _Row] = {}
    for is_open in (1, 0):
        page = await _select(
            database, f"is_open = {is_open} AND {condition} LIMIT ?", *values, limit, hint=hint
        )
        rows |= {row.number: row for row in page}
    return list(rows.values())


async def _select(database: Database, condition: str, *values: str | int, hint: str = "") -> list[_Row]:
    query = f"SELECT {', '.join(_Row._fields)} FROM quorumlog_outbox {hint} WHERE {condition}"  # noqa: S608
    rows: list[Any] = await database.select(query, *values)
    return list(map(_Row._make, rows))


def _to_info(row: _Row) -> MessageInfo:
    metadata = Metadata.parse(row.check_back)
    consumer = metadata.consumer
    key = "" if row.message_key == row.id else row.message_key
    state, attempts, cause, reason = row.state, row.failures, "", row.reason
    if state == "sent":
        state = "processed" if row.url.lower().startswith(_PROCESSING_URLS) else "delivered"
        attempts += 1
    elif state in (ASKING, REVERSING, "reversed"):
        attempts = 1  # `failures` now counts check-backs or compensations
        if state != ASKING:
            cause, reason = metadata.cause or UNKNOWN, metadata.reason
    url = display_url(row.url, row.check_back)
    return MessageInfo(
        *(row.number, row.id, without_consumer(key) if consumer else key, consumer, url),
        *(state, metadata.attempts or attempts, cause, redact(reason), row.created_unix_ms / 1000),
    )
