"""Builds a node's components from its opened parts (parts.py) and wires them to the driver."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, cast

from raft.common.deadlines import Deadlines
from raft.common.plugins import Plugins
from raft.core.errors import Stopping
from raft.core.ready import LogWriteStalled
from raft.core.types import LogIndex
from raft.runtime.applier import Applier
from raft.runtime.committed import CommittedCommands
from raft.runtime.config import NodeConfig
from raft.runtime.log_stalls import StallDetector
from raft.runtime.log_writer import LogWriter
from raft.runtime.membership.group import Group
from raft.runtime.parts import Parts
from raft.runtime.proposals.table import Proposals
from raft.runtime.proposals.window import ProposalWindow
from raft.runtime.reads import Reads
from raft.runtime.snapshots.compaction import LogCompaction
from raft.runtime.snapshots.installer import Installer
from raft.runtime.snapshots.snapshots import Snapshots
from raft.runtime.state_check import CheckedMachine, StateCheck
from raft.runtime.state_machine import SnapshotMachine, can_snapshot
from raft.runtime.stats import NodeStats
from raft.runtime.write_times import WriteSampler
from raft.semisync.leader_acks import LeaderAcks, UnreplicatedLimits
from raft.semisync.plugin import SemiSync

if TYPE_CHECKING:
    from raft.runtime.driver import Driver

FLUSHES_PER_LOG = 4
"""The state machine is flushed at least this many times per `log_bytes_max` of log."""

UNLIMITED_BYTES = 1 << 62


class Components:
    """The queues, workers and plugins that the driver runs, and on which the callers of Node wait."""

    def __init__(self, config: NodeConfig, parts: Parts, driver: Driver) -> None:
        self.config = config
        self.parts = parts
        self._driver = driver
        self._loop = asyncio.get_running_loop()
        self.wake = driver.wake
        self.fail = driver.fail
        self.stats = NodeStats()
        self.plugins = Plugins()
        self.write_sampler = WriteSampler(parts.core, self.plugins, self._loop.time)
        self.semisync = SemiSync(
            parts.core,
            self.plugins,
            tick_s=config.tick_interval_s,
            election_ticks=config.election_timeout_ticks,
        )
        self.leader_acks = self._make_leader_acks() if config.allows_leader_ack else None
        self.proposals = self._make_proposals()
        self.reads = self._make_reads()
        self.writer = self._make_writer()
        self.stall_detector = self._make_stall_detector()
        self.applier = self._make_applier()
        self.group = self._make_group()
        self.snapshots = self._make_snapshots() if can_snapshot(parts.machine) else None
        self.compaction: LogCompaction = LogCompaction(
            config, parts, self.writer, self.applier, self.snapshots, self.fail
        )
        self.committed = CommittedCommands(parts.core.view, self._state_index)
        self.state_check = self._make_state_check()
        installer = None if self.snapshots is None else self.snapshots.installer
        for plugin in (self.state_check, self.semisync, self.leader_acks, self.write_sampler, installer):
            if plugin is not None:
                self.plugins.add(plugin)
        self.plugins.add(self.compaction)

    # Pending calls

    def wait_applied(self, index: LogIndex) -> asyncio.Future[None]:
        if self.snapshots is not None and self.snapshots.is_lost:
            index = max(index, self.snapshots.installer.needed_index)
        return self.reads.wait_applied(index, self.parts.core.view.applied_index, self._loop)

    @property
    def is_drained(self) -> bool:
        """Whether no local caller waits for work in flight."""
        acks = self.leader_acks
        return not (
            self.proposals.in_flight_count or len(self.reads) or (acks is not None and acks.has_waiting)
        )

    def fail_all(self, fault: BaseException | None) -> None:
        """Fail every pending call after the node has stopped. Each error reports what is known about the
        call's outcome, and has `fault`, if any, as its cause."""
        self.proposals.fail_all(fault)
        for plugin in self.plugins.all:
            plugin.fail_all(fault)
        self.reads.fail_all(fault)
        self.group.stop(fault)
        self.committed.notify()

    def stop_serving(self, refusal: Callable[[], Stopping]) -> None:
        """Fail the calls that wait for the state machine, because it has stopped applying."""
        self.proposals.abandon(refusal)
        self.reads.abandon(refusal)
        self.committed.notify()

    def _why_leaderless(self) -> str:
        """Return a suffix for timeout errors that describes this member's state problem or its unreachable
        peers."""
        transport = self.parts.transport
        if self.parts.core.view.leader and (problem := self.state_check.problem):
            return f": {problem}"
        absent = sorted(set(self.group.members.others) - transport.connected())
        if not absent:
            return ""
        reasons = transport.stats.unreached
        descriptions = [f"{i:x} ({reasons[i]})" if i in reasons else f"{i:x}" for i in absent]
        rule = " A new cluster begins when all its members have met." if self.parts.first_vote.missing else ""
        return f".{rule} Not connected to member {', '.join(descriptions)}"

    def _state_index(self) -> LogIndex:
        """Return the state machine's applied index, or 0 while its state is lost."""
        is_lost = self.snapshots is not None and self.snapshots.is_lost
        return 0 if is_lost else self.parts.machine.applied_index

    # Construction

    def _make_deadlines(self) -> Deadlines[Any]:
        return Deadlines(self.config.tick_interval_s, self._loop.time())

    def _make_proposals(self) -> Proposals:
        config = self.config
        return Proposals(
            run_id=self.parts.core.view.run_id,
            count_max=config.proposals_waiting_max,
            bytes_max=config.proposals_waiting_bytes_max,
            batch_count_max=config.proposal_batch_max,
            batch_bytes_max=config.proposal_batch_bytes_max,
            window=ProposalWindow(config.proposal_window_bytes_min, config.election_timeout_ticks),
            tick_s=config.tick_interval_s,
            deadlines=self._make_deadlines(),
            acks=self.semisync.waits,
            stats=self.stats,
            propose=self._driver.propose,
            leader_term=lambda: self.parts.core.view.term if self.parts.core.view.leader else 0,
            is_ordered=config.orders_proposals,
            election_timeout_ticks=config.election_timeout_ticks,
            wake=self.wake,
            why_leaderless=self._why_leaderless,
        )

    def _make_reads(self) -> Reads:
        return Reads(
            count_max=self.config.reads_waiting_max,
            deadlines=self._make_deadlines(),
            stats=self.stats,
            wake=self.wake,
            why_leaderless=self._why_leaderless,
        )

    def _make_writer(self) -> LogWriter:
        parts = self.parts
        return LogWriter(
            parts.log,
            parts.log_worker,
            parts.high_water_worker,
            self.stats,
            self._loop.time,
            self._driver.on_written,
            self._on_compacted,
            self.fail,
        )

    def _on_compacted(self) -> None:
        self.compaction.on_compacted()

    def _make_stall_detector(self) -> StallDetector:
        config = self.config
        return StallDetector(
            path=config.data_dir,
            tick_s=config.tick_interval_s,
            stall_ticks=config.log_stall_ticks,
            exit_ticks=config.log_stall_exit_ticks,
            stats=self.stats,
            stall_changed=lambda is_stalled: self.parts.core.report(LogWriteStalled(is_stalled)),
            failed=self.fail,
        )

    def _make_applier(self) -> Applier:
        config, core, machine = self.config, self.parts.core.view, self.parts.machine
        return Applier(
            machine,
            queued_index=core.applying_index,
            run_id=core.run_id,
            callers=self.proposals,
            clock=self._loop.time,
            budget_s=config.turn_budget_s,
            flush_bytes=config.log_bytes_max // FLUSHES_PER_LOG if can_snapshot(machine) else UNLIMITED_BYTES,
            flush_worker=self.parts.flush_worker,
            flushed=self._on_flushed,
            wake_later=self._wake_later,
            failed=self.fail,
            stats=self.stats,
        )

    def _on_flushed(self) -> None:
        self.compaction.compact()
        self.wake()

    def _wake_later(self, delay_s: float) -> None:
        self._loop.call_later(delay_s, self.wake)

    def _make_group(self) -> Group:
        parts = self.parts
        return Group(
            config=self.config,
            core=parts.core,
            members=parts.members,
            transport=parts.transport,
            incarnations=parts.seen_incarnations,
            application_note=parts.application_note,
            stats=self.stats,
            failed=self.fail,
        )

    def _make_snapshots(self) -> Snapshots:
        machine, parts = cast(SnapshotMachine, self.parts.machine), self.parts
        installer = Installer(
            machine,
            is_lost=parts.is_state_lost,
            core=parts.core,
            log=parts.log,
            applier=self.applier,
            proposals=self.proposals,
            writer=self.writer,
            intents=parts.directory,
            worker=parts.snapshot_worker,
            stats=self.stats,
            plugins=self.plugins,
            wake=self.wake,
            installed=self._driver.on_snapshot_installed,
            failed=self.fail,
        )
        return Snapshots(
            machine,
            installer=installer,
            config=self.config,
            core=parts.core,
            terms=parts.directory.terms,
            others=lambda: self.group.members.others,
            transport=parts.transport,
            worker=parts.snapshot_worker,
            random_bits=parts.random_bits,
            stats=self.stats,
            wake=self.wake,
        )

    def _make_state_check(self) -> StateCheck:
        if isinstance(self.parts.machine, CheckedMachine):
            return self.parts.machine.make_check(self)
        return StateCheck(self.parts, self.snapshots)

    def _make_leader_acks(self) -> LeaderAcks:
        config, clock = self.config, self._loop.time
        return LeaderAcks(
            self.parts.core.view,
            self._driver.propose,
            limits=UnreplicatedLimits(
                config.unreplicated_entries_max, config.unreplicated_bytes_max, config.unreplicated_ms_max
            ),
            clock=clock,
            deadlines=self._make_deadlines(),
            counters=self.semisync.waits.counters,
            wake=self.wake,
        )
