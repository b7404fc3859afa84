# Says what became of calls, from the rows that their barriers have left.
#
# The coordinator asks before it repeats a call, if the step names a `check_back`. People and programs can
# page through all of them.

from __future__ import annotations

import json
from collections.abc import Awaitable
from typing import Any, Final, NamedTuple, overload

from .databases import AsyncSource, Database, Source, transact, use

PAGE_MAX: Final = 1_000
_COLUMNS: Final = "gid, branch_id, op, barrier_id, reason, answer, created_unix_s"


class Outcome(NamedTuple):
    """What became of a call."""

    gid: str
    branch_id: str
    op: str
    barrier_id: str
    """Counts the uses of the barrier in one call, from 01."""
    state: str
    """`done`; `refused`; or `undone`, if it was undone first and did nothing when it came."""
    answer: Any
    """What the call answered, or why it refused."""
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
    """Return what became of the calls of a transaction, or of all, in the order of their ids. For the next
    page, pass the last one as `after`. If the connection is asynchronous, await it."""
    if not 0 < limit <= PAGE_MAX:
        raise ValueError(f"limit must be from 1 to {PAGE_MAX}")

    async def look(database: Database) -> list[Outcome]:
        key = after[:4] if after else ("", "", "", "")
        rows = await database.select(
            f"SELECT {_COLUMNS} FROM dtm_barrier"  # noqa: S608 - the names above
            " WHERE (gid, branch_id, op, barrier_id) > (?, ?, ?, ?)"
            + " AND gid = ?" * bool(gid)
            + " ORDER BY gid, branch_id, op, barrier_id LIMIT ?",
            *key,
            *filter(None, [gid]),
            limit,
        )
        return [_outcome(*row) for row in rows]

    found: list[Outcome] | Awaitable[list[Outcome]] = use(
        connection, lambda database: transact(database, look)
    )
    return found


def state(op: str, reason: str) -> str:
    """Return what became of an operation, out of the reason in its row."""
    return {op: "done", "refused": "refused"}.get(reason, "undone")


def _outcome(
    gid: str, branch_id: str, op: str, barrier_id: str, reason: str, answer: str, unix_s: int
) -> Outcome:
    return Outcome(gid, branch_id, op, barrier_id, state(op, reason), json.loads(answer), unix_s)
