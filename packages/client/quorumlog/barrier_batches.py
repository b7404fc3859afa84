"""The barrier for many messages at once: the same rows as a `Barrier` writes, with a few statements for all.

Nothing here is public. The outbox's consumer uses it, and keeps the state of its partitions in the table.
"""

from __future__ import annotations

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
    """The primary key of a row."""

    gid: str
    branch_id: str
    op: str
    barrier_id: str = FIRST_CALL


class SharedBarrier:
    """The barrier of calls that share one transaction. Their rows are inserted together, at its end.

    If another transaction has recorded one of them meanwhile, that insert fails, and undoes all their work.
    Until then a marker row stands in for them. It is visible later only if some work has committed by itself.
    """

    def __init__(self) -> None:
        self._marker = Call(new_gid(), "batch", "action")
        self._rows: list[dict[str, str | int]] = []

    async def begin(self, database: Database, calls: Collection[Call]) -> set[Call]:
        """Insert the marker, and return those of the calls that have a row already."""
        await insert_rows(database, BARRIER.name, [_row(self._marker, "msg", UNFINISHED)])
        return await _recorded(database, calls)

    def note_success(self, call: Call) -> None:
        self._rows.append(_row(call, "msg", call.op))

    def note_refusal(self, call: Call, text: str) -> None:
        self._rows.append(_row(call, "msg", REFUSED, text))

    async def end(self, database: Database) -> None:
        """Replace the marker with the rows of the outcomes."""
        await insert_rows(database, BARRIER.name, self._rows)
        await delete(database, [self._marker])

    async def end_if_committed(self, database: Database, culprit: Call) -> bool:
        """After the transaction has failed, return whether the work of `culprit` had committed it.

        Then the earlier calls get their rows, and its own is left unfinished for an operator.
        """
        if is_committed := bool(await _recorded(database, [self._marker])):
            await insert_rows(database, BARRIER.name, [_row(culprit, "msg", UNFINISHED)])
            await self.end(database)
        return is_committed


async def check_barrier(database: Database) -> None:
    """Raise the driver's error unless the table can be read."""
    await _recorded(database, [Call("", "", "")])


async def record_received(database: Database, message_ids: Iterable[str], consumer: str) -> set[str]:
    """Insert the row of `process_once` for each message that has none, and return the ids of those."""
    calls = [Call(each, consumer, "action") for each in message_ids]
    known = await _recorded(database, calls)
    for call in sorted(known):
        await Barrier(call.gid, STORED, consumer, call.op).rewrite(database)  # a standby may lack it
    new = [call for call in calls if call not in known]
    await insert_rows(database, BARRIER.name, [_row(call, STORED, call.op) for call in new])
    return {call.gid for call in new}


async def read_state(database: Database, partition: str) -> str:
    """Return the text that is stored for a partition; "" if there is none, or `forget` has deleted it."""
    rows = await database.select(f"SELECT answer FROM dtm_barrier WHERE {_KEY}", *_state_key(partition))  # noqa: S608
    return str(rows[0][0]) if rows else ""


async def swap_state(database: Database, partition: str, old: str, new: str) -> bool:
    """Replace the text of a partition if it is still `old`, and return whether it was. Raises RowExists."""
    key = _state_key(partition)
    if not old:
        await insert_rows(database, BARRIER.name, [_row(key, key.op, key.op) | {"answer": new}])
        return True
    update = f"UPDATE dtm_barrier SET answer = ?, created_unix_s = ? WHERE {_KEY} AND answer = ?"  # noqa: S608
    return await database.execute(update, new, int(time.time()), *key, old) > 0


def _state_key(partition: str) -> Call:
    return Call(partition, "00", "partition")


async def find_old(database: Database, after: str, age_s: float, limit: int) -> tuple[list[Call], str]:
    """Read a page of the rows whose gid is above `after`, since the table has no index on their age.

    Returns the calls of messages that are older than `age_s`, and `after` for the next page: "" at the end.
    """
    rows = await database.select(
        "SELECT gid, branch_id, op, barrier_id, trans_type, created_unix_s FROM dtm_barrier"
        " WHERE gid > ? ORDER BY gid LIMIT ?",
        *(after, limit),
    )
    before = time.time() - age_s - 1  # the column has whole seconds
    old = [Call(*key) for *key, kind, created in rows if kind in ("msg", STORED) and created <= before]
    gids = list(dict.fromkeys(gid for gid, *_ in rows))
    complete = gids[:-1] or gids  # the last one may have further rows
    return old, complete[-1] if len(rows) == limit else ""


async def delete(database: Database, calls: Iterable[Call]) -> None:
    """Delete the rows of calls. MySQL gets one statement for each, or it might scan and lock the table."""
    for rest_of_key, gids in _grouped(calls).items():
        for some in [[gid] for gid in gids] if database.is_mysql else [gids]:
            await database.execute(f"DELETE FROM dtm_barrier WHERE {_keys(some)}", *some, *rest_of_key)  # noqa: S608


async def _recorded(database: Database, calls: Collection[Call]) -> set[Call]:
    """Return those of the calls that have a row."""
    found = set()
    async with without_scans(database):
        for rest, gids in _grouped(calls).items():
            query = f"SELECT gid FROM dtm_barrier WHERE {_keys(gids)}"  # noqa: S608
            found |= {Call(gid, *rest) for (gid,) in await database.select(query, *gids, *rest)}
    return found.intersection(calls)


def _grouped(calls: Iterable[Call]) -> dict[tuple[str, ...], list[str]]:
    """Return the gids of calls by the rest of their key."""
    alike: dict[tuple[str, ...], list[str]] = {}
    for gid, *rest in calls:
        alike.setdefault(tuple(rest), []).append(gid)
    return alike


def _keys(gids: Collection[str]) -> str:
    """Return the condition for the whole keys of a group."""
    return f"gid IN ({markers(gids)}) AND branch_id = ? AND op = ? AND barrier_id = ?"


def _row(call: Call, trans_type: str, reason: str, answer: str | None = None) -> dict[str, str | int]:
    outcome = {"trans_type": trans_type, "reason": reason, "answer": json.dumps(answer)}
    return {**call._asdict(), **outcome, "created_unix_s": int(time.time())}
