"""Handles the heartbeats of workers: renews their leases, and tells them what to ask about."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Iterable
from contextlib import suppress
from itertools import islice
from typing import Final, TypeVar

from coordinator.errors import TooMany, Unreadable
from coordinator.execution.calls import Tools
from coordinator.schedules import Schedules
from coordinator.storage import encoding, workflows
from coordinator.storage.kv import Write
from coordinator.workflows import machine
from coordinator.workflows.deadlocks import find_deadlocked
from coordinator.workflows.index import Index, Service
from coordinator.workflows.machine import Decision
from coordinator.workflows.quotas import Quotas
from coordinator.workflows.responses import News
from coordinator.workflows.store import NotRunning, Workflow, WorkflowStore

Lists = TypeVar("Lists", bound=Iterable[Collection[object]])

NEWS_DELAY_S: Final = 0.02
"""While there are many changes, a waiting heartbeat looks at them only this often."""
FREE_MAX: Final = 500
CHANGED_MAX: Final = 2_000
"""The most hints of each kind in one response. The rest follow with the next heartbeats."""
LONG_POLLS_MAX: Final = 1_000
"""Heartbeats that wait at one node. A further one is refused after it has renewed its lease, so its worker
loses nothing, and tries another node."""
CLEANED_MAX: Final = 100
DEADLOCK_CHECK_INTERVAL_S: Final = 2.0


class Heartbeats:
    """Its methods raise CoordinatorError."""

    def __init__(
        self,
        tools: Tools,
        index: Index,
        store: WorkflowStore,
        schedules: Schedules,
        quotas: Quotas,
        write: Callable[[Write], Awaitable[int | None]],
    ) -> None:
        self._tools = tools
        self._index = index
        self._store = store
        self._schedules = schedules
        self._quotas = quotas
        self._write = write
        self._long_polls = 0
        self._deadlock_check_at_s = 0.0

    async def renew(self, service: str, worker: str, timeout_ms: int) -> None:
        """Renew a worker's lease. Its heartbeats also drive the periodic work for its service."""
        try:
            self._quotas.check_worker(service, worker)
        except TooMany:
            await self._quotas.sweep(is_full=True)
            raise
        await self._write(Write(puts=_heartbeat(service, worker, timeout_ms), is_periodic=True))
        await self._clean_up(service)
        await self._schedules.begin_due(service)
        await self._flag_deadlocks()
        await self._quotas.sweep()

    async def release(self, service: str, worker: str) -> None:
        """End a worker's lease, so that others can resume its workflows at once."""
        if worker not in self._index.service(service).heartbeats:
            await self._store.catch_up()
        if worker in self._index.service(service).heartbeats:  # otherwise this would create a lease
            await self._write(Write(puts=_heartbeat(service, worker, 0)))

    async def wait_for(self, service: str, look: Callable[[Service], Lists], wait_s: float) -> Lists:
        """Return the lists that `look` finds, as soon as one is not empty, or after `wait_s`."""
        loop = asyncio.get_running_loop()
        until = loop.time() + wait_s
        while True:
            known = self._index.service(service)
            news = look(known)
            if any(news) or loop.time() >= until:
                return news
            if self._long_polls >= LONG_POLLS_MAX:
                raise TooMany(f"this node has reached its limit of {LONG_POLLS_MAX} open long polls")
            known.changed.clear()
            self._long_polls += 1
            try:
                with suppress(TimeoutError):
                    async with asyncio.timeout_at(until):
                        await known.changed.wait()
                        await asyncio.sleep(NEWS_DELAY_S)
            finally:
                self._long_polls -= 1

    def news(self, known: Service, worker: str, own: Iterable[str], awaited: Iterable[str]) -> News:
        """Return the hints for a worker. It runs `own`, and waits for the end of `awaited`."""
        free: list[str] = []
        suspects: list[tuple[int, str]] = []
        may_convert = not self._tools.outdated_members()
        for gid, expiries in known.free(
            worker, self._tools.clock.now(), lambda run: run.has_journal or may_convert
        ):
            if expiries >= machine.SUSPECT_FROM:
                suspects.append((expiries, gid))
            elif len(free) < FREE_MAX:
                free.append(gid)
            else:
                break
        running = known.by_worker.get(worker, {})
        changed = known.unread_of(worker)
        changed += (gid for gid in own if gid not in running and gid not in known.unreadable)
        ended = [gid for gid in awaited if known.is_over_for(worker, gid)]
        return News(free, [gid for _, gid in sorted(suspects)[:FREE_MAX]], changed[:CHANGED_MAX], ended)

    async def _clean_up(self, service: str) -> None:
        """Delete the mailboxes of ended workflows, and the lease of one worker that is gone."""
        known = self._index.service(service)
        for gid in islice((gid for gid in known.mailboxes if gid not in known.runs), 1):
            events = [
                workflows.event_key(service, gid, name) for name in islice(known.mailboxes[gid], CLEANED_MAX)
            ]
            await self._write(Write({workflows.run_key(service, gid): 0}, deletes=events))
        for worker, heartbeat in known.heartbeats.items():
            if not known.is_alive(worker) and worker not in known.by_worker:
                key = workflows.process_key(service, worker)
                await self._write(Write({key: heartbeat.revision}, deletes=[key]))
                break

    async def _flag_deadlocks(self) -> None:
        now_s = self._index.clock.now_s
        if now_s < self._deadlock_check_at_s:
            return
        self._deadlock_check_at_s = now_s + DEADLOCK_CHECK_INTERVAL_S
        deadlocked = find_deadlocked(self._index)
        changed = (
            (name, gid)
            for name, service in self._index.services.items()
            for gid, run in service.by_worker.get("", {}).items()
            if run.is_deadlocked != (gid in deadlocked)
        )

        async def decide(workflow: Workflow) -> Decision:
            return machine.mark_deadlock(workflow.run, is_deadlocked=workflow.gid in deadlocked)

        async def flag(service: str, gid: str) -> None:
            with suppress(NotRunning, Unreadable):
                await self._store.apply(service, gid, decide)

        await asyncio.gather(*(flag(*each) for each in [*islice(changed, CLEANED_MAX)]))


def _heartbeat(service: str, worker: str, timeout_ms: int) -> dict[str, bytes]:
    return {workflows.process_key(service, worker): encoding.encode({"patience_ms": timeout_ms})}
