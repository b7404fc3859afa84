"""A batched barrier, which writes the same rows as `Barrier` for many messages in a few statements.

This module is internal. The outbox consumer uses it, and also stores its partition state in the table.
"""

import json
import time
from collections.abc import Collection, Iterable
from typing import Final, NamedTuple

from .barrier import FIRST_CALL, REFUSED, UNFINISHED, Barrier
from .databases import Database
from .databases.statements import insert_rows, markers, without_scans
from .outcomes import STORED
from .tables.definitions import BARRIER
from .transactions import new_gid

_KEY: Final = "gid = ? AND branch_id = ? AND op = ? AND barrier_id = ?"


class Call(NamedTuple):
    """Identifies a call by the primary key of its barrier row."""

    gid: str
    branch_id: str
    op: str
    barrier_id: str = FIRST_CALL


class SharedBarrier:
    """A barrier for calls that share a transaction. Their rows are inserted together at the end.

    If another transaction records one of the calls first, the insert fails and rolls back all the work. Until
    the insert, the transaction holds a temporary row, the marker. If the marker exists after a failure, a
    handler must have committed the transaction prematurely.
    """

    def __init__(self) -> None:
        self._marker = Call(new_gid(), "batch", "action")
        self._rows: list[dict[str, str | int]] = []

    async def begin(self, database: Database, calls: Collection[Call]) -> set[Call]:
        """Insert the marker, and return the calls that already have a row."""
        await insert_rows(database, BARRIER.name, [_make_row(self._marker, "msg", UNFINISHED)])
        return await _find_recorded(database, calls)

    def note_success(self, call: Call) -> None:
        self._rows.append(_make_row(call, "msg", call.op))

    def note_refusal(self, call: Call, text: str) -> None:
        self._rows.append(_make_row(call, "msg", REFUSED, text))

    async def end(self, database: Database) -> None:
        """Replace the marker with the outcome rows."""
        await insert_rows(database, BARRIER.name, self._rows)
        await delete(database, [self._marker])

    async def end_if_committed(self, database: Database, culprit: Call) -> bool:
        """After a failure, return whether the handler of `culprit` committed the transaction prematurely.

        If so, record the outcomes of the earlier calls, and mark `culprit` as unfinished for an operator.
        """
        if is_committed := bool(await _find_recorded(database, [self._marker])):
            await insert_rows(database, BARRIER.name, [_make_row(culprit, "msg", UNFINISHED)])
            await self.end(database)
        return is_committed


async def check_barrier(database: Database) -> None:
    """Check that the barrier table is readable. Raises the driver's error if it is not."""
    await _find_recorded(database, [Call("", "", "")])


async def record_received(database: Database, message_ids: Iterable[str], consumer: str) -> set[str]:
    """Insert a `process_once` row for each message that has none, and return those messages' ids."""
    calls = [Call(message_id, consumer, "action") for message_id in message_ids]
    recorded = await _find_recorded(database, calls)
    for call in sorted(recorded):
        await Barrier(call.gid, STORED, consumer, call.op).rewrite(database)  # ensure it is replicated
    new = [call for call in calls if call not in recorded]
    await insert_rows(database, BARRIER.name, [_make_row(call, STORED, call.op) for call in new])
    return {call.gid for call in new}


async def read_state(database: Database, partition: str) -> str:
    """Return a partition's stored state, or "" if there is none or `forget` deleted it."""
    rows = await database.select(f"SELECT answer FROM dtm_barrier WHERE {_KEY}", *_state_key(partition))  # noqa: S608
    return str(rows[0][0]) if rows else ""


async def swap_state(database: Database, partition: str, old: str, new: str) -> bool:
    """Compare and swap a partition's state, and return whether it was `old`. Raises RowExists."""
    key = _state_key(partition)
    if not old:
        await insert_rows(database, BARRIER.name, [_make_row(key, key.op, key.op) | {"answer": new}])
        return True
    update = f"UPDATE dtm_barrier SET answer = ?, created_unix_s = ? WHERE {_KEY} AND answer = ?"  # noqa: S608
    return await database.execute(update, new, int(time.time()), *key, old) > 0


def _state_key(partition: str) -> Call:
    return Call(partition, "00", "partition")


async def find_old(database: Database, after: str, age_s: float, limit: int) -> tuple[list[Call], str]:
    """Scan a page of rows with a gid above `after`. The table has no index on age.

    Returns the message calls older than `age_s`, and the next page's `after`, which is "" at the end.
    """
    rows = await database.select(
        "SELECT gid, branch_id, op, barrier_id, trans_type, created_unix_s FROM dtm_barrier"
        " WHERE gid > ? ORDER BY gid LIMIT ?",
        *(after, limit),
    )
    cutoff = time.time() - age_s - 1  # the column has whole seconds
    old = [Call(*key) for *key, kind, created in rows if kind in ("msg", STORED) and created <= cutoff]
    gids = list(dict.fromkeys(gid for gid, *_ in rows))
    complete = gids[:-1] or gids  # the last gid may have more rows
    return old, complete[-1] if len(rows) == limit else ""


async def delete(database: Database, calls: Iterable[Call]) -> None:
    """Delete the calls' rows. On MySQL, use one statement per row to avoid scanning and locking the table."""
    for suffix, gids in _group_by_suffix(calls).items():
        for batch in [[gid] for gid in gids] if database.is_mysql else [gids]:
            await database.execute(f"DELETE FROM dtm_barrier WHERE {_match_keys(batch)}", *batch, *suffix)  # noqa: S608


async def _find_recorded(database: Database, calls: Collection[Call]) -> set[Call]:
    recorded = set()
    async with without_scans(database):
        for suffix, gids in _group_by_suffix(calls).items():
            query = f"SELECT gid FROM dtm_barrier WHERE {_match_keys(gids)}"  # noqa: S608
            recorded |= {Call(gid, *suffix) for (gid,) in await database.select(query, *gids, *suffix)}
    return recorded.intersection(calls)


def _group_by_suffix(calls: Iterable[Call]) -> dict[tuple[str, ...], list[str]]:
    """Group the calls' gids by the remaining key columns."""
    groups: dict[tuple[str, ...], list[str]] = {}
    for gid, *suffix in calls:
        groups.setdefault(tuple(suffix), []).append(gid)
    return groups


def _match_keys(gids: Collection[str]) -> str:
    """Return the SQL condition that matches the full keys of a group."""
    return f"gid IN ({markers(gids)}) AND branch_id = ? AND op = ? AND barrier_id = ?"


def _make_row(call: Call, trans_type: str, reason: str, answer: str | None = None) -> dict[str, str | int]:
    outcome = {"trans_type": trans_type, "reason": reason, "answer": json.dumps(answer)}
    return {**call._asdict(), **outcome, "created_unix_s": int(time.time())}
