"""Reads the outcomes of a participant's calls from the barrier's table, for audits and reconciliation."""

import json
from collections.abc import Awaitable
from typing import Any, Final, NamedTuple, overload

from .databases import AsyncSource, Database, Source, transact, use
from .values import split_stored

PAGE_MAX: Final = 1_000
STORED: Final = "stored"
"""The `trans_type` and state of the row that an `outbox.Consumer` uses to detect duplicates."""
_COLUMNS: Final = "gid, branch_id, op, barrier_id, reason, answer, created_unix_s, trans_type"


class Outcome(NamedTuple):
    """The recorded outcome of one call to a participant.

    Attributes:
        gid: The id of the distributed transaction.
        branch_id: The id of the branch, such as "01".
        op: The operation, such as "action", "compensate", "try", "confirm", "cancel" or "msg".
        barrier_id: The sequence number of this use of the barrier within the call, starting at "01".
        state: "done"; "refused"; or "undone" if its compensation arrived first, so that it will never run. An
            action that was compensated later stays "done", and the compensation has its own outcome.
            "stored" if an `outbox.Consumer` received this message; use `outbox.find` to get its state.
        answer: The JSON value that the call returned, or the reason for its refusal.
        unix_s: When it was recorded, in seconds since the Unix epoch.
    """

    gid: str
    branch_id: str
    op: str
    barrier_id: str
    state: str
    answer: Any
    unix_s: int


@overload
def outcomes(
    connection: AsyncSource, gid: str = "", *, after: Outcome | None = None, limit: int = 100
) -> Awaitable[list[Outcome]]: ...
@overload
def outcomes(
    connection: Source, gid: str = "", *, after: Outcome | None = None, limit: int = 100
) -> list[Outcome]: ...
def outcomes(
    connection: Source, gid: str = "", *, after: Outcome | None = None, limit: int = 100
) -> list[Outcome] | Awaitable[list[Outcome]]:
    """Return one page of the outcomes that barriers have recorded in a participant's database.

    Args:
        connection: The database, as for `Barrier.call`. If it is asynchronous, await the result.
        gid: Return only this transaction's calls. By default, return all calls.
        after: The last outcome of the previous page. By default, start at the beginning.
        limit: The page size, from 1 to 1,000. Defaults to 100.

    Returns:
        The outcomes, ordered by `gid`, `branch_id`, `op` and `barrier_id`.

    Raises:
        ValueError: `limit` is out of range.
    """
    if not 0 < limit <= PAGE_MAX:
        raise ValueError(f"limit must be from 1 to {PAGE_MAX}")

    async def query_rows(database: Database) -> list[Outcome]:
        key = after[:4] if after else ("", "", "", "")
        await database.limit_table_waits()
        rows = await database.select(
            f"SELECT {_COLUMNS} FROM dtm_barrier"  # noqa: S608 - the names above
            " WHERE (gid, branch_id, op, barrier_id) > (?, ?, ?, ?)"
            " AND NOT (op = 'confirm' AND reason = 'cancel')"  # part of the cancel, and not a call
            + (" AND gid = ?" if gid else "")
            + " ORDER BY gid, branch_id, op, barrier_id LIMIT ?",
            *key,
            *filter(None, [gid]),
            limit,
        )
        return [_outcome(*row) for row in rows]

    result: list[Outcome] | Awaitable[list[Outcome]] = use(
        connection, lambda database: transact(database, query_rows)
    )
    return result


def state(op: str, reason: str) -> str:
    """Return the `Outcome.state` of an operation, given the `reason` column of its row."""
    return {op: "done", "refused": "refused"}.get(reason, "undone")


def _outcome(
    gid: str, branch_id: str, op: str, barrier_id: str, reason: str, answer: str, unix_s: int, kind: str
) -> Outcome:
    value = json.loads(split_stored(answer)[0])
    return Outcome(
        gid, branch_id, op, barrier_id, STORED if kind == STORED else state(op, reason), value, unix_s
    )
