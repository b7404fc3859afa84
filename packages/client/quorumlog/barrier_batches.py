"""The barrier for many messages at once: the same rows as a `Barrier` writes, with a few statements for all.

Nothing here is public. The outbox's consumer uses it.
"""

from __future__ import annotations

import json
import time
from collections.abc import Collection, Iterable
from typing import Final, NamedTuple

from .barrier import FIRST_CALL, REFUSED, UNFINISHED, Barrier
from .databases import Database
from .databases.statements import insert_rows, markers
from .outcomes import STORED
from .tables.definitions import BARRIER
from .transactions import new_gid

_BY_KEY: Final = "gid = ? AND branch_id = ? AND op = ? AND barrier_id = ?"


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
        await database.execute(f"DELETE FROM dtm_barrier WHERE {_BY_KEY}", *self._marker)  # noqa: S608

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


async def _recorded(database: Database, calls: Collection[Call]) -> set[Call]:
    """Return those of the calls that have a row."""
    found = await database.select(
        f"SELECT gid, branch_id, op, barrier_id FROM dtm_barrier WHERE gid IN ({markers(calls)})",  # noqa: S608
        *(call.gid for call in calls),
    )
    return set(map(Call._make, found)).intersection(calls)


def _row(call: Call, trans_type: str, reason: str, answer: str | None = None) -> dict[str, str | int]:
    outcome = {"trans_type": trans_type, "reason": reason, "answer": json.dumps(answer)}
    return {**call._asdict(), **outcome, "created_unix_s": int(time.time())}
