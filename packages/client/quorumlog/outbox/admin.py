"""Administration of an outbox: reports its backlog, and retries or drops messages."""

from collections.abc import Awaitable, Mapping, Sequence
from functools import partial
from itertools import groupby
from typing import Any, Final, NamedTuple, overload

from .._protocol.redaction import redact
from ..databases import AsyncSource, Database, Source, transact, use
from ..databases.statements import sql_list
from .metadata import Metadata, partition_prefix
from .names import UNREADABLE_URL, consumer_of
from .table import KEEP_S, RETRY_NOW, display_url, insert, now_ms, run_transaction

STUCK_MAX: Final = 100
"""The maximum number of stuck messages in one status report."""
_IS_UNREADABLE: Final = f"CASE WHEN url = '{UNREADABLE_URL}' THEN 1 ELSE 0 END"

DROP_ROWS: Final = 1_000
"""Unreadable rows dropped per transaction. On SQLite, other writers block meanwhile."""
_DROP: Final = "UPDATE quorumlog_outbox SET state = 'dropped', is_open = 0, lease = '', due_unix_ms = ?"
_COPIED_COLUMNS: Final = ("id", "message_key", "url", "payload", "check_back", "reverse_url", "failures_max")


class Stuck(NamedTuple):
    """A pending message whose last attempt did not succeed. It blocks the later messages of its key.

    A keyless message received by a consumer with the default `concurrency` blocks its whole partition.

    Attributes:
        id: The message id, for `retry` and `drop`.
        key: The ordering key, or "".
        url: The destination, with query values masked.
        state: "waiting" (for delivery), "asking" (checking back) or "reversing" (compensating).
        failures: The number of failed attempts in this state.
        reason: The last error.
        behind: How many later messages it blocks.
    """

    id: str
    key: str
    url: str
    state: str
    failures: int
    reason: str
    behind: int


class Status(NamedTuple):
    """The backlog of an outbox.

    Attributes:
        waiting: The number of pending messages.
        oldest_s: The age of the oldest pending message in seconds, or 0 if there is none.
        stuck: Each key's oldest pending message whose last attempt did not succeed, oldest first. Limited to
            100, with unreadable records omitted first.
    """

    waiting: int
    oldest_s: float
    stuck: list[Stuck]


class Backlog(NamedTuple):
    """The data that `outbox list` prints."""

    status: Status
    has_more_stuck: bool
    unreadable: int
    """The number of pending records that are unreadable."""


@overload
def status(connection: AsyncSource) -> Awaitable[Status]: ...
@overload
def status(connection: Source) -> Status: ...
def status(connection: Source) -> Status | Awaitable[Status]:
    """Return the backlog: how many messages are pending, the age of the oldest, and which are stuck and why.

    Args:
        connection: The database, as for `Barrier.call`. If it is asynchronous, await the result.
    """

    async def read_status(database: Database) -> Status:
        return (await read_backlog(database)).status

    result: Status | Awaitable[Status] = use(connection, read_status)
    return result


async def read_backlog(database: Database) -> Backlog:
    database.is_read_only = True
    return await transact(database, _read)


async def _read(database: Database) -> Backlog:
    [(waiting, oldest, unreadable)] = await database.select(
        "SELECT COUNT(*), MIN(created_unix_ms),"  # noqa: S608 - constants
        f" COUNT(CASE WHEN reason <> '' AND url = '{UNREADABLE_URL}' THEN 1 END)"
        " FROM quorumlog_outbox WHERE is_open = 1"
    )
    key = "+message_key" if database.is_sqlite else "message_key"  # the index would cause random reads
    heads = await database.select(
        f"SELECT MIN(number) FROM quorumlog_outbox WHERE is_open = 1 AND reason <> '' GROUP BY {key}"  # noqa: S608
        f" ORDER BY MIN({_IS_UNREADABLE}), MIN(number) LIMIT {STUCK_MAX + 1}"
    )
    stuck = await _describe_stuck(database, [number for (number,) in heads[:STUCK_MAX]]) if heads else []
    age_s = max(0, now_ms() - oldest) / 1000 if waiting else 0.0
    return Backlog(Status(waiting, age_s, stuck), len(heads) > STUCK_MAX, unreadable)


async def _describe_stuck(database: Database, numbers: Sequence[int]) -> list[Stuck]:
    """Describe the given rows. A partition's oldest keyless row blocks all later rows."""
    # SQLite stores any bytes as text, and its driver would fail the whole query for one damaged row.
    texts = "message_key, url, check_back"
    if database.is_sqlite and await database.select("PRAGMA encoding") == [("UTF-8",)]:
        texts = "CAST(message_key AS BLOB), CAST(url AS BLOB), CAST(check_back AS BLOB)"
    rows = await database.select(
        f"SELECT number, id, {texts}, state, failures, reason FROM quorumlog_outbox"  # noqa: S608 - names
        f" WHERE number IN ({sql_list(numbers)}) AND is_open + 0 = 1 AND reason <> '' ORDER BY number"
    )
    details, blockers = {}, dict[str, int]()
    for row in rows:
        number, message_id, key, url, check_back, state, failures, reason = map(_decode, row)
        key = "" if key == message_id else key
        details[number] = (message_id, key, display_url(url, check_back), state, failures, redact(reason))
        if (metadata := Metadata.parse(check_back)).keyless:
            blockers.setdefault(partition_prefix(metadata.partition), number)
    behind = await _count_by_key(database, numbers) | await _count_by_partition(database, blockers)
    return [Stuck(*fields, behind.get(number, 0)) for number, fields in details.items()]


async def _count_by_key(database: Database, numbers: Sequence[int]) -> dict[int, int]:
    """Count the later messages with the same key as each row."""
    join = "CROSS JOIN" if database.is_sqlite else "JOIN"  # stops SQLite from scanning `later` first
    counts = await database.select(
        f"SELECT stuck.number, COUNT(*) FROM quorumlog_outbox stuck {join} quorumlog_outbox later"  # noqa: S608
        " ON later.is_open = 1 AND later.message_key = stuck.message_key AND later.number > stuck.number"
        f" WHERE stuck.number IN ({sql_list(numbers)}) GROUP BY stuck.number"
    )
    return dict(counts)


async def _count_by_partition(database: Database, blockers: Mapping[str, int]) -> dict[int, int]:
    """Count the later messages in each row's partition. `blockers` maps partition prefixes to rows."""
    counts: dict[int, int] = {}
    for length, group in groupby(sorted(blockers, key=len), len):
        prefixes = list(group)
        cases = " ".join(f"WHEN ? THEN {blockers[prefix]:d}" for prefix in prefixes)
        blocker = f"CASE SUBSTR(check_back, 1, {length}) {cases} END"
        query = (
            f"SELECT blocker, COUNT(*) FROM (SELECT number, {blocker} AS blocker FROM quorumlog_outbox"  # noqa: S608
            " WHERE is_open = 1) pending WHERE number > blocker GROUP BY blocker"
        )
        counts |= await database.select(query, *prefixes)
    return counts


def _decode(value: Any) -> Any:
    return value.decode(errors="replace") if isinstance(value, bytes) else value


@overload
def retry(connection: AsyncSource, message_id: str, *, dropped: bool = False) -> Awaitable[bool]: ...
@overload
def retry(connection: Source, message_id: str, *, dropped: bool = False) -> bool: ...
def retry(connection: Source, message_id: str, *, dropped: bool = False) -> bool | Awaitable[bool]:
    """Skip the backoff of a message, so that a relay retries it at its next poll.

    Args:
        connection: The database, as for `Barrier.call`. If it is asynchronous, await the result.
        message_id: The id that `add` returned, or that `status` lists.
        dropped: Also reopen the message if it was dropped. It is queued behind the pending messages of its
            key, and still takes effect only once. A message that is unreadable, or whose reversal had
            started, stays dropped.

    Returns:
        Whether the message is pending now.
    """

    async def make_due(database: Database) -> bool:
        """Make the message due now, unless it is leased and thus already in flight."""
        if dropped:
            await _reopen(database, message_id)
        await database.execute(
            "UPDATE quorumlog_outbox SET due_unix_ms = ? WHERE id = ? AND is_open = 1 AND lease = ''",
            RETRY_NOW,
            message_id,
        )
        return await _is_open(database, message_id)

    return run_transaction(connection, make_due)


@overload
def drop(connection: AsyncSource, message_id: str) -> Awaitable[bool]: ...
@overload
def drop(connection: Source, message_id: str) -> bool: ...
def drop(connection: Source, message_id: str) -> bool | Awaitable[bool]:
    """Abandon a message without compensation, which unblocks the next one of its key.

    An attempt that is already in flight may still succeed. `retry` can reopen the message until its row is
    deleted, after a week.

    Args:
        connection: The database, as for `Barrier.call`. If it is asynchronous, await the result.
        message_id: The id that `add` returned, or that `status` lists.

    Returns:
        Whether the message was still pending.
    """

    async def abandon(database: Database) -> bool:
        was_open = await _is_open(database, message_id)
        await database.execute(f"{_DROP} WHERE id = ? AND is_open = 1", _expiry_ms(), message_id)
        return was_open

    return run_transaction(connection, abandon)


def drop_unreadable(connection: Source, consumer: str) -> Any:
    """Abandon the unreadable records of a consumer. Return their number, or an awaitable of it.

    Rows are dropped newest first, so this terminates even while more arrive. If it is interrupted, a
    multi-row record still has its first row, which `status` lists.
    """
    is_unreadable = f"is_open + 0 = 1 AND url = '{UNREADABLE_URL}'"

    async def drop_page(before: int, database: Database) -> tuple[int, int]:
        """Return the number of records dropped, and the next page's upper bound, or 0 if there is none."""
        await database.limit_lock_waits()
        rows = await database.select(
            f"SELECT number, id, reason FROM quorumlog_outbox WHERE number < ? AND {is_unreadable}"  # noqa: S608
            f" ORDER BY number DESC LIMIT {DROP_ROWS}",
            before,
        )
        owned = {number: reason for number, message_id, reason in rows if consumer_of(message_id) == consumer}
        if owned:
            update = f"{_DROP} WHERE number IN ({sql_list(owned)}) AND {is_unreadable}"
            await database.execute(update, _expiry_ms())
        return sum(map(bool, owned.values())), rows[-1][0] if len(rows) == DROP_ROWS else 0

    async def drop_all(database: Database) -> int:
        total, before = 0, (1 << 63) - 1
        while before:
            count, before = await transact(database, partial(drop_page, before))
            total += count
        return total

    return use(connection, drop_all)


def _expiry_ms() -> int:
    return now_ms() + int(KEEP_S * 1000)


async def _reopen(database: Database, message_id: str) -> None:
    """Reinsert a dropped message. Under its old number, it could run alongside a later one of its key."""
    dropped = "FROM quorumlog_outbox WHERE state = 'dropped'"
    query = f"SELECT number, {', '.join(_COPIED_COLUMNS)} {dropped} AND id = ?"
    for number, *values in await database.select(query, message_id):
        row = dict(zip(_COPIED_COLUMNS, values, strict=True))
        if row["url"] == UNREADABLE_URL or Metadata.parse(row["check_back"]).cause:
            continue
        if await database.execute(f"DELETE {dropped} AND number = ?", number):  # false if already reopened
            await insert(database, [row | {"may_have_arrived": 1}])


async def _is_open(database: Database, message_id: str) -> bool:
    rows = await database.select(
        "SELECT number FROM quorumlog_outbox WHERE id = ? AND is_open = 1", message_id
    )
    return bool(rows)
