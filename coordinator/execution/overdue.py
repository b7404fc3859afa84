"""Keeps retention going on a cluster without work.

The primary executor removes old transactions (`coordinator.execution.retention`). But nodes register only
when there is work, and idle executors send no heartbeats. So after a restart, or the death of an idle
primary, nobody would remove anything. Therefore every idle node looks for removals that are overdue, and then
has the executors prove that they are alive.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Final

from coordinator.dependencies import Dependencies
from coordinator.execution.membership import Membership
from coordinator.execution.retention import BATCH, SCAN_INTERVAL_S
from coordinator.storage import keys
from coordinator.storage.kv import KVUnavailable, prefix_end
from coordinator.transaction import Status

SCANS_MISSED: Final = 2
"""A removal is overdue once a live primary would have scanned for it this often."""
BACKOFF_S_MAX: Final = 3_600.0
"""What cannot be removed, such as a damaged record, stays overdue. It must not keep the cluster busy."""


async def watch_removals(tools: Dependencies, membership: Membership, retention_s: int) -> None:
    """Wake the executors whenever a removal is overdue, until cancelled."""
    pause_s = interval_s = min(SCAN_INTERVAL_S, max(retention_s, 1))
    grace_ms = round(SCANS_MISSED * interval_s * 1000)
    while True:
        await asyncio.sleep(pause_s)
        last_s, pause_s = pause_s, interval_s
        with suppress(KVUnavailable):
            if membership.may_lack_primary and await _is_overdue(tools, retention_s * 1000, grace_ms):
                await tools.kv.catch_up()  # an outage must not prolong the backoff
                await membership.wake()
                pause_s = min(2 * last_s, BACKOFF_S_MAX)


async def _is_overdue(tools: Dependencies, retention_ms: int, grace_ms: int) -> bool:
    """Return whether a transaction should have been removed, or an id forgotten, `grace_ms` ago."""
    latest = max(tools.unix_ms() - retention_ms - grace_ms, 0)
    for index in (keys.status_prefix(status) for status in Status if status.is_final):
        entries = await tools.kv.range(index + keys.age(latest), prefix_end(index), limit=BATCH)
        if any(int(entry.value) <= latest for entry in entries):
            return True
    expired_ms = max(tools.clock.steady.now() - grace_ms, 0)
    for index in (keys.FORGET, keys.REMOVED):
        if await tools.kv.range(index, keys.timed_key(index, expired_ms, ""), limit=1):
            return True
    return False
