"""Stops a node: drains its requests, transfers leadership, flushes the state machine, and closes all files.

A fatal error (a failed log write, a violated invariant, a state machine exception) also stops the node. It
stops sending and applying, and fails every pending call with an error that reports whether the call was
applied. `Node.wait_stopped` raises the error, and the process should then exit. A restart is always safe,
because acknowledged writes are on disk. After LogStalled the process must exit, because the node does not
release its threads, files and lock.
"""

import asyncio
import logging
import math

from raft.core.errors import MemberRemoved, RaftError, StorageError
from raft.core.placement import LeaderReason
from raft.core.types import NO_NODE
from raft.runtime.config import NodeConfig
from raft.runtime.driver import Driver
from raft.runtime.log_stalls import LogStalled
from raft.runtime.parts import Parts

logger = logging.getLogger("raft.runtime.node")  # programs configure their logging by this name


class Shutdown:
    """The shutdown sequence of one node. Each step runs once, however often it is requested."""

    def __init__(self, config: NodeConfig, parts: Parts, driver: Driver) -> None:
        self.has_begun = False
        """Whether the node refuses new requests."""
        self.ended = asyncio.Event()
        self.fatal: BaseException | None = None
        self._config = config
        self._parts = parts
        self._driver = driver
        self._loop = asyncio.get_running_loop()
        self._task: asyncio.Task[None] | None = None
        self._drain_task: asyncio.Task[None] | None = None
        self._drain_end_s = math.inf
        """The drain deadline, if it is earlier than `stop_drain_s`."""
        # These run in reverse order. If a snapshot is being installed, the state machine must switch to it
        # before the final flush.
        parts.closing.add(self._final_flush)
        parts.closing.add(parts.snapshot_worker.stop)
        if driver.snapshots is not None:
            parts.closing.add(driver.snapshots.sender.stop)
        parts.closing.add(parts.transport.stop)

    async def drain(self, timeout_s: float | None) -> None:
        if timeout_s is not None:
            self._drain_end_s = min(self._drain_end_s, self._loop.time() + timeout_s)
        await asyncio.wait([self._begin_drain()])

    def begin(self) -> None:
        """Start draining and closing. Idempotent."""
        if self._task is None:
            self.has_begun = True
            self._task = self._loop.create_task(self._shut_down(), name="raft node shutdown")

    def fail(self, error: BaseException) -> None:
        """Stop because of a fatal error. Only the first one is kept."""
        if self.fatal is None:
            self.fatal = error
            logger.error("this node is stopping: %s", error)
            if isinstance(error, MemberRemoved):
                self._record_removal()
        self.begin()

    def _begin_drain(self) -> asyncio.Task[None]:
        if self._drain_task is None:
            self.has_begun = True
            self._drain_task = self._loop.create_task(self._drain(), name="raft node drain")
        return self._drain_task

    def _record_removal(self) -> None:
        try:
            self._parts.directory.record_removed()
        except StorageError as error:
            # After a restart, its peers will report the removal again.
            logger.warning("cannot record that this member was removed: %s", error)

    async def _shut_down(self) -> None:
        try:
            await self._begin_drain()
            await self._hand_over()  # this member may have been re-elected since the drain
            self._driver.stop()
            await self._close()
        except Exception as error:
            # A disk failure this late loses nothing: every acknowledged write is in the log.
            if self.fatal is None:
                self.fatal = error
        finally:
            self.ended.set()

    async def _drain(self) -> None:
        if self.fatal is None:
            self._driver.proposals.fail_waiting()
            await self._wait_drained()
            await self._hand_over()
        self._driver.components.fail_all(self.fatal)

    async def _hand_over(self) -> None:
        """Transfer leadership, so that the others need not wait for an election timeout."""
        if self.fatal is not None or not self._driver.group.can_hand_over:
            return
        try:
            async with asyncio.timeout(self._config.election_timeout_ticks * self._config.tick_interval_s):
                await self._driver.transfer(NO_NODE, LeaderReason.STOPPING)
        except (RaftError, TimeoutError) as error:
            logger.info("the leadership transfer failed: %s", str(error) or "it timed out")

    async def _wait_drained(self) -> None:
        """Wait for proposals and reads in flight, for `stop_drain_s` at most."""
        end_s = self._loop.time() + self._config.stop_drain_s
        while self._loop.time() < min(end_s, self._drain_end_s) and self.fatal is None:
            if self._driver.components.is_drained:
                return
            await asyncio.sleep(self._config.tick_interval_s / 5)

    async def _close(self) -> None:
        if isinstance(self.fatal, LogStalled):
            # Closing anything else would block on the disk. The lock stays held, since the stuck write may
            # yet reach the disk: no other process may use these files until this process has exited.
            await self._parts.transport.stop()
        else:
            await self._parts.closing.close()

    async def _final_flush(self) -> None:
        """Flush the state, so that a restart need not replay the log."""
        if self.fatal is not None:
            return
        flushed: asyncio.Future[None] = self._loop.create_future()
        self._driver.applier.flush_now(lambda: flushed.set_result(None))
        await flushed
