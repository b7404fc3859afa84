"""Reopens the starts and messages for workflows that a restore of the cluster may have lost.

A row is reopened if it was added before the cluster was resumed, and delivered after the time of the backup.
Both limits have a margin, since the coordinator ignores what it has already. The row keeps its number, and so
its place among those of its workflow. Its URL gets the restore's id, so that no relay reopens it twice.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Coroutine
from datetime import UTC, datetime
from functools import partial
from typing import Any, Final, TypeAlias

from ...databases import Database, transact
from ...errors import TransactionError
from ..brokers.workflows import SCHEME, Restore, WorkflowRequests, resent_url
from ..table import WAITING, now_ms
from ..throttled_log import ThrottledLog, first_line
from .delivery import Delivery

POLL_S: Final = 5.0
"""How often it asks for the last restore. A relay that delivers to workflows learns of one at once."""
MARGIN_S: Final = 600
PAGE_ROWS: Final = 1_000
RECENT_S: Final = 8 * 86_400
"""For this long after a restore, a relay that starts says if the backup is too old."""

UseDatabase: TypeAlias = Callable[[Callable[[Database], Coroutine[Any, Any, Any]]], Awaitable[Any]]

logger = logging.getLogger("quorumlog.outbox")


class Resender:
    """The part of a relay that watches for restores."""

    def __init__(self, use: UseDatabase, delivery: Delivery, keep_s: float) -> None:
        self._use = use
        self._delivery = delivery
        self._keep_s = keep_s
        self._log = ThrottledLog()

    async def run(self, *, has_coordinator: bool) -> None:
        """Watch until cancelled. Unless it was given one, it calls no coordinator without a row for it."""
        while not has_coordinator:
            try:
                if not await self._use(_has_recent_request):
                    await self._delivery.calls_workflows.wait()
                has_coordinator = True
            except Exception:  # the relay reports a database that fails
                await asyncio.sleep(POLL_S)
        while True:
            try:
                await self._check(requests := self._delivery.workflow_requests())
            except Exception as error:
                self._log.warn("resend", "the relay cannot check for a restore: %s", first_line(error))
                await asyncio.sleep(POLL_S)
            else:
                await requests.wait_for_restore(POLL_S)

    async def _check(self, requests: WorkflowRequests) -> None:
        try:
            restore = await requests.last_restore()
        except TransactionError:  # it is down, paused, or of the previous release
            return
        if restore.id and restore.id != requests.known_restore:
            reopened = 0
            after: int | None = 0
            while after is not None:
                count, after = await self._use(partial(self._reopen_page, restore, after))
                reopened += count
            self._report(restore, reopened)
        requests.known_restore = restore.id

    async def _reopen_page(self, restore: Restore, after: int, database: Database) -> tuple[int, int | None]:
        """Reopen the lost rows of the page after a number. Return their count, and the page's last number if
        another page follows."""
        since_ms = int((restore.lost_since_s - MARGIN_S) * 1000)
        until_ms = int((restore.resumed_s + MARGIN_S) * 1000)

        async def reopen(database: Database) -> tuple[int, int | None]:
            await database.limit_lock_waits()
            rows = await database.select(
                "SELECT number, CASE WHEN state = 'sent' AND url LIKE ? THEN url END, created_unix_ms,"
                " due_unix_ms FROM quorumlog_outbox WHERE number > ? ORDER BY number LIMIT ?",
                *(f"{SCHEME}%", after, PAGE_ROWS),
            )
            count = 0
            for number, url, created_ms, expires_ms in rows:
                delivered_ms = max(created_ms, expires_ms - self._keep_s * 1000)
                is_lost = url and created_ms <= until_ms and delivered_ms >= since_ms
                if is_lost and (resent := resent_url(url, restore)) != url:
                    count += await database.execute(
                        "UPDATE quorumlog_outbox SET url = ?, state = ?, is_open = 1, failures = 0,"
                        " due_unix_ms = ? WHERE number = ? AND state = 'sent' AND url = ?",
                        *(resent, WAITING, now_ms(), number, url),
                    )
            has_more = len(rows) == PAGE_ROWS and any(row[2] <= until_ms for row in rows)
            return count, rows[-1][0] if has_more else None

        return await transact(database, reopen)

    def _report(self, restore: Restore, reopened: int) -> None:
        if reopened:
            logger.warning(
                "the cluster was restored from a backup, so the relay sends %d starts and messages again. A"
                " workflow that lacks one is held: see `quorumlog tx list --attention`",
                reopened,
            )
        kept_since_s = (time.time() if reopened else restore.resumed_s) - self._keep_s
        is_news = reopened or (restore.lost_since_s and restore.resumed_s > time.time() - RECENT_S)
        if is_news and restore.lost_since_s < kept_since_s:
            logger.error(
                "the backup is older than the rows of the outbox: it has no transaction%s, and they go back"
                " to %s. Earlier starts and messages are not sent again: look for them in your own tables",
                f" after {_shown(restore.lost_since_s)}" if restore.lost_since_s else "",
                _shown(kept_since_s),
            )


async def _has_recent_request(database: Database) -> bool:
    """Return whether one of the newest rows is for a workflow. The table has no index to search them all."""

    async def look(database: Database) -> bool:
        newest = "SELECT url FROM quorumlog_outbox ORDER BY number DESC LIMIT ?"
        query = f"SELECT 1 FROM ({newest}) newest WHERE url LIKE ? LIMIT 1"  # noqa: S608 - a constant
        return bool(await database.select(query, PAGE_ROWS, f"{SCHEME}%"))

    return await transact(database, look)


def _shown(unix_s: float) -> str:
    return f"{datetime.fromtimestamp(unix_s, UTC):%Y-%m-%d %H:%M:%S} UTC"
