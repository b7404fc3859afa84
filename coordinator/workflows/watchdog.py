"""Flags the workflows that will wait forever, although no worker reports a problem with them."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from itertools import islice
from typing import Final

from coordinator.errors import Unreadable
from coordinator.workflows import machine
from coordinator.workflows.deadlocks import find_deadlocked
from coordinator.workflows.index import Index
from coordinator.workflows.machine import Decision
from coordinator.workflows.store import NotRunning, Workflow, WorkflowStore

INTERVAL_S: Final = 2.0
UNSERVED_S: Final = 10.0
"""How long a function may be unknown to all running workers. During a deploy, it is for a moment."""
FLAGGED_MAX: Final = 100
"""The most workflows that one check changes, and that are flagged for one function."""


class Watchdog:
    def __init__(self, index: Index, store: WorkflowStore) -> None:
        self._index = index
        self._store = store
        self._check_at_s = 0.0
        self._unserved_since_s: dict[tuple[str, str], float] = {}

    async def check(self) -> None:
        """Set and clear the flags, unless that was done recently. Raises CoordinatorError."""
        now_s = self._index.clock.now_s
        if now_s < self._check_at_s:
            return
        self._check_at_s = now_s + INTERVAL_S
        stuck = find_deadlocked(self._index) | self._unserved(now_s)
        flagged = {gid for service in self._index.services.values() for gid in service.flagged}
        changed = [gid for gid, text in stuck.items() if text and gid not in flagged]
        changed += (gid for gid in flagged if gid not in stuck)
        await asyncio.gather(*(self._flag(gid, stuck.get(gid, "")) for gid in changed[:FLAGGED_MAX]))

    def _unserved(self, now_s: float) -> dict[str, str]:
        """Return the workflows whose function no running worker defines. It is too early to say so if their
        text is ""."""
        found: dict[str, str] = {}
        before, self._unserved_since_s = self._unserved_since_s, {}
        for name, service in self._index.services.items():
            for function, gids in service.unserved():
                since_s = self._unserved_since_s[name, function] = before.get((name, function), now_s)
                text = (
                    f"no running worker of {name} has a workflow called {function}. Start one that defines"
                    " it, or roll this workflow back"
                )
                found |= dict.fromkeys(islice(gids, FLAGGED_MAX), text * (now_s - since_s >= UNSERVED_S))
        return found

    async def _flag(self, gid: str, attention: str) -> None:
        async def decide(workflow: Workflow) -> Decision:
            return machine.flag(workflow.run, attention)

        if found := self._index.find(gid):
            with suppress(NotRunning, Unreadable):
                await self._store.apply(found[0], gid, decide)
