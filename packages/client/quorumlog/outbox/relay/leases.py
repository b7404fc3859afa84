"""The relay's side of the table: lease due messages, record the results of attempts, and delete old rows."""

import secrets
from collections.abc import Iterable, Mapping, Sequence
from itertools import takewhile
from typing import Final, NamedTuple

from ..._protocol.backoff import backoff_s
from ...databases import Database
from ...databases.statements import sql_list
from ..metadata import Metadata
from ..results import AttemptResult, ResultKind
from ..reversals import FAILED, REFUSED
from ..table import (
    ASKING,
    FINAL_STATES,
    MESSAGE_COLUMNS,
    REVERSING,
    WAITING,
    Message,
    key_range_query,
    now_ms,
    payload_bytes,
    printable,
)
from .fairness import Candidate
from .scanner import INTERRUPTED

BACKOFF_S_MAX: Final = 300.0
ONGOING_BACKOFF_S_MAX: Final = 10.0
"""The longest pause before asking again about a message in progress: the coordinator's default interval."""
REMOVE_ROWS: Final = 500
"""Rows to delete per transaction, so that services do not wait long for its locks."""

_NOT_COUNTED: Final = (ResultKind.DEFERRED, ResultKind.ONGOING, ResultKind.UNANSWERED)


async def check_table(database: Database) -> None:
    """Raise the driver's error unless the table can be read and updated."""
    await database.execute("UPDATE quorumlog_outbox SET lease = lease WHERE number = -1")


async def claim(database: Database, candidates: Sequence[Candidate], lease_s: float) -> list[Message]:
    """Lease the candidates that are still unclaimed, and return their messages."""
    if not candidates:
        return []
    lease, until = secrets.token_hex(8), now_ms() + int(lease_s * 1000)
    if interrupted := [candidate for candidate in candidates if candidate.is_interrupted]:
        # Record the interruption, so that a second consecutive one can be detected.
        await _update_candidates(database, interrupted, reason=INTERRUPTED)
    await _update_candidates(database, candidates, lease=lease, due_unix_ms=until)
    rows = await database.select(
        f"SELECT {MESSAGE_COLUMNS} FROM quorumlog_outbox"  # noqa: S608 - names and numbers
        f" WHERE number IN ({sql_list(candidate.number for candidate in candidates)}) AND lease = ?",
        lease,
    )
    claimed = sorted(Message(*row) for row in rows)
    await mark_maybe_delivered(database, claimed)
    return claimed


async def mark_maybe_delivered(database: Database, messages: Iterable[Message]) -> None:
    """Mark messages as possibly delivered, so that after a crash none is reversed without a check-back."""
    if reversible := [
        message.number for message in messages if not message.may_have_arrived and message.is_reversible
    ]:
        await _update(database, reversible, {"may_have_arrived": 1})


async def with_successors(
    database: Database, heads: Sequence[Message], count: int, bytes_max: int
) -> list[Message]:
    """Give each claimed message up to `count` successors: new messages to the same URL, without a gap."""
    is_new = f"reason = '' AND lease = '' AND {payload_bytes(database)} <= {int(bytes_max)}"
    columns = MESSAGE_COLUMNS.replace("payload", f"CASE WHEN {is_new} THEN payload END AS payload")
    queries, values = [], []
    for index, first in enumerate(heads):
        hint, condition, parameters = key_range_query(database, first.message_key, first.number)
        query = f"SELECT {columns} FROM quorumlog_outbox {hint} WHERE is_open = 1 AND {condition}"  # noqa: S608
        queries.append(f"SELECT * FROM ({query} LIMIT {int(count)}) AS key_{index}")  # noqa: S608
        values += parameters
    later: dict[str, list[Message]] = {first.message_key: [] for first in heads}
    for row in sorted(await database.select(" UNION ALL ".join(queries), *values)):
        message = Message(*row)
        later[message.message_key].append(message)

    def successors(first: Message) -> Iterable[Message]:
        return takewhile(
            lambda message: message.payload and message.url == first.url, later[first.message_key]
        )

    return [first._replace(successors=tuple(successors(first))) for first in heads]


async def postpone(database: Database, candidate: Candidate, reason: str, delay_s: float) -> None:
    """Mark a candidate as stuck and retry it later, without reading its row."""
    due = now_ms() + int(delay_s * 1000)
    await _update_candidates(database, [candidate], reason=reason, lease="", due_unix_ms=due)


def next_state(message: Message, result: AttemptResult) -> str:
    """Return the state of a message after an attempt. design/outbox.md has the table of states."""
    if message.state == ASKING:
        return {ResultKind.SUCCEEDED: "sent", ResultKind.REFUSED: REVERSING}.get(result.kind, ASKING)
    if result.kind is ResultKind.SUCCEEDED:
        return "reversed" if message.state == REVERSING else "sent"
    if message.state == REVERSING and message.failures + 1 >= message.failures_max:
        return "dropped" if message.metadata.tombstone else REVERSING  # a tombstone has no payload
    if message.state == REVERSING or not message.is_reversible or result.kind in _NOT_COUNTED:
        return message.state
    if result.kind is ResultKind.REFUSED:
        return REVERSING
    if message.failures + 1 < message.failures_max:
        return WAITING
    return ASKING if message.may_have_arrived or result.was_sent else REVERSING


def abandon_delivery(message: Message, result: AttemptResult) -> Message:
    """Return a waiting message moved to its next state, with the reason in its metadata."""
    cause, text = (REFUSED, result.refusal) if result.kind is ResultKind.REFUSED else (FAILED, result.reason)
    metadata = Metadata(cause=cause, reason=printable(text), attempts=message.failures + 1)
    check_back = metadata.merge_into(message.check_back)  # later attempts overwrite `failures` and `reason`
    return message._replace(state=next_state(message, result), failures=0, check_back=check_back)


async def record_results(
    database: Database, results: Iterable[tuple[Message, AttemptResult]], keep_s: float
) -> None:
    """Write the results of attempts and schedule the next ones, except where the lease has been lost."""
    now = now_ms()
    groups: dict[tuple[_Update, str], list[int]] = {}  # one statement covers a claim's successes
    for message, result in results:
        groups.setdefault((_to_update(message, result, now, keep_s), message.lease), []).append(
            message.number
        )
    for (record, lease), numbers in groups.items():
        columns = {name: value for name, value in record._asdict().items() if value is not None}
        # A successor has no lease of its own.
        await _update(database, numbers, columns, "AND lease = ? AND is_open <> 0", lease)


class _Update(NamedTuple):
    """The columns that a result changes."""

    state: str
    is_open: int
    failures: int
    may_have_arrived: int
    reason: str
    due_unix_ms: int
    check_back: str | None
    """The new value of the column, or None to keep it."""
    lease: str = ""


def _to_update(message: Message, result: AttemptResult, now: int, keep_s: float) -> _Update:
    state = next_state(message, result)
    may_have_arrived = int(message.may_have_arrived or result.was_sent)
    reason = printable(result.reason)
    check_back = None if message.state == WAITING else message.check_back  # the row may still be waiting
    if state in FINAL_STATES:
        failures = message.failures if message.state == WAITING else 0
        return _Update(state, 0, failures, may_have_arrived, reason, now + int(keep_s * 1000), check_back)
    failures, delay_s = 0, 0.0
    if state == message.state:
        failures = message.failures + (result.kind not in _NOT_COUNTED)
        if result.kind is ResultKind.ONGOING:
            ongoing = message.metadata.ongoing
            check_back = _with_metadata(message, Metadata(ongoing=ongoing + 1))
            delay_s = backoff_s(ongoing, first_s=1, max_s=ONGOING_BACKOFF_S_MAX, jitter=0)
        else:
            unanswered = 0
            if result.kind is ResultKind.UNANSWERED:
                unanswered = message.metadata.unanswered + 1
                check_back = _with_metadata(message, Metadata(unanswered=unanswered))
            delay_s = backoff_s(failures + unanswered, first_s=1, max_s=BACKOFF_S_MAX)
        delay_s = max(delay_s, result.retry_after_s)
    elif message.state == WAITING:
        check_back = abandon_delivery(message, result).check_back
    return _Update(state, 1, failures, may_have_arrived, reason, now + int(delay_s * 1000), check_back)


def _with_metadata(message: Message, changes: Metadata) -> str:
    """Return the new value of a message's `check_back` column."""
    # A consumer has added its own URL, which must not hide the partition from queries.
    added = message.check_back_url if message.metadata.partition else ""
    return changes.merge_into(message.check_back.removeprefix(added))


async def remove_expired(database: Database) -> int:
    """Delete a batch of finished messages whose retention has expired, and return their number."""
    rows = await database.select(
        "SELECT number FROM quorumlog_outbox WHERE is_open = 0 AND due_unix_ms <= ?"
        " ORDER BY due_unix_ms LIMIT ?",
        now_ms(),
        REMOVE_ROWS,
    )
    numbers = [number for (number,) in rows]
    step = 1 if database.is_mysql else REMOVE_ROWS  # MySQL might scan the table for a list, and lock it all
    for chunk in (sql_list(numbers[start : start + step]) for start in range(0, len(numbers), step)):
        await database.execute(f"DELETE FROM quorumlog_outbox WHERE number IN ({chunk})")  # noqa: S608
    return len(rows)


async def _update_candidates(
    database: Database, candidates: Sequence[Candidate], **columns: str | int
) -> None:
    """Update the rows of candidates that have not been claimed or dropped since they were read."""
    due = " ".join(f"WHEN {int(row.number)} THEN {int(row.due_unix_ms)}" for row in candidates)
    # With `is_open = 1`, a query planner could choose an index other than the primary key.
    is_unchanged = f"AND is_open <> 0 AND due_unix_ms = CASE number {due} END"
    await _update(database, [candidate.number for candidate in candidates], columns, is_unchanged)


async def _update(
    database: Database,
    numbers: Sequence[int],
    columns: Mapping[str, str | int],
    condition: str = "",
    *values: str,
) -> None:
    """Set columns of the rows with these numbers that meet the condition."""
    # MySQL locks every row that it scans, so it would wait for the service's uncommitted messages.
    hint = "FORCE INDEX (PRIMARY)" if database.is_mysql else ""
    await database.execute(
        f"UPDATE quorumlog_outbox {hint} SET {', '.join(f'{name} = ?' for name in columns)}"  # noqa: S608
        f" WHERE number IN ({sql_list(numbers)}) {condition}",
        *(*columns.values(), *values),
    )
