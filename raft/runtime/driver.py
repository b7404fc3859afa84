"""The loop around the core: feed it everything that has arrived, take one Ready, and process that.

    inbox (messages, proposals, reads, ticks, finished writes) -> core -> Ready
        Ready.messages -> transport      at once
        Ready.append   -> log writer     -> publish, append_done, replies out
        Ready.apply    -> state machine  -> results to the callers, apply_done
        Ready.reads    -> waiting reads  once the state machine has applied enough
        Ready.snapshots_wanted -> snapshots/sender.py;  what comes in -> snapshots/receiver.py
    under an ack policy, acks/tracker.py sees all this, and tells the core how far it may commit

A turn (`_turn`) is one iteration of this loop, and the hottest code of the product. Everything that arrives
in one iteration of the event loop is processed together, so batches form naturally. A turn that exceeds its
time budget leaves the rest to the next one.

Nothing here decides anything about Raft. What matters here is order: a reply is sent only after the write
that it acknowledges is durable (ready.py, step 4), and a future gets its result only after the entry was
applied on this node.

After a crash, appends that the log writer had not reported as durable may or may not be on disk; none of them
was acknowledged. The futures died with the process, so their callers do not know the outcome.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, cast

from raft.core.errors import DropReason, RaftError, Stopping
from raft.core.messages import ChangeRequest, Message, Propose, StateReport, StateRequest
from raft.core.placement import LeaderReason
from raft.core.ready import Ready, Role, StorageAppend
from raft.core.types import NO_NODE, LogIndex, MembershipChange, NodeId
from raft.runtime.acks.health import AckMonitor
from raft.runtime.acks.leader_acks import LeaderAcks, UnreplicatedLimits
from raft.runtime.acks.stats import AckStats, collect_stats
from raft.runtime.acks.tracker import ACK_MESSAGES
from raft.runtime.acks.waits import AckWaits
from raft.runtime.applier import Applier
from raft.runtime.committed import CommittedCommands
from raft.runtime.config import NodeConfig
from raft.runtime.deadlines import Deadlines
from raft.runtime.deferred_messages import DeferredMessages
from raft.runtime.json_machine import JsonMachine, replica_of
from raft.runtime.json_state.comparison import Comparison
from raft.runtime.log_stalls import StallDetector
from raft.runtime.log_writer import LogWriter
from raft.runtime.membership.group import Group
from raft.runtime.parts import Parts
from raft.runtime.proposal_window import ProposalWindow
from raft.runtime.proposals import Proposals
from raft.runtime.reads import Barrier, Reads
from raft.runtime.shared_rounds import SharedRounds
from raft.runtime.snapshots.installer import Installer, Phase
from raft.runtime.snapshots.sender import Pin
from raft.runtime.snapshots.snapshots import Snapshots
from raft.runtime.state_machine import SnapshotMachine, StateMachine, can_snapshot
from raft.runtime.stats import NodeStats
from raft.runtime.worker import Worker
from raft.runtime.write_times import WriteTimes
from raft.transport.interface import ClusterDescription, Pipe, PipeBroken

logger = logging.getLogger(__name__)

CATCH_UP_TICKS_MAX = 2
"""The most ticks that the core gets at once after the event loop was blocked. Our own stall does not prove
that the leader is dead: its heartbeats wait in the socket, and must be read before more time passes."""

BUSY_DELAY_S = 0.001
"""The loop counts as busy if ticks are later than this on average: 1.7 ms with 32 sagas in flight, 0.4 ms
with one."""
TICKS_AVERAGED = 8

FLUSHES_PER_LOG = 4
"""The state machine is flushed at least this many times per `log_bytes_max` of log."""

DELAY_MS_MAX = 1 << 31
"""A heartbeat's reply has 32 bits for it."""

NEVER_BYTES = 1 << 62

_STATE_MESSAGES = (StateRequest, StateReport)


class Driver:
    """Runs one member. Implements TransportHandler. Owned by Node, which starts and stops it."""

    def __init__(self, config: NodeConfig, parts: Parts, fatal: Callable[[BaseException], None]) -> None:
        """`fatal` is called with the error that stops the node."""
        self._loop = loop = asyncio.get_running_loop()
        self._config = config
        self._log_bytes_max = config.log_bytes_max
        self._core = core = parts.core
        self.tracker = parts.tracker
        self.first_vote = parts.first_vote
        self._log = log = parts.log
        self._past_terms = parts.directory.terms
        self._transport = parts.transport
        self._machine = parts.machine
        self._fatal = fatal
        self.stats = stats = NodeStats()
        self.write_times = WriteTimes(loop.time)
        self.acks = self._make_ack_waits()
        self._ack_monitor = AckMonitor()
        self.leader_acks = self._make_leader_acks() if config.allows_leader_ack else None
        self.proposals = self._make_proposals()
        self._rounds = SharedRounds(self.wake)
        self.reads = self._applied_waits = self._make_reads()
        self.writer = LogWriter(
            log,
            parts.log_worker,
            parts.high_water_worker,
            stats,
            loop.time,
            self._on_written,
            self._on_compacted,
            self._fail,
        )
        self.quiet_time = parts.quiet_time
        self.stall_detector = self._make_stall_detector()
        self.applier = self._make_applier(parts.machine, parts.flush_worker)
        self.group = Group(
            config=config,
            core=core,
            members=parts.members,
            transport=parts.transport,
            incarnations=parts.seen_incarnations,
            application_note=parts.application_note,
            failed=self._fail,
        )
        self.snapshots: Snapshots | None = None
        self._installer: Installer | None = None
        if can_snapshot(parts.machine):
            self.snapshots = self._make_snapshots(parts)
            self._installer = self.snapshots.installer
        self.comparison = self._make_comparison(parts)
        self.committed = CommittedCommands(core.log, self._state_index)
        # The inbox
        self._messages: deque[Message] = deque()
        self._written: list[StorageAppend] = []
        self._unreachable: list[NodeId] = []
        self._refused: list[NodeId] = []
        self._unsent: list[Message] = []
        self._ticks_due, self._are_ticks_overdue = 0, False
        # Scheduled callbacks
        self._turn_due, self._stopped = False, False
        self._tick_timer: asyncio.TimerHandle | None = None
        self._deferred = DeferredMessages(core, self.wake)
        self._next_tick_s = self._next_high_water_s = 0.0
        self._tick_delay_s = 0.0
        """How late ticks are, on average."""

    def _make_deadlines(self) -> Deadlines[Any]:
        return Deadlines(self._config.tick_interval_s, self._loop.time())

    def _make_ack_waits(self) -> AckWaits:
        config, core, clock = self._config, self._core, self._loop.time
        waits = AckWaits(
            own_id=core.node_id,
            clock=clock,
            deadlines=self._make_deadlines(),
            want=lambda applied: self.tracker.want(applied=applied),
            want_ticks=max(config.election_timeout_ticks // 2, 1),
        )
        waits.policy_committed(core.membership.committed.ack, self.tracker.policy_begin_index)
        waits.term_began(core.term)
        return waits

    def _make_leader_acks(self) -> LeaderAcks:
        config, clock = self._config, self._loop.time
        return LeaderAcks(
            self._core,
            limits=UnreplicatedLimits(
                config.unreplicated_entries_max, config.unreplicated_bytes_max, config.unreplicated_ms_max
            ),
            clock=clock,
            deadlines=self._make_deadlines(),
            counters=self.acks.counters,
            wake=self.wake,
        )

    def _make_proposals(self) -> Proposals:
        config = self._config
        return Proposals(
            run_id=self._core.run_id,
            count_max=config.proposals_waiting_max,
            bytes_max=config.proposals_waiting_bytes_max,
            batch_count_max=config.proposal_batch_max,
            batch_bytes_max=config.proposal_batch_bytes_max,
            window=ProposalWindow(config.proposal_window_bytes_min, config.election_timeout_ticks),
            tick_s=config.tick_interval_s,
            deadlines=self._make_deadlines(),
            acks=self.acks,
            stats=self.stats,
            propose=self._core.propose,
            leader_term=lambda: self._core.term if self._core.leader else 0,
            is_ordered=config.orders_proposals,
            election_timeout_ticks=config.election_timeout_ticks,
            wake=self.wake,
            why_leaderless=self._why_leaderless,
        )

    def _make_reads(self) -> Reads:
        return Reads(
            count_max=self._config.reads_waiting_max,
            deadlines=self._make_deadlines(),
            stats=self.stats,
            wake=self.wake,
            why_leaderless=self._why_leaderless,
        )

    def _make_stall_detector(self) -> StallDetector:
        config = self._config
        return StallDetector(
            path=config.data_dir,
            tick_s=config.tick_interval_s,
            stall_ticks=config.log_stall_ticks,
            exit_ticks=config.log_stall_exit_ticks,
            stats=self.stats,
            stall_changed=self._core.log_stalled,
            failed=self._fail,
        )

    def _make_applier(self, machine: StateMachine, flush_worker: Worker) -> Applier:
        config, core = self._config, self._core
        return Applier(
            machine,
            queued_index=core.log.applying_index,
            run_id=core.run_id,
            waiting=self.proposals,
            clock=self._loop.time,
            budget_s=config.turn_budget_s,
            flush_bytes=config.log_bytes_max // FLUSHES_PER_LOG if can_snapshot(machine) else NEVER_BYTES,
            flush_worker=flush_worker,
            flushed=self._on_flushed,
            wake_later=self._wake_later,
            failed=self._fail,
            stats=self.stats,
            version=replica_of(machine).version if isinstance(machine, JsonMachine) else None,
        )

    def _make_comparison(self, parts: Parts) -> Comparison | None:
        if not isinstance(parts.machine, JsonMachine) or self.snapshots is None:
            return None
        # Linearizable reads wait for the comparison, but a wait for the replay needs no other member.
        self._applied_waits = self._make_reads()
        return Comparison(
            replica_of(parts.machine),
            self._config,
            parts,
            applier=self.applier,
            snapshots=self.snapshots,
            proposals=self.proposals,
            reads=self.reads,
            wake=self.wake,
            stopped_serving=self._on_stopped_serving,
            failed=self._fail,
        )

    def _make_snapshots(self, parts: Parts) -> Snapshots:
        return Snapshots(
            cast(SnapshotMachine, parts.machine),
            is_lost=parts.is_state_lost,
            config=self._config,
            core=self._core,
            log=self._log,
            applier=self.applier,
            proposals=self.proposals,
            writer=self.writer,
            notes=parts.directory,
            others=lambda: self.group.members.others,
            transport=self._transport,
            worker=parts.snapshot_worker,
            random_bits=parts.random_bits,
            stats=self.stats,
            wake=self.wake,
            installed=self._on_installed,
            failed=self._fail,
        )

    def start(self) -> None:
        """Start ticking, unless a fatal error occurred while the transport was starting."""
        if self._stopped:
            return
        self._next_tick_s = self._loop.time() + self._config.tick_interval_s
        self._tick_timer = self._loop.call_at(self._next_tick_s, self._on_tick)
        self.group.start()
        self._compact()
        self.wake()

    def stop(self) -> None:
        """Stop receiving messages, sending them and applying entries."""
        self._stopped = True
        if self.snapshots is not None:
            self.snapshots.stop()
        self._deferred.stop()
        if self._tick_timer is not None:
            self._tick_timer.cancel()
        self._tick_timer = None
        self._rounds.cancel_timer()
        self._messages.clear()

    # Inputs

    def _why_leaderless(self) -> str:
        """Return a suffix for error messages that says which members this one is not connected to, and
        why. If that is not the reason, what keeps a JsonMachine from serving."""
        if self.comparison is not None and self._core.leader and (problem := self.comparison.problem):
            return f": {problem}"
        absent = sorted(set(self.group.members.others) - self._transport.connected())
        if not absent:
            return ""
        reasons = self._transport.stats.unreached
        each = [f"{i:x} ({reasons[i]})" if i in reasons else f"{i:x}" for i in absent]
        rule = " A new cluster begins when all its members have met." if self.first_vote.missing else ""
        return f".{rule} Not connected to member {', '.join(each)}"

    def change_membership(self, change: MembershipChange, timeout_s: float) -> asyncio.Future[None]:
        future = self.group.change(change, self._loop.time() + timeout_s)
        self.wake()
        return future

    @property
    def own_leadership(self) -> NodeId:
        """This node's id if it is the leader, else NO_NODE."""
        return self._core.node_id if self._core.role is Role.LEADER else NO_NODE

    def transfer(self, target: NodeId, reason: LeaderReason) -> asyncio.Future[None]:
        future = self.group.transfer(target, reason)
        self.wake()
        return future

    def wait_applied(self, index: LogIndex) -> Barrier:
        if self.snapshots is not None and self.snapshots.is_lost:
            index = max(index, self.snapshots.needed_index)
        return self._applied_waits.wait_applied(index, self._core.applied_index, self._loop)

    def _state_index(self) -> LogIndex:
        """Return the state machine's applied index, or 0 while its state is lost."""
        return 0 if self.snapshots is not None and self.snapshots.is_lost else self._machine.applied_index

    def on_messages(self, messages: Sequence[Message]) -> None:
        if not self._stopped:
            self._messages.extend(messages)
            self.wake()

    def on_unsent(self, messages: Sequence[Message]) -> None:
        self._unsent.extend(messages)
        self.wake()

    def on_unreachable(self, node_id: NodeId) -> None:
        self._unreachable.append(node_id)
        self.wake()

    def on_refused(self, node_id: NodeId) -> None:
        self._refused.append(node_id)
        self.wake()

    def on_fatal(self, error: RaftError) -> None:
        self._fail(error)

    def on_greeted(self, node_id: NodeId, incarnation: int) -> None:
        self.group.record_incarnation(node_id, incarnation)
        if self.snapshots is not None:
            self.snapshots.member_connected(node_id)

    def describe_cluster(self) -> ClusterDescription | None:
        return None if self._stopped else self.group.describe()

    async def serve_pipe(self, node_id: NodeId, pipe: Pipe) -> None:
        if self.snapshots is None or self._stopped:
            raise PipeBroken("this member does not accept snapshots")
        await self.snapshots.serve(node_id, pipe)

    @property
    def is_drained(self) -> bool:
        """Whether no local caller waits for work in flight."""
        acks = self.leader_acks
        return not (
            self.proposals.in_flight_count or len(self.reads) or (acks is not None and acks.has_waiting)
        )

    def fail_all(self, fault: BaseException | None) -> None:
        """Fail every pending call after this node has stopped, with an error that says what is known of its
        outcome. If a `fault` stopped the node, it becomes the cause of these errors."""
        self.proposals.fail_all(fault)
        if self.leader_acks is not None:
            self.leader_acks.fail_all(fault)
        self.reads.fail_all(fault)
        self._applied_waits.fail_all(fault)
        self.group.stop(fault)
        self.committed.notify()

    def _on_stopped_serving(self, refusal: Callable[[], Stopping]) -> None:
        self.proposals.abandon(refusal)
        self.reads.abandon(refusal)
        self._applied_waits.abandon(refusal)
        self.committed.notify()

    def ack_stats(self) -> AckStats:
        health = self._ack_monitor.health(self.tracker.view, self._loop.time())
        tick_ms = self._config.tick_interval_s * 1000.0
        return collect_stats(self._core, self.tracker, self.acks, health, self._log.segments(), tick_ms)

    def _on_written(self, appends: Sequence[StorageAppend]) -> None:
        if self._stopped:
            return
        self._written.extend(appends)
        # At once, not in the next turn: everyone waits for these acknowledgements.
        self._turn(is_after_write=True)

    def _on_compacted(self) -> None:
        if self._stopped:
            return
        try:
            self._log.publish_compaction()
        except Exception as error:
            self._fail(error)

    def _on_flushed(self) -> None:
        self._compact()
        self.wake()

    def _on_installed(self) -> None:
        """The core and the log now start after a snapshot."""
        if self.comparison is not None:
            self.comparison.restored()
        self.committed.notify()
        self._applied_waits.applied(self._core.applied_index)
        self.acks.applied_here(self._core.applied_index)
        self._compact()
        self.wake()

    def _compact(self) -> None:
        self._compact_to_size(self._log_bytes_max)

    def _compact_to_size(self, bytes_max: int) -> None:
        """Compact the log. Without snapshots the whole log is kept, since otherwise a member that is far
        behind could not catch up."""
        if self.snapshots is None or self._stopped:
            return
        flushed_index = self.applier.flushed_index
        pin = self.snapshots.pin or Pin(flushed_index, 0)
        # If more is written during a snapshot than the snapshot has, the member cannot catch up anyway.
        is_short_of_space = self._log_bytes_max < self._config.log_bytes_max
        pinned_bytes_max = 2 * self._log_bytes_max + (0 if is_short_of_space else pin.sent_bytes)
        note = partial(self._past_terms.note, self._past_terms.through(flushed_index, self._log))
        self.writer.maybe_compact(flushed_index, bytes_max, pin.after_index, pinned_bytes_max, note)

    def compact_through(self, index: LogIndex) -> None:
        """Begin whatever is still needed to drop the entries up to `index`: seal their segment, flush the
        state machine, and compact. The caller repeats this until they are gone."""
        if self.snapshots is None or self.snapshots.installer.is_busy or self._stopped:
            return
        status = self._core.status()
        self.snapshots.unpin_arrived()
        self.writer.seal(index, min(status.applied_index, status.stable_index))
        self._compact_to_size(0)
        if self.applier.flushed_index < status.applied_index:
            self._flush()

    def keep_log(self, bytes_max: int) -> None:
        is_less = bytes_max < self._log_bytes_max
        self._log_bytes_max = bytes_max
        if is_less and not self._stopped:
            self._flush()  # the log is then compacted up to the flushed index

    def _flush(self) -> None:
        try:
            self.applier.flush()
        except RaftError as error:
            self._fail(error)

    def _on_tick(self) -> None:
        now_s = self._loop.time()
        interval_s = self._config.tick_interval_s
        delay_s = now_s - self._next_tick_s
        self._tick_delay_s += (delay_s - self._tick_delay_s) / TICKS_AVERAGED
        self._core.gather(self._tick_delay_s > BUSY_DELAY_S)
        due = 1 + int(delay_s / interval_s)
        given = min(due, CATCH_UP_TICKS_MAX)
        self.stats.ticks += given
        self.stats.ticks_skipped += due - given
        # If the previous ticks are still pending, a steady stream of messages has starved them. They now take
        # priority.
        self._are_ticks_overdue = self._ticks_due > 0
        self._ticks_due = given
        self._next_tick_s += due * interval_s
        self._tick_timer = self._loop.call_at(self._next_tick_s, self._on_tick)
        try:
            self._tick(now_s)
        except Exception as error:
            self._fail(error)

    def _tick(self, now_s: float) -> None:
        self.proposals.retry_backlog()
        self._core.report_delay(min(int(self.writer.durations.lately_s * 1000), DELAY_MS_MAX))
        if self._core.holds_votes:
            self.first_vote.tick(self._transport.connected())
        if self.comparison is not None:
            self.comparison.tick()
        if self.snapshots is not None:
            self.snapshots.tick()
        self._turn()
        if not self._stopped:
            self.group.tick(now_s)
            if self._core.has_ready() or self.tracker.has_work:
                self.wake()
        if self._stopped:
            return
        self.quiet_time.committed(self._core.commit_index)
        # After the turn, so that a result which arrived before the deadline counts.
        if self.acks.is_on:
            self._ack_monitor.observe(self.tracker.view, now_s)
        else:
            self._ack_monitor.reset()
        self.acks.tick(now_s)
        if self.leader_acks is not None:
            self.leader_acks.expire(now_s)
        self.proposals.expire(now_s)
        self.reads.expire(now_s)
        if now_s >= self._next_high_water_s:
            self._next_high_water_s = now_s + self._config.high_water_interval_s
            self.writer.record_high_water()

    # Turns

    def wake(self) -> None:
        """Schedule a turn for the next iteration of the event loop."""
        if not self._turn_due and not self._stopped:
            self._turn_due = True
            self._loop.call_soon(self._turn_soon)

    def _wake_later(self, delay_s: float) -> None:
        self._loop.call_later(delay_s, self.wake)

    def _turn_soon(self) -> None:
        self._turn_due = False
        self._turn()

    def _turn(self, *, is_after_write: bool = False) -> None:
        """Feed the core what has arrived, process its Ready, and apply what is committed."""
        if self._stopped:
            return
        core = self._core
        try:
            outgoing: list[Message] = []
            if self._written or self._unreachable or self._unsent:
                self._feed_reports(outgoing)
            if self._messages or self._ticks_due or self._refused:
                self._feed_messages()
            # While a log write is in progress, proposals accumulate. They could not be written any earlier,
            # and sending them in ones and twos costs every member more time than one sync takes. They are
            # always fed after a write, so that a follower whose disk is never idle forwards them too.
            is_writable = is_after_write or not self.writer.is_busy
            if is_writable and self.leader_acks is not None:
                self.leader_acks.feed()
            has_own = is_writable and bool(self.proposals.fresh)
            if self._rounds.present or (has_own and self.proposals.max_batch_delay_s and core.leadership):
                self._share_round(has_own=has_own)
            elif has_own:
                self.proposals.feed()
            if self.reads.fresh:
                self.reads.asked(core.read_index())
            if core.has_ready() or self.tracker.has_work:
                self._take(core.ready(), outgoing)
            if outgoing:
                self._transport.send(outgoing)
            if self.write_times.is_sampling:
                self._update_write_times()
            if self.applier.is_busy and (applied_index := self.applier.run()):
                self._applied(applied_index)
            if self.comparison is not None:
                self.comparison.end_turn()
            if self.acks.needs_judging:
                self.acks.judge()
            if self.leader_acks is not None:
                self.leader_acks.update()
            if self._installer is not None and self._installer.phase is Phase.FINISHING:
                self._installer.poll()
        except Exception as error:
            self._fail(error)
            return
        self.stats.turns += 1
        has_work = self._messages or (self.applier.is_busy and self.applier.has_work)
        if has_work or core.has_ready() or self.tracker.has_work:
            self.wake()

    def _share_round(self, *, has_own: bool) -> None:
        """Give the core the proposals of all members together, unless the round still waits for a member."""
        core, rounds = self._core, self._rounds
        if has_own:
            rounds.add_member(core.node_id, self.proposals.max_batch_delay_s)
        if core.leadership is None or not rounds.is_waiting:
            for batch in rounds.begin():
                core.step(batch)
            if has_own:
                self.proposals.feed()

    def _feed_reports(self, outgoing: list[Message]) -> None:
        """Tell the core what is durable and what was not sent. Add the replies that may now be sent to
        `outgoing`."""
        written, self._written = self._written, []
        for append in written:
            self._finish(append, outgoing)
        unreachable, self._unreachable = self._unreachable, []
        for node_id in unreachable:
            self._core.report_unreachable(node_id)
        unsent, self._unsent = self._unsent, []
        for message in unsent:
            if isinstance(message, Propose):
                self.proposals.dropped(message.request_id, DropReason.NOT_LEADER)
            elif isinstance(message, ChangeRequest):
                self.group.changes.unsent(message.request_id)

    def _finish(self, append: StorageAppend, outgoing: list[Message]) -> None:
        """Do what had to wait until `append` was durable, in this order (ready.py, step 4)."""
        self._log.publish(append)
        if append.snapshot is not None:
            self._core.snapshot_installed(append.snapshot)
            self.group.changes.skipped(append.snapshot.index)
        self._core.append_done(append.done)
        if self.tracker.is_needed:
            self.tracker.append_done()
        if append.ends_recovery:
            self.first_vote.recovered()
            logger.info("recovery is complete: this member has its vote back")
        outgoing.extend(append.replies)
        if append.snapshot is not None and self.snapshots is not None:
            self.snapshots.log_replaced()

    def _feed_messages(self) -> None:
        """Give the core the messages, and then the ticks. For the order see CATCH_UP_TICKS_MAX."""
        if self._messages:
            end_s = self._loop.time() + self._config.turn_budget_s
            while self._messages:
                message = self._messages.popleft()
                if isinstance(message, _STATE_MESSAGES):
                    self._step_state_message(message)
                elif isinstance(message, Propose) and (message.max_batch_delay_us or self._rounds.present):
                    self._rounds.hold(message)
                elif self.tracker.is_needed or isinstance(message, ACK_MESSAGES):
                    self.tracker.step(message)
                else:
                    self._core.step(message)
                self.stats.messages_stepped += 1
                if self._loop.time() >= end_s:
                    break
        if not self._messages:
            # Report a refused connection only after that peer's last messages: one that the core got later
            # would make the leader seem alive.
            for node_id in self._refused:
                self._core.leader_unreachable(node_id)
            self._refused.clear()
        if not self._messages or self._are_ticks_overdue:
            for _ in range(self._ticks_due):
                self.tracker.tick()
            if self._ticks_due:
                self.stall_detector.tick(self._ticks_due, self.writer.job)
            self._ticks_due = 0
            self._are_ticks_overdue = False

    def _step_state_message(self, message: StateRequest | StateReport) -> None:
        core, comparison = self._core, self.comparison
        if isinstance(message, StateRequest):
            if self.snapshots is not None and (comparison is None or comparison.may_send_state):
                self.snapshots.state_requested(message)
        elif comparison is not None:
            comparison.received(message)
        elif message.vote:  # from a JsonMachine, which must not wait for this member's vote
            reply = StateReport(core.node_id, message.sender, core.term, core.applied_index, (), 0, "", 0)
            self._transport.send([reply])

    def _take(self, ready: Ready, outgoing: list[Message]) -> None:
        """Process a Ready. Add the messages that may be sent immediately to `outgoing`."""
        if ready.soft_state is not None or self._core.role is not Role.LEADER:
            self.quiet_time.take(ready, self._core.role, self._core.commit_index)
        if ready.is_rolled_back:
            self.first_vote.disk_rolled_back()
        if self.tracker.is_needed or ready.membership is not None or ready.soft_state is not None:
            self._tell_acks(ready)
        outgoing.extend(ready.messages)
        if ready.append is not None:
            if ready.append.entries and self._core.role is Role.LEADER:
                self._deferred.appended()
                if not self.write_times.is_sampling and self._loop.time() >= self.write_times.due_s:
                    self.write_times.begin(self.tracker.view, ready.append.entries[-1].index)
            if self.writer.submit(ready.append):
                self._finish(ready.append, outgoing)
            elif ready.append.snapshot is not None and self.snapshots is not None:
                self.snapshots.append_held_back()
            self.applier.prefetch(ready.append.entries)
        if ready.commit_broadcast_pending:
            self._deferred.commit_deferred()
        if ready.has_partial_round:
            self._deferred.round_deferred()
        for node_id in ready.snapshots_wanted:
            if self.snapshots is not None:
                self.snapshots.want(node_id)
            else:
                logger.error(
                    "member %x needs a snapshot, but the state machine does not support them", node_id
                )
        if ready.apply is not None:
            if self.group.changes.waiting:
                self.group.changes.committed(ready.apply.entries)
            self.applier.submit(ready.apply.entries)
        for state in ready.reads:
            index = self._core.applied_index if self.comparison is None else self.comparison.confirmed_index
            self.reads.confirmed(state, index)
        for dropped in ready.dropped:
            self.proposals.dropped(dropped.request_id, dropped.reason)
        for answer in ready.changes:
            self.group.changes.answered(answer)
        if ready.membership is not None:
            self.group.membership_changed(ready.membership)
        if ready.soft_state is not None:
            role, leader, term = ready.soft_state
            if leader and leader != self.group.leader:
                self.stats.leader_changes += 1
            logger.info(
                "term %d: this member is %s, the leader is %s",
                term,
                role.value,
                f"{leader:x}" if leader else "not known",
            )
            self.proposals.retry_backlog()
            self.group.leadership_changed(ready.soft_state)
            self.wake()

    def _tell_acks(self, ready: Ready) -> None:
        """Pass progress, policy and term changes to the writes that wait for acknowledgements, before any
        entry of this Ready is applied."""
        if (view := self.tracker.take(ready)) is not None:
            self.acks.progress_reported(view)
        if ready.membership is not None:
            self.acks.policy_committed(ready.membership.committed.ack, self.tracker.policy_begin_index)
        if ready.soft_state is not None:
            self.acks.term_began(ready.soft_state.term)
            # A new leader does not know that writes here are waiting for its reports.
            self.acks.request_reports()

    def _applied(self, applied_index: LogIndex) -> None:
        """Report the new applied index to every component that may be waiting for it."""
        self._core.apply_done(applied_index)
        if self.committed.is_awaited:
            self.committed.notify()
        if self.tracker.is_needed:
            self.tracker.apply_done()
        if self.write_times.is_sampling:
            self._update_write_times()
        if self.acks.is_needed:
            self.acks.applied_here(applied_index)
        if self._applied_waits.unapplied:
            self._applied_waits.applied(applied_index)
        if self.proposals.fresh:
            # The first entry of a new leader was applied: proposals lost with the old one can be retried.
            self.wake()

    def _update_write_times(self) -> None:
        self.write_times.update(self.tracker.view, self._core.commit_index, self._core.applied_index)

    def _fail(self, error: BaseException) -> None:
        if not self._stopped:
            self.stop()
            self._fatal(error)
