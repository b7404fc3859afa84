"""Repairs a transaction's index entries after an operator has edited records by hand.

The coordinator updates a transaction's state and index entries atomically, but an operator edits single keys:

* If a pending-work entry was deleted, the transaction would never run. The repair restores the entry.
* If the status was changed or an entry was added, a runner would keep waking up without finding any work.
  The repair writes the correct entries.
* If the state was deleted, the same would happen, and workers would keep requesting the transaction. The
  repair deletes its remaining records.

Every node repairs the inconsistencies it notices. Races are safe, as each write is conditional on the state.
"""

import asyncio
import logging
from collections.abc import Sequence
from contextlib import suppress
from itertools import batched
from operator import attrgetter
from typing import Final

from coordinator.clocks.clock import EXTRAPOLATION_MS_MAX
from coordinator.errors import Unreadable
from coordinator.execution.timer_queue import TimerQueue
from coordinator.models import MODELS
from coordinator.storage import encoding, keys, records, workflows
from coordinator.storage.kv import KV, Change, KVUnavailable, Write, prefix_end
from coordinator.transaction import Status
from coordinator.workflows.index import Index

logger = logging.getLogger(__name__)

DELAY_S: Final = 1.0
"""The delay before each round of checks. It also lets a multi-key manual repair finish."""
BATCH: Final = 64
"""How many transactions are checked concurrently, before a short sleep lets other tasks run."""
YIELD_S: Final = 0.005

_revision: Final = attrgetter("revision")
_INDEXES: Final = (
    *map(keys.status_prefix, Status),
    *map(keys.model_prefix, MODELS),
    keys.LATE,
    keys.ATTENTION,
)


class IndexRepair:
    """Checks suspect transactions in the background, and corrects their index entries."""

    def __init__(self, kv: KV, timers: TimerQueue, index: Index) -> None:
        self._kv = kv
        self._timers = timers
        self._index = index
        self._suspects: set[str] = set()
        """The transactions to check. Bounded by the number that were unfinished or edited by hand."""
        self._wake = asyncio.Event()
        timers.on_inconsistent = self.suspect

    def suspect(self, gid: str) -> None:
        self._suspects.add(gid)
        self._wake.set()

    def receive(self, states: Sequence[Change], entries: Sequence[Change]) -> None:
        """Detect state changes without a matching index change, and vice versa. `entries` are changes to the
        pending-work indexes. The timer queue must have received all changes first."""
        state_revisions, entry_revisions = {*map(_revision, states)}, {*map(_revision, entries)}
        for key, state, revision in states:
            if state is None or revision not in entry_revisions:
                gid = keys.gid_of_state(key)
                if (state is not None and encoding.seems_unfinished(state)) != (gid in self._timers):
                    self.suspect(gid)
        for key, _, revision in entries:
            if revision not in state_revisions:
                self.suspect(keys.gid_of(key))

    async def run(self) -> None:
        while True:
            await self._wake.wait()
            await asyncio.sleep(DELAY_S)
            self._wake.clear()
            gids, self._suspects = sorted(self._suspects), set()
            for batch in batched(gids, BATCH, strict=False):
                await asyncio.gather(*map(self._check, batch))
                await asyncio.sleep(YIELD_S)

    async def _check(self, gid: str) -> None:
        try:
            with suppress(Unreadable, encoding.UnknownVersion):
                write = await self._correction(gid)
                if (write.puts or write.deletes) and await self._kv.write(write) is None:
                    self.suspect(gid)
        except KVUnavailable:
            self.suspect(gid)

    async def _correction(self, gid: str) -> Write:
        """Return the write that corrects a transaction's indexes; empty if they are already correct."""
        kv, state_key = self._kv, keys.state_key(gid)
        state, stored = await kv.get(state_key), await records.read(kv, gid)
        conditions = {state_key: state.revision if state else 0}
        expected, queued_keys = {} if stored is None else stored.indexes, self._timers.entry_keys(gid)
        positions = {"/".join(key.split("/")[-2:]) for key in (*expected, *queued_keys)}
        candidates = {*expected, *(index + position for index in _INDEXES for position in positions)}
        existing = {key: item.value for key in sorted(candidates) if (item := await kv.get(key))}
        puts = {
            key: value
            for key, value in expected.items()
            # Rewrite a correct entry too if the timer queues have replaced it with a stray one.
            if existing.get(key) != value or (key.startswith(keys.PENDING) and key not in queued_keys)
        }
        if puts and state:
            puts[state_key] = state.value  # rewritten so that the timer queues learn the owner
        # Keep entries of the model index: for an old transaction, `expected` omits that entry although it may
        # be valid.
        deletes = [
            key for key in existing if key not in expected and not (stored and key.startswith(keys.MODEL))
        ]
        if (stored is None or stored.transaction.status.is_final) and (run := self._index.find(gid)):
            deletes.append(workflows.run_key(run[0], gid))
            deletes += [] if stored else [keys.service_prefix(run[0]) + each for each in sorted(positions)]
        orphaned_ranges = [] if state else [(keys.group(gid), prefix_end(keys.group(gid)))]
        return Write(conditions, puts, deletes, orphaned_ranges)


async def estimated_clock(kv: KV, unix_ms: int) -> int:
    """Estimate the clock after its record was lost; 0 if no unfinished transaction shows that it has run.

    Restarting at 0 would delay every timer by the clock's former value. Instead, assume that the clock has
    been running since the newest unfinished transaction began.
    """
    newest = []
    for index in keys.PENDING:
        for entry in await kv.range(index, prefix_end(index), limit=BATCH):
            with suppress(Unreadable, encoding.UnknownVersion):
                if stored := await records.read(kv, keys.gid_of(entry.key)):
                    newest.append((stored.transaction.began, stored.transaction.created_unix_ms))
                    break
    began, created_unix_ms = max(newest, default=(0, unix_ms))
    if began <= EXTRAPOLATION_MS_MAX:  # the first transactions may precede the first record of the clock
        return 0
    return began + max(unix_ms - created_unix_ms, 0)
