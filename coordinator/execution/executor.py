"""Executes this node's transactions while the node is in the executor registry (`membership.py`).

A transaction has a runner only while it has work to do. Otherwise it waits in the timer queue.
"""

import asyncio
import logging
from contextlib import suppress
from typing import Final

from coordinator.dependencies import Dependencies
from coordinator.errors import Unreadable
from coordinator.execution.calls import EpochLost
from coordinator.execution.membership import Epoch, Membership
from coordinator.execution.retention import enforce_retention
from coordinator.execution.runner import Runner
from coordinator.execution.timer_queue import TimerQueue
from coordinator.migrations import model_index
from coordinator.storage import encoding
from coordinator.storage.kv import KVUnavailable
from coordinator.storage.records import Stored
from coordinator.transaction import Transaction, TransactionOutcome

logger = logging.getLogger(__name__)

POLL_S_MAX: Final = 1.0
"""The longest sleep while a transaction is scheduled, since the coordinator's clock may stop or jump."""
RUNNERS_MAX: Final = 2_000
"""The limit on transactions in memory. It exceeds the limit on calls in flight, and a transaction facing a
long wait for a participant gives up its runner, so a backlog cannot starve other transactions."""
DRAIN_S_MAX: Final = 3.0
"""How long a shutdown waits for the calls in flight."""
LAST_WRITE_S_MAX: Final = 1.0
"""How long a shutdown then waits to record the remaining calls as lost, and again to leave the registry."""
IDLE_DELAY_MS: Final = 100
"""The shortest delay before a transaction runs again after its runner found nothing more to do."""
UNAVAILABLE_BACKOFF_MS: Final = 1_000
UNREADABLE_BACKOFF_MS: Final = 5_000
"""How often a corrupt record is reread, in case it has been repaired."""
BUG_BACKOFF_MS: Final = 30_000
"""The backoff after an unexpected exception, or for a transaction that a newer release wrote."""


class Executor:
    """Starts a runner for each transaction of this node that is due."""

    def __init__(
        self, timers: TimerQueue, deps: Dependencies, membership: Membership, retention_s: int
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self._timers = timers
        self._deps = deps
        self._retention_s = retention_s
        self._membership = membership
        self._runners: dict[str, Runner] = {}
        self._tasks: dict[str, asyncio.Task[None]] = {}
        self._interrupted: set[str] = set()
        """Unfinished transactions whose runner on this node ended before it had recorded all its calls."""
        timers.on_change = lambda gid, revision: self._runners[gid].on_change(revision)
        timers.on_drop = self._leave_wait_queues
        deps.admission.on_dequeue = self._on_dequeued

    async def run(self) -> None:
        """Join the registry and execute transactions, and rejoin after being fenced, until cancelled."""
        while True:
            epoch = await self._membership.join()
            logger.info("this member became a transaction executor in epoch %d", epoch.number)
            self._interrupted = {gid for gid in self._interrupted if gid in self._timers}
            try:
                await self._dispatch(epoch)
            finally:
                epoch.is_lost = True
                await self._end_runners()
                for gid in self._deps.admission.clear_queues():
                    self._timers.make_due(gid)  # it left its wait queue, so nothing else wakes it
            logger.info("this member is no longer a transaction executor; will rejoin when there is work")

    async def end(self) -> None:
        """Shut down gracefully: wait briefly for calls in flight, record their results, and leave the
        registry so that other nodes take over immediately. Slower calls are recorded as lost."""
        epoch = self._membership.held
        if epoch is None:
            return
        epoch.is_ending = True
        if self._tasks:
            await asyncio.wait(self._tasks.values(), timeout=DRAIN_S_MAX)
        for runner in self._runners.values():
            runner.cancel_calls()
        if self._tasks:
            await asyncio.wait(self._tasks.values(), timeout=LAST_WRITE_S_MAX)
        with suppress(TimeoutError):
            async with asyncio.timeout(LAST_WRITE_S_MAX):
                await self._membership.leave(epoch)

    async def create(self, transaction: Transaction) -> bool | None:
        """Store a new transaction and execute it. Return False if the id is in use, or None, with nothing
        stored, if this node cannot start it now. Raises KVUnavailable."""
        epoch = self._membership.held
        if epoch is None or not (self._has_capacity(epoch) and self._timers.reserve(transaction.gid)):
            return None
        transaction.owner = epoch.owner
        runner = Runner(transaction.gid, self._deps, epoch, self._loop, Stored(transaction))
        self._start(runner, epoch)
        return await runner.created

    def can_resume(self, transaction: Transaction) -> bool:
        """Return whether this node owns a transaction that has calls to make, and can begin them now."""
        epoch = self._membership.held
        if epoch is None or transaction.owner != epoch.owner or not self._has_capacity(epoch):
            return False
        is_waiting = transaction.gid in self._timers and transaction.gid not in self._runners
        return is_waiting and bool(transaction.branches) and not transaction.calls

    async def resume(self, changed: Stored) -> bool:
        """Store a changed transaction together with the intents of its first calls, then make the calls.

        Requires `can_resume`. Returns False if the change might not have been stored. Raises KVUnavailable.
        """
        epoch, gid = self._membership.held, changed.transaction.gid
        assert epoch is not None
        self._timers.take_early(gid)
        runner = Runner(gid, self._deps, epoch, self._loop, changed)
        self._start(runner, epoch)
        return bool(await runner.created)

    async def outcome(self, gid: str) -> TransactionOutcome | None:
        """Wait for the outcome of a transaction that is running on this node. Return None if it has no runner
        here, or if the runner exits without an outcome."""
        runner = self._runners.get(gid)
        if runner is None:
            return None
        await runner.is_settled.wait()
        return runner.outcome

    async def _dispatch(self, epoch: Epoch) -> None:
        background = [
            asyncio.create_task(self._membership.send_heartbeats(epoch)),
            asyncio.create_task(self._run_primary_tasks(epoch)),
        ]
        for task in background:
            task.add_done_callback(lambda task: self._on_background_done(task, epoch))
        timers, clock = self._timers, self._deps.clock
        try:
            while not epoch.is_lost:
                timers.changed.clear()
                while self._has_capacity(epoch) and (gid := timers.take(clock.now())) is not None:
                    runner = Runner(gid, self._deps, epoch, self._loop, is_first=gid not in self._interrupted)
                    self._start(runner, epoch)
                    await asyncio.sleep(0)  # thousands may be due, and must not starve Raft
                next_at = timers.next_at() if self._has_capacity(epoch) else None
                sleep_s = None if next_at is None else min(max(next_at - clock.now(), 1) / 1000, POLL_S_MAX)
                with suppress(TimeoutError):
                    async with asyncio.timeout(sleep_s):
                        await timers.changed.wait()
        finally:
            for task in background:
                task.cancel()
            await asyncio.wait(background)

    async def _run_primary_tasks(self, epoch: Epoch) -> None:
        """Once this node is the primary executor, run the housekeeping for the whole cluster."""
        await epoch.is_primary.wait()
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(enforce_retention(self._deps, epoch, self._retention_s))
            tasks.create_task(model_index.complete(self._deps, epoch))

    def _has_capacity(self, epoch: Epoch) -> bool:
        return len(self._runners) < RUNNERS_MAX and not (epoch.is_ending or epoch.is_lost)

    def _on_background_done(self, task: asyncio.Task[None], epoch: Epoch) -> None:
        if not task.cancelled() and (error := task.exception()) is not None:
            logger.error("restarting the transaction executor after an internal error", exc_info=error)
            epoch.is_lost = True
            self._timers.changed.set()

    def _start(self, runner: Runner, epoch: Epoch) -> None:
        gid = runner.gid
        self._runners[gid] = runner
        self._tasks[gid] = self._loop.create_task(self._run(runner, epoch), name=f"transaction {gid}")

    async def _run(self, runner: Runner, epoch: Epoch) -> None:
        gid = runner.gid
        clock = self._deps.clock
        next_run_at = 0
        try:
            next_run_at = await runner.run() or clock.now() + IDLE_DELAY_MS
            self._timers.compare(gid, runner.indexes)
        except EpochLost:
            epoch.is_lost = True
        except KVUnavailable as error:
            runner.resolve_creation(error)
            logger.info("cannot run transaction %s because the store is unavailable: %s", gid, error)
            next_run_at = clock.now() + UNAVAILABLE_BACKOFF_MS
        except Unreadable:  # `CheckedKV` has logged it
            next_run_at = clock.now() + UNREADABLE_BACKOFF_MS
        except encoding.UnknownVersion as error:
            logger.warning("%s", error)
            next_run_at = clock.now() + BUG_BACKOFF_MS
        except Exception:
            # This is a bug. It must not stop other transactions, and this one must not be forgotten.
            logger.exception(
                "internal error in transaction %s; retrying in %d s", gid, BUG_BACKOFF_MS // 1000
            )
            next_run_at = clock.now() + BUG_BACKOFF_MS
        finally:
            self._release(runner, next_run_at)

    def _on_dequeued(self, gid: str) -> None:
        """Wake a transaction that has been dequeued from a participant's wait queue."""
        if gid in self._runners:
            self._runners[gid].on_dequeued()
        elif gid in self._timers:
            self._timers.make_due(gid)
        else:
            self._leave_wait_queues(gid)

    def _leave_wait_queues(self, gid: str) -> None:
        if gid in self._deps.admission:
            self._loop.call_soon(self._deps.admission.admit, gid, ())

    def _release(self, runner: Runner, next_run_at: int) -> None:
        del self._runners[runner.gid], self._tasks[runner.gid]
        runner.resolve_creation(None)
        runner.is_settled.set()
        if runner.was_interrupted:
            self._interrupted.add(runner.gid)
        self._timers.release(runner.gid, runner.revision, next_run_at)
        if len(self._runners) == RUNNERS_MAX - 1:
            self._timers.changed.set()  # capacity for another runner is available again

    async def _end_runners(self) -> None:
        tasks = list(self._tasks.values())
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        for runner in list(self._runners.values()):  # their tasks were cancelled before they started
            self._release(runner, 0)
