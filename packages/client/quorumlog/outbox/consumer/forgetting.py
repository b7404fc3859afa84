"""Deletes a consumer's old rows of the barrier's table, if the service has asked for that.

Each message leaves two: one from when it was stored, and one from when it was processed or given up. Both
stay for as long as the message is pending or can be reopened, since its next attempt relies on them. The rows
of other consumers and of participants are never touched.
"""

from __future__ import annotations

import asyncio
import time
from typing import Final
from urllib.parse import unquote_to_bytes

from ... import barrier_batches
from ...barrier_batches import Call
from ...databases import Database, Source, transact
from ...databases.statements import markers, without_scans
from ...io import DaemonThread
from ..connections import use_database
from ..names import consumer_of, with_consumer
from ..table import PLAIN_BRANCH, REVERSIBLE_BRANCH
from ..throttled_log import ThrottledLog, first_line

PAGE_ROWS: Final = 500
"""Rows to read and delete per transaction, so that nobody waits long for its locks."""
ROUND_PAUSE_S_MAX: Final = 3600.0
"""After the last page it pauses for a tenth of the age at which ids are forgotten, up to this."""
RETRY_S: Final = 10.0


class Forgetter:
    """Walks through the barrier's table again and again, in small steps."""

    def __init__(self, consumer: str, after_s: float) -> None:
        if not after_s >= 1:
            raise ValueError("forget_after_s must be at least 1")
        self._consumer = consumer
        self._after_s = after_s
        self._cursor = ""
        self._log = ThrottledLog()

    async def run(self, connect: Source, thread: DaemonThread) -> None:
        """Run until cancelled. It works a fifth of the time while it finds rows, and else a twentieth."""
        while True:
            began_at = time.monotonic()
            try:
                has_deleted = await use_database(connect, self._step, thread)
            except Exception as error:
                text = "the consumer %s cannot forget old ids, and will retry: %s"
                self._log.warn("failure", text, self._consumer, first_line(error))
                await asyncio.sleep(RETRY_S)
                continue
            if self._cursor:
                await asyncio.sleep((time.monotonic() - began_at) * (4 if has_deleted else 19))
            else:
                await asyncio.sleep(min(self._after_s / 10, ROUND_PAUSE_S_MAX))

    async def _step(self, database: Database) -> bool:
        """Clean the next page, and return whether it had anything to delete."""

        async def clean(database: Database) -> tuple[bool, str]:
            async with without_scans(database):
                old, cursor = await barrier_batches.find_old(database, self._cursor, self._after_s, PAGE_ROWS)
                ids = {call: message_id for call in old if (message_id := self._message_id(call))}
                needed = await _unfinished(database, set(ids.values())) if ids else set()
                if expired := [call for call, message_id in ids.items() if message_id not in needed]:
                    await database.limit_lock_waits()
                    await barrier_batches.delete(database, expired)
            return bool(expired), cursor

        has_deleted, self._cursor = await transact(database, clean)
        return has_deleted

    def _message_id(self, call: Call) -> str:
        """Return the id in the outbox table of the message that a row belongs to; "" if it is not ours."""
        branch = call.branch_id, call.op
        if consumer_of(call.gid) == self._consumer and branch in (PLAIN_BRANCH, REVERSIBLE_BRANCH):
            return call.gid
        if branch == (self._consumer, "action"):
            return with_consumer(unquote_to_bytes(call.gid), self._consumer)
        return ""


async def _unfinished(database: Database, message_ids: set[str]) -> set[str]:
    """Return those of the messages that may still be attempted."""
    query = f"SELECT id, is_open, state FROM quorumlog_outbox WHERE id IN ({markers(message_ids)})"  # noqa: S608
    rows = await database.select(query, *message_ids)
    return {message_id for message_id, is_open, state in rows if is_open or state == "dropped"}
