"""Installs a snapshot that has arrived from another member, one at a time.

    offered      the core has accepted the snapshot (one that is not needed is discarded instead)
    finishing    the applier finishes the entries that it was already given
    switching    an intent record (`installing.json`) is written, and then the state is durably replaced
    marking      the log writer resets the log to start after the snapshot

The core decides whether the snapshot also replaces the log. If so, the append that resets the log and all
later appends are held until the state is switched, because a log that starts after its state ends cannot be
replayed. Otherwise the snapshot is useful only if the local state is lost, and the log is kept.

On-disk state after a crash in each phase (the state machine's own steps are atomic):

    offered, finishing      The old state. The state machine removes the received data.
    before the switch       The old state, and an intent record that does not match its index. The next start
                            removes the record.
    after the switch        The new state, and a log that may end before it. The next start resets the log,
                            using the term from the intent record (startup.py).
    after marking           The new state and the log that follows it. The intent record is removed.

Skipped entries are never applied locally, so a proposal that may be among them gets no result
(Proposals.skipped). Linearizable reads proceed as if the entries had been applied.
"""

import asyncio
import logging
from collections.abc import Callable
from enum import Enum
from typing import Any

from raft.common.plugins import Plugin, Plugins
from raft.core.errors import LogsDiverged
from raft.core.raw_node import RawNode
from raft.core.ready import StateRestored
from raft.core.term_history import NO_TERMS, TermHistory
from raft.core.types import LogIndex, LogReader, NodeId, SnapshotMeta
from raft.runtime.applier import Applier, StateMachineError
from raft.runtime.log_writer import LogWriter
from raft.runtime.proposals.table import Proposals
from raft.runtime.state_machine import SnapshotMachine, SnapshotSink
from raft.runtime.stats import NodeStats
from raft.runtime.worker import Worker
from raft.storage.directory import DataDirectory
from raft.transport.snapshot_codec import Outcome

logger = logging.getLogger(__name__)


class Phase(Enum):
    IDLE = "idle"
    OFFERED = "offered"
    FINISHING = "finishing"
    SWITCHING = "switching"
    MARKING = "marking"


class Installer(Plugin):
    """Replaces the state with a received snapshot. Owned by the driver; all methods run on the event loop's
    thread.

    With `is_lost`, nothing is applied before a snapshot is installed. `wake` requests a turn of the loop.
    `installed` is called when the core knows of the new state, `failed` with a fatal error.
    """

    is_active = False

    def __init__(
        self,
        machine: SnapshotMachine,
        *,
        is_lost: bool,
        core: RawNode,
        log: LogReader,
        applier: Applier,
        proposals: Proposals,
        writer: LogWriter,
        intents: DataDirectory,
        worker: Worker,
        stats: NodeStats,
        plugins: Plugins,
        wake: Callable[[], None],
        installed: Callable[[], None],
        failed: Callable[[BaseException], None],
    ) -> None:
        self._machine = machine
        self.is_lost = is_lost
        self.installed_index: LogIndex = 0
        self._core = core
        self._log = log
        self._applier = applier
        self._proposals = proposals
        self._writer = writer
        self._intents = intents
        self._worker = worker
        self._stats = stats
        self._plugins = plugins
        self._wake = wake
        self._installed = installed
        self._failed = failed
        self.phase = Phase.IDLE
        self._meta: SnapshotMeta | None = None
        self._terms = NO_TERMS
        self._sink: SnapshotSink | None = None
        self._replaces_log = False
        self._outcome: asyncio.Future[Outcome] | None = None
        self._stopped = False
        if is_lost:
            self.lose_state()

    def lose_state(self) -> None:
        """Apply nothing more until a snapshot is installed."""
        self.is_lost = self._applier.is_suspended = True
        # The state is unusable whatever index it claims, so no part of the log may be dropped.
        self._applier.flushed_index = 0

    def keep_state(self) -> None:
        """Stop waiting for a snapshot, and apply the log to the existing state."""
        self.is_lost = self._applier.is_suspended = False
        self._wake()

    @property
    def is_busy(self) -> bool:
        return self.phase is not Phase.IDLE

    @property
    def needed_index(self) -> LogIndex:
        """The lowest snapshot index that can replace the lost state. If the log lost its tail (startup.py),
        the local state may be the newest in the cluster, and must not be replaced by an older state."""
        own_index = 0 if getattr(self._machine, "is_lost", False) else self._machine.applied_index
        return max(self._log.first_index - 1, own_index, self._core.view.applied_index, 1)

    def is_wanted(self, meta: SnapshotMeta) -> bool:
        """Whether the snapshot is needed. This may change before the transfer completes."""
        if self.is_lost:
            return meta.index >= self.needed_index
        return meta.index > self._core.view.commit_index

    def compare(self, sender: NodeId, terms: TermHistory) -> LogsDiverged | None:
        """Check by term history that the snapshot's `sender` has every locally committed entry. Return None
        if so. Otherwise stop this node and return the error."""
        local_terms = self._intents.terms.through(self._core.view.commit_index, self._core.view.log)
        index = local_terms.first_difference(terms)
        if not index:
            return None
        error = LogsDiverged(index, self._core.view.node_id, sender)
        self._failed(error)
        return error

    def offer(self, meta: SnapshotMeta, terms: TermHistory, sink: SnapshotSink) -> asyncio.Future[Outcome]:
        """Take ownership of a complete, durable snapshot. `terms` is the term history of the sender's log.
        The future resolves to the outcome, or is cancelled if the node stops first."""
        outcome: asyncio.Future[Outcome] = asyncio.get_running_loop().create_future()
        if self._stopped or self.is_busy:
            self._worker.submit(sink.discard, _ignore)
            outcome.set_result(Outcome.BUSY)
            return outcome
        try:
            self._replaces_log = self._core.offer_snapshot(meta)
        except Exception as error:
            self._failed(error)
            outcome.cancel()
            return outcome
        if not self._replaces_log and not (self.is_lost and meta.index >= self.needed_index):
            logger.info("the snapshot at %d is not needed: the local log already covers it", meta.index)
            self._worker.submit(sink.discard, _ignore)
            outcome.set_result(Outcome.NOT_NEEDED)
        else:
            self._meta, self._terms, self._sink, self._outcome = meta, terms, sink, outcome
            self.phase = Phase.OFFERED if self._replaces_log else Phase.FINISHING
            self._plugins.set_active(self, True)
        self._wake()
        return outcome

    def append_held_back(self) -> None:
        """Record that the log writer is holding the append that carries the snapshot."""
        self.phase = Phase.FINISHING

    def end_turn(self) -> None:
        """Switch the state once the applier is idle (raft/core/ready.py, step 8)."""
        if self.phase is not Phase.FINISHING or not self._applier.is_idle:
            return
        meta = self._meta
        assert meta is not None
        if not self._replaces_log and self._core.view.stable_index < meta.index:
            # The core has the entries, but they are not durable yet. A crash would leave the state ahead of
            # the log. Or, if the on-disk log is long enough but its tail is being replaced, an uncommitted
            # entry would be mistaken for the state's last entry.
            return
        self.phase = Phase.SWITCHING
        self._plugins.set_active(self, False)
        self._applier.is_suspended = True
        sink, intents, replaces_log = self._sink, self._intents, self._replaces_log
        terms = self._terms
        assert sink is not None

        def switch() -> None:
            if replaces_log:
                intents.record_installing(meta.index, meta.term, meta.membership)
            sink.commit()
            if replaces_log:
                intents.terms.record(terms)

        self._worker.submit(switch, self._on_switched)

    def log_replaced(self) -> None:
        """Complete the installation. Called once the log reset is durable and reported to the core."""
        self._worker.submit(self._intents.clear_installing, self._on_intent_cleared)
        self._finish()

    def stop(self) -> None:
        """Stop accepting snapshots. A switch in progress completes, since the state machine must see it."""
        self._stopped = True
        if self.phase in (Phase.OFFERED, Phase.FINISHING) and self._sink is not None:
            self._worker.submit(self._sink.discard, _ignore)
            self.phase, self._sink = Phase.IDLE, None
        if self._outcome is not None:
            self._outcome.cancel()

    def _on_switched(self, _: Any, error: BaseException | None) -> None:
        meta, sink = self._meta, self._sink
        assert meta is not None and sink is not None
        try:
            if error is not None:
                raise error
            self._machine.restore(sink, meta.index)
            if self._machine.applied_index != meta.index:
                raise StateMachineError("the state machine is not at the snapshot's index")
        except BaseException as raised:
            # The next startup determines which of the two states is on disk.
            wrapped = StateMachineError(f"the state could not be replaced: {type(raised).__name__}")
            wrapped.__cause__ = raised
            self._failed(wrapped)
            return
        if self._stopped:
            return
        try:
            self._resume(meta)
        except Exception as raised:
            self._failed(raised)

    def _resume(self, meta: SnapshotMeta) -> None:
        self.is_lost = False
        self.installed_index = meta.index
        self._stats.snapshots_installed += 1
        logger.info("caught up to log entry %d by a snapshot", meta.index)
        self._applier.restored(meta.index)
        self._proposals.skipped(meta.term)
        if self._replaces_log:
            self.phase = Phase.MARKING
            self._writer.release()
        else:
            self._core.report(StateRestored(meta.index))
            self._finish()

    def _finish(self) -> None:
        self.phase = Phase.IDLE
        outcome, self._outcome, self._sink, self._meta = self._outcome, None, None, None
        if outcome is not None and not outcome.done():
            outcome.set_result(Outcome.INSTALLED)
        self._installed()

    def _on_intent_cleared(self, _: Any, error: BaseException | None) -> None:
        if error is not None:
            self._failed(error)


def _ignore(result: Any, error: BaseException | None) -> None:
    if error is not None:
        logger.warning("a snapshot that is not needed could not be removed: %s", type(error).__name__)
