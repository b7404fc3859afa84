"""A simulated node with the real core and the real log, in a small loop of its own.

The loop does what raft/core/ready.py asks for, as the asyncio runtime does, on the virtual clock. What a
crash leaves depends on its moment:

    queued, not written       nothing of it ever happened.
    in the middle of a write  the disk decides which pieces are there; the log's recovery must find a state
                              that some order of the finished operations could have left.
    synced, not answered      it is there after the restart, but was not acknowledged.
    answered                  it must be there after the restart.

log_writer.py writes the log, requests.py has the clients' calls, and snapshots.py sends and installs
snapshots.

These four files duplicate rules of the runtime on purpose. For the same CPU time, core nodes find rare bugs
of the protocol several times as often as real nodes. `check` runs users' state machines on core nodes, too.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Generator, Sequence
from random import Random
from typing import Any

from raft.core.errors import ProposalDropped, StorageError
from raft.core.messages import Message, StateRequest
from raft.core.raft import Raft
from raft.core.ready import Ready, Role, StorageAppend, StorageAppendDone
from raft.core.types import Entry, EntryKind, HardState, NodeId, SnapshotMeta, Term
from raft.runtime.startup import is_state_ahead
from raft.runtime.state_machine import Command, finish_write
from raft.storage.log_store import LogOptions
from raft.storage.record import Identity
from raft.storage.recovery import open_log
from raft.testing.checkers.linearizability import Operation
from raft.testing.faults.lost_data import maybe_lose_data
from raft.testing.nodes.log_writer import SimLogWriter
from raft.testing.nodes.node import INBOX_MESSAGES_MAX, SimNode
from raft.testing.nodes.requests import Caller, RequestTable
from raft.testing.nodes.settings import CLUSTER_ID, log_options
from raft.testing.nodes.snapshots import Receiver, Sender
from raft.testing.nodes.state_machine import ORIGIN_BYTES, decode_origin
from raft.testing.world.clock import TICK, Time
from raft.testing.world.disk import PowerCut
from raft.testing.world.interface import World

LOG_DIRECTORY = "/log"

READY_TURNS_MAX = 1000
"""A core that wants more Readys than this for one input is spinning."""

FAST_DISK_MS = 10
"""What a node tells its core about the writes of a disk that is not slow."""


class CoreNode(SimNode):
    """One node through all its lives."""

    make_receiver = Receiver
    requests: RequestTable
    sender: Sender

    def __init__(self, world: World, node_id: NodeId, voters: frozenset[NodeId], make: type[Raft]) -> None:
        super().__init__(world, node_id, voters, make)
        self.installing_note: SnapshotMeta | None = None
        """Durable: the snapshot that is about to replace the state and the log."""

    def _begin_life(self) -> None:
        self._inbox: list[Message] = []
        self._new_reads: list[tuple[Operation, Caller]] = []
        self._turn_due = False
        self._held: list[tuple[Callable[..., None], tuple[Any, ...]]] = []
        self._applies: deque[Sequence[Entry]] = deque()
        self._applying = False
        self._disk_errors_due = 0
        self.is_lost = False
        """The state ends before the log begins: nothing can be applied until a snapshot has arrived."""
        self.writer = SimLogWriter(self)
        self.sender = Sender(self)
        self.receiver = self.make_receiver(self)

    # Begin and end of a life

    def start(self) -> None:
        world, profile = self.world, self.world.profile
        self.life += 1
        maybe_lose_data(self, LOG_DIRECTORY, self._identity)
        if profile.crash_in_write and self.random.random() < profile.crash_in_write * 0.2:
            self.power.arm(self.random.randrange(12))
        self._begin_life()
        try:
            self._recover()
        except PowerCut:
            world.counts["power_cuts_in_recovery"] += 1
            world.note(self.node_id, "loses power during recovery")
            world.cluster.crashed(self.node_id)
            world.application.crashed(self.node_id)
            self._lose_power()
            world.restart_later(self)
            return
        self.power.disarm()
        run_id = self.random.getrandbits(64)
        self.requests = RequestTable(run_id)
        self.core = self._make_raft(
            world.core_config(self.node_id, run_id),
            log=self.store,
            hard_state=self.store.hard_state,
            membership=self._membership,
            applied_index=0 if self.is_lost else self.machine.applied_index,
            random=Random(self.random.getrandbits(64)),
            is_recovering=self.is_recovering(),
        )
        self.tracker = self.world.make_tracker(self.core)
        self._core_made()
        self.up, self.paused, self.slow_disk_factor = True, False, 1
        if world.trace is not None:
            first, last = self.store.first_index, self.core.log.last_position
            found = f"log from {first} to {tuple(last)}, state at {self.machine.applied_index}"
            world.note(self.node_id, "starts with {}, {}", self.store.hard_state, found)
        self.later(self.random.randrange(self._tick_length), self._tick)
        self.turn()
        if self.is_lost:
            world.note(self.node_id, "has lost its state")
            self.receiver.ask_for_state()

    @property
    def _identity(self) -> Identity:
        return Identity(CLUSTER_ID, self.node_id, 1)

    def _recover(self) -> None:
        """Read the log and the state back, and make them fit each other. Raises PowerCut."""
        options = log_options(LogOptions(), self.world.profile.snapshots.segment_bytes)
        self.store = open_log(self.power, LOG_DIRECTORY, self._identity, options)
        self._recovered(self.store)
        self._finish_installation()
        self.is_lost = self._says_lost or self.machine.applied_index < self.store.first_index - 1

    def is_recovering(self) -> bool:
        """Whether this life begins as a member that lost durable data."""
        return self.store.lost_batch > 0

    def _load_state(self) -> None:
        """Drop a state that is ahead of a log that lost its end, since nobody knows which entries of this log
        it has. (A real node keeps it until it gets another.)"""
        super()._load_state()
        if is_state_ahead(self.store, self.machine.applied_index):
            world = self.world
            world.counts["states_lost"] += 1
            world.application.crashed(self.node_id)
            world.application.lose_state(self.node_id)
            world.cluster.state_lost(self.node_id)
            super()._load_state()

    def _finish_installation(self) -> None:
        """Finish an installation if a crash came between the switch to the snapshot's state and the log's
        mark."""
        note = self.installing_note
        if note is None:
            return
        if not self._says_lost and self.machine.applied_index == note.index:
            self.world.counts["marks_set_at_start"] += 1
            state = self.store.hard_state
            if state.term < note.term:
                state = HardState(note.term, 0, state.commit_index)
            mark = StorageAppend((), state, True, (), StorageAppendDone(0, 0, 0), note)
            self.world.cluster.append_asked(self.node_id, mark, 0)
            self.store.reset(note.index, note.term, note.membership)
            self.world.cluster.append_durable(self.node_id, [mark])
            if (
                not self.world.faults_stopped
                and self.random.random() < self.world.profile.snapshots.crash_at_step
            ):
                self.world.counts["crashes_after_reset"] += 1
                raise PowerCut
        self.installing_note = None

    def pause(self) -> None:
        self.paused = True

    def resume(self) -> None:
        if not (self.up and self.paused):
            return
        self.paused = False
        held, self._held = self._held, []
        life = self.life
        for action, arguments in held:
            if self.life == life:
                action(*arguments)

    def dies_after(self, step: str) -> bool:
        """Perhaps end this life between `step` and the next one. Returns whether it has ended."""
        if not self._draw_end(step):
            return False
        self.crash(power_cut=self.random.random() < 0.5)
        self.world.restart_later(self)
        return True

    def later(self, delay: Time, action: Callable[..., None], *arguments: Any) -> None:
        self.world.clock.call_later(delay, self._if_alive, self.life, action, arguments)

    def _if_alive(self, life: int, action: Callable[..., None], arguments: tuple[Any, ...]) -> None:
        if life != self.life:
            return
        if self.paused:
            self._held.append((action, arguments))
            return
        action(*arguments)

    # Inputs

    def _tick(self) -> None:
        self.world.counts["ticks"] += 1
        self.later(int(self._tick_length / self.speed), self._tick)
        self.core.report_delay(FAST_DISK_MS * self.slow_disk_factor)
        self.core.tick()
        self.tracker.on_tick()
        self._wake()
        if not self.writer.is_busy and self.random.random() < 0.3:
            self.run_on_disk(self._maintain_log)

    def _maintain_log(self) -> None:
        self.store.record_high_water()
        self.store.prepare_segment()

    def deliver(self, message: Message) -> None:
        if len(self._inbox) < INBOX_MESSAGES_MAX:
            self._inbox.append(message)
            if not self.paused:
                self._wake()
            elif len(self._inbox) == 1:
                self._held.append((self._wake, ()))

    def submit(self, operation: Operation, caller: Caller, command: bytes) -> None:
        if operation.write is None:
            self._new_reads.append((operation, caller))
        else:
            self.requests.add_write(operation, caller, command)
        self._if_alive(self.life, self._wake, ())

    def campaign(self) -> None:
        if self.up and not self.paused:
            self.core.campaign()
            self.turn()

    def unreachable(self, node_id: NodeId) -> None:
        if self.up and not self.paused:
            self.core.report_messages_lost(node_id)
            self.turn()

    def refused(self, node_id: NodeId) -> None:
        if self.up and not self.paused:
            self.core.report_connection_refused(node_id)
            self.turn()

    def _wake(self) -> None:
        if self._turn_due:
            return
        if self.input_delay_max:
            self._turn_due = True
            self.later(self.random.randrange(self.input_delay_max), self.turn)
        elif self.random.random() < self.world.profile.batching:
            self._turn_due = True
            self.later(self.random.randrange(TICK // 4), self.turn)
        else:
            self.turn()

    # The loop of ready.py

    def turn(self) -> None:
        self._turn_due = False
        core = self.core
        inbox, self._inbox = self._inbox, []
        for message in inbox:
            if isinstance(message, StateRequest):
                self.sender.want(message.sender, message.index)
            else:
                core.step(message)
                self.tracker.on_message(message)
        self._propose()
        for operation, caller in self._new_reads:
            self.requests.add_read(operation, caller, core.read_index())
        self._new_reads.clear()
        for _ in range(READY_TURNS_MAX):
            if not (core.has_ready() or self.tracker.has_work):
                break
            self._carry_out(core.ready())
        else:
            raise AssertionError(f"node {self.node_id} still has a Ready after {READY_TURNS_MAX}")
        leads = core.role is Role.LEADER
        self.world.stepped(self, core.term, leads, core.commit_index, core.last_index)
        self._serve_reads()

    def _propose(self) -> None:
        if not self.requests.unsent:
            return
        counts = self.world.counts
        try:
            proposed = self.core.propose([write.payload for write in self.requests.unsent])
        except ProposalDropped:
            counts["proposals_refused"] += 1
            return
        counts["proposals"] += 1
        counts["proposals_forwarded"] += bool(proposed.request_id)
        self.requests.mark_sent(proposed)

    def _carry_out(self, ready: Ready) -> None:
        world = self.world
        self.tracker.on_ready(ready)
        if ready.soft_state is not None:
            self._report_role(ready.soft_state)
        if ready.append is not None:
            self._report_append(ready.append)
            self.writer.submit(ready.append)
        for message in ready.messages:
            world.send(message)
        if ready.apply is not None:
            self._applies.append(ready.apply.entries)
            self.apply_next()
        for position, index in ready.reads:
            self.requests.confirm_reads(position, index)
        for request_id, _ in ready.dropped:
            world.counts["reproposals"] += self.requests.batch_refused(request_id)
        for member in ready.snapshots_wanted:
            self.sender.want(member)
        for answer in ready.changes:
            world.counts["changes_refused"] += answer.refusal is not None
        if ready.membership is not None:
            self._report_members(ready.membership)

    # The disk

    def run_on_disk(self, action: Callable[..., object], *arguments: object) -> bool:
        """Run a disk operation. Returns False if it failed: then this life is over."""
        try:
            action(*arguments)
            return True
        except PowerCut:
            self.world.counts["power_cuts_in_a_write"] += 1
            self.crash(power_cut=True)
        except StorageError:
            if not self._disk_errors_due:
                raise
            # Any error of the log ends the process, and no sync is tried again.
            self.world.counts["disk_errors"] += 1
            self.world.note(self.node_id, "stops, since its disk failed")
            self.crash(power_cut=self.random.random() < 0.5)
        self.world.restart_later(self)
        return False

    # The apply queue

    @property
    def is_apply_idle(self) -> bool:
        """Whether the machine has finished its work. A machine whose state is lost never will."""
        return self.is_lost or not (self._applies or self._applying)

    def apply_next(self) -> None:
        if self._applies and not self._applying and not self.is_lost:
            self._applying = True
            self.later(self.delay(self.world.profile.apply_delay_max), self._apply)

    def _apply(self) -> None:
        entries = self._applies.popleft()
        self.world.cluster.applied(self.node_id, entries)
        self.world.counts["entries_applied"] += len(entries)
        commands = [
            Command(entry.index, entry.term, entry.data[ORIGIN_BYTES:])
            for entry in entries
            if entry.kind == EntryKind.COMMAND
        ]
        index = entries[-1].index
        sliced = getattr(self.machine, "apply_sliced", None)
        if sliced is not None:
            self._apply_slice(entries, sliced(commands, index))
        else:
            self._applied(entries, self.machine.apply(commands, index))

    def _apply_slice(self, entries: Sequence[Entry], work: Generator[None, None, Sequence[object]]) -> None:
        """Continue until the machine pauses or is done."""
        try:
            next(work)
        except StopIteration as done:
            self._applied(entries, done.value)
        else:
            self.later(self.delay(self.world.profile.apply_delay_max), self._apply_slice, entries, work)

    def _applied(self, entries: Sequence[Entry], results: Sequence[object]) -> None:
        self.world.application.check_applied(self.node_id, self.machine, entries, results)
        following = iter(results)
        for entry in entries:
            if entry.kind == EntryKind.COMMAND:
                write = self.requests.take_applied(decode_origin(entry.data))
                result = next(following)
                if write is not None:
                    write.caller.write_returned(write.operation, result)
            self.world.counts["reproposals"] += self.requests.term_applied(entry.term)
        self.core.apply_done(entries[-1].index)
        self.tracker.apply_done()
        profile = self.world.profile
        # Flushes do not depend on the machine alone: the runtime also flushes so that the log can be cut.
        self.machine.flush_wanted()
        if self.random.random() < profile.snapshots.flush_share:
            self.later(self.delay(profile.write_delay_max), self._flush)
        self._applying = False
        self.apply_next()
        self.writer.advance()
        self.turn()

    def _flush(self) -> None:
        """Make the state durable, so that the log may be cut."""
        if self.receiver.is_installing or self.is_lost:
            return
        finish_write(self.machine)
        index = self.machine.flush()
        self.world.cluster.state_flushed(self.node_id, index)
        self.world.counts["flushes"] += 1
        compacts = self.world.profile.snapshots.compacts and self.can_snapshot
        if compacts and not self.dies_after("flush"):
            self.later(self.random.randrange(TICK // 4), self.writer.compact, index)

    def _serve_reads(self) -> None:
        for read in self.requests.take_readable(self.machine.applied_index):
            if self.core.role is not Role.LEADER:
                self.world.counts["reads_served_by_followers"] += 1
            value = self.world.application.read(self.machine, read.operation.key)
            read.caller.read_returned(read.operation, value)

    # Snapshots

    def state_replaced(self, meta: SnapshotMeta) -> None:
        """Continue from a snapshot's state. The entries that it replaces are skipped, so the callers that
        wait for a command among them will never learn its result."""
        self.is_lost = False
        queued = [[entry for entry in entries if entry.index > meta.index] for entries in self._applies]
        self._applies = deque(entries for entries in queued if entries)
        self._skip_proposals(meta.term)

    def _skip_proposals(self, term: Term) -> None:
        for write in self.requests.skipped(term):
            self.world.counts["proposals_skipped"] += 1
            write.caller.connection_lost(write.operation)
