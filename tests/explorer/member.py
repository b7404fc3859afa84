"""One member: the real core and ack tracker, a disk, and the events that can happen to them.

The event "2 transfer 3" calls `on_transfer(3)` at member 2. Timers are events too, and may fire at any time.
After each event or message the member does all its work, except that a slow disk leaves writes queued, a slow
state machine leaves entries queued, and a batch of inputs gets only one Ready.
"""

import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from raft.core.acks.types import AckRequirement, AckSettings, WaitPoint
from raft.core.errors import ChangeRefused, NotLeader, ProposalDropped, TransferFailed
from raft.core.leader import REPEATED_PROBE_BYTES_MAX, Leadership
from raft.core.messages import Message, ReadIndex, ReadIndexReply
from raft.core.ready import (
    AcksWanted,
    ConnectionRefused,
    HoldVotes,
    LogWriteStalled,
    LoopDelay,
    MessagesLost,
    Ready,
    SnapshotFinished,
)
from raft.core.types import NO_NODE, Entry, LogIndex, Membership, MembershipChange, NodeId, SnapshotMeta
from raft.testing.checkers.invariants import Violation
from raft.testing.planted_bug import PlantedBug
from tests.explorer.objects import clone
from tests.explorer.policies import POLICIES, degrading, in_zone
from tests.explorer.properties import Log, Observation, Proposal
from tests.raft.core.helpers.node import Node
from tests.raft.core.helpers.notation import show_message

PADDING = b"+" * REPEATED_PROBE_BYTES_MAX
"""Makes a command so large that a leader treats it differently."""

WORK_STEPS_MAX = 1000
"""A member that has more than this to do after one input is spinning."""


@dataclass(frozen=True, kw_only=True)
class Setup:
    """The members of a cluster, and their settings."""

    voters: Sequence[NodeId] = (1, 2, 3)
    learners: Sequence[NodeId] = ()
    spares: Sequence[NodeId] = ()
    """Nodes that run with an empty log, and can be added."""
    older: Sequence[NodeId] = ()
    """Members whose requests for reads do not confirm the leader, and so always need a round."""
    offers: bool = False
    """Whether follower commit is on."""
    without_offers: Sequence[NodeId] = ()
    """Members that have follower commit off."""
    zones: Sequence[int] = ()
    """Those of members 1, 2 and so on."""
    policy: int = 0
    """The first ack policy (policies.py)."""
    pre_vote: bool = False
    """Whether pre-vote and check-quorum are on. They only prevent elections, at the cost of more states."""
    defers: bool = False
    """Whether leaders defer commit indexes and parts of rounds, as in the runtime. That resembles a loss."""
    forwards: bool = False
    """Whether followers take writes and changes, too, and reads may begin while no leader is known."""
    options: Mapping[str, int] = field(default_factory=dict)
    """Other fields of the core's Config."""

    @property
    def members(self) -> tuple[NodeId, ...]:
        return (*self.voters, *self.learners, *self.spares)


class Snapshot(NamedTuple):
    """A whole snapshot on its way. The runtime sends these apart from the core's messages."""

    sender: NodeId
    to: NodeId
    meta: SnapshotMeta
    state: tuple[Entry, ...]


class SnapshotReply(NamedTuple):
    sender: NodeId
    to: NodeId
    last_index: LogIndex


Packet = Message | Snapshot | SnapshotReply


def show_packet(packet: Packet) -> str:
    match packet:
        case Snapshot(sender, to, meta):
            return f"{sender}->{to} Snapshot {meta.index}@{meta.term}"
        case SnapshotReply(sender, to, last_index):
            return f"{sender}->{to} SnapshotReply {last_index}"
    return show_message(packet).replace(PADDING.decode(), "+")


class NotEnabled(Exception):
    """The event cannot happen in this state."""


def _require(condition: object) -> None:
    if not condition:
        raise NotEnabled


class _ShortestTimeout:
    def randrange(self, start: int, stop: int) -> int:
        return start


class Member(Node):
    def __init__(self, node_id: NodeId, setup: Setup, bug: PlantedBug) -> None:
        self.older, self.forwards = tuple(setup.older), setup.forwards
        self.has_slow_disk = self.applies_slowly = self.is_batching = False
        self.proposals: frozenset[Proposal] = frozenset()
        self.disk_copy: dict[str, object] = {}
        self.before_loss: frozenset[Entry] = frozenset()
        options = {
            "election_timeout_ticks": 2,
            "append_bytes_max": 1,  # one entry in each append, so that replication can stop after any
            "pre_vote": setup.pre_vote,
            "check_quorum": setup.pre_vote,
            "delays_commits": setup.defers,
            "asks_quorum_first": setup.defers,
            "follower_commit": setup.offers and node_id not in setup.without_offers,
            **setup.options,
        }
        membership = Membership(
            frozenset(setup.voters),
            frozenset(setup.learners),
            labels=tuple(enumerate(map(in_zone, setup.zones), 1)),
            ack=AckSettings(POLICIES[setup.policy]),
        )
        super().__init__(node_id, membership, options=options, random=_ShortestTimeout(), bug=bug)

    def _boot(self) -> None:
        super()._boot()
        self.last_read = self.last_write = self.ticks = 0
        self.forwarded: dict[int, frozenset[Proposal]] = {}

    def handle(self, event: str) -> list[Packet]:
        """Let an event happen, such as "transfer 3". Return what is sent. Raises NotEnabled."""
        name, *arguments = event.split()
        try:
            sent = getattr(self, "on_" + name.replace("-", "_"))(*map(int, arguments))
        except (ChangeRefused, NotLeader, ProposalDropped, TransferFailed) as refusal:
            raise NotEnabled from refusal
        return [*(sent or ()), *self._work()]

    def receive(self, packet: Packet) -> list[Packet]:
        """Deliver `packet`, and return what is sent."""
        match packet:
            case Snapshot() if self.core.log.is_restoring:
                pass  # a driver installs one at a time
            case Snapshot(sender, to, meta, state):
                self.offer(meta, state)
                return [*self._work(), SnapshotReply(to, sender, meta.index)]
            case SnapshotReply(sender, _, last_index):
                self.report(SnapshotFinished(sender, last_index))
            case ReadIndex() if packet.sender in self.older:
                self.give(replace(packet, confirms_leader=False))
            case ReadIndexReply() if not self.config.follower_commit:
                self.give(replace(packet, offered_index=0))
            case _:
                self.give(packet)
        return self._work()

    def _work(self) -> list[Packet]:
        sent: list[Packet] = []
        for _ in range(WORK_STEPS_MAX):
            if self.is_batching:
                return sent
            if self.has_ready:
                sent += self.take_ready().messages
                if self.writes and not self.writes[-1].must_sync and self.writes.count(self.writes[-1]) > 1:
                    self.writes.pop()  # a repeated reply is lost, or retransmissions would queue without end
            elif self.writes and not (self.has_slow_disk and self.writes[0].must_sync):
                sent += self.sync()
            elif self.applies and not self.applies_slowly:
                self.apply()
            elif self.snapshots_wanted:
                to = self.snapshots_wanted.pop(0)
                sent.append(Snapshot(self.node_id, to, self.snapshot(), tuple(self.applied)))
            else:
                return sent
        raise Violation("work_ends", f"{self.node_id} is never done")

    def take_ready(self) -> Ready:
        ready = super().take_ready()
        for request_id, _ in ready.dropped:
            self.proposals -= self.forwarded.get(request_id, frozenset())
        return ready

    def observe(self) -> Observation:
        return Observation(
            node_id=self.node_id,
            run=self.run,
            leader_term=self.core.term if self.leads else 0,
            log=self._core_log(),
            durable=self._durable_log(),
            commit_index=self.core.commit_index,
            applied=tuple(self.applied),
            is_recovering=self.recovering,
            before_loss=self.before_loss,
            last_read=self.last_read,
            reads=tuple(self.reads),
            proposals=self.proposals,
            copies=self._copies() if self.tracker.is_needed else (),
        )

    def _copies(self) -> tuple[tuple[NodeId, LogIndex], ...]:
        known = self.tracker.known.members.values()
        return tuple((one.node_id, min(one.persisted_index, self.core.commit_index)) for one in known)

    def _core_log(self) -> Log:
        log = self.core.log
        before = log.first_index - 1
        compacted = self.states[before] if log.is_restoring else self.applied[:before]
        return (*compacted, *log.entries(before + 1, log.last_index + 1, sys.maxsize))

    def _durable_log(self) -> Log:
        return (*self.applied[: self.disk.before_index], *self.disk.list)

    def _leadership(self) -> Leadership:
        _require(self.leads)
        return self.core.leadership

    # Timers and failure detectors

    def on_campaign(self) -> None:
        self.core.campaign()

    def on_tick(self) -> None:
        self.ticks += 1
        self.give_tick()

    def on_heartbeat(self, peer: NodeId) -> list[Packet]:
        """Send `peer` a heartbeat. A snapshot that it has not answered by now has failed."""
        self._leadership().send_heartbeats()
        self.report(SnapshotFinished(peer))
        return [packet for packet in self._work() if packet.to == peer]

    def on_timeout(self) -> None:
        """An election timeout passes at a leader: it checks its quorum, its transfer and its ack policy."""
        _require(self.leads)
        for _ in range(self.config.election_timeout_ticks):
            self.on_tick()

    def on_send_deferred(self) -> None:
        leadership = self._leadership()
        _require(leadership.eager_commit_index < self.core.commit_index or leadership.reads.timed)
        leadership.announce_commits(self.core.commit_index)
        leadership.round_overdue()

    def on_suspect(self) -> None:
        """The leader's port refuses a connection, whether or not the leader is down."""
        self.report(ConnectionRefused(self.core.leader))

    def on_disconnect(self, peer: NodeId) -> None:
        """The connection to `peer` breaks, and with it a snapshot that is on its way."""
        self.report(MessagesLost(peer))
        self.report(SnapshotFinished(peer))

    # Clients and operators

    def on_write(self) -> None:
        self._propose(1)

    def on_write_many(self, count: int) -> None:
        self._propose(count)

    def on_write_large(self) -> None:
        self._propose(1, PADDING)

    def _propose(self, count: int, padding: bytes = b"") -> None:
        """Propose commands that differ from all others: w101, w101.1, w101.2 and so on in run 101."""
        _require(self.leads or self.forwards)
        numbers = range(self.last_write, self.last_write + count)
        names = [(b"w%d.%d" % (self.core.run_id, number)).removesuffix(b".0") for number in numbers]
        payloads = tuple(name + padding for name in names)
        self.last_write += count
        proposed = self.raw.propose(payloads)
        proposals = frozenset(Proposal(payload, proposed.term) for payload in payloads)
        self.proposals |= proposals
        if proposed.request_id:
            self.forwarded[proposed.request_id] = proposals

    def on_read(self) -> None:
        _require(self.core.leader != NO_NODE or self.forwards)
        self.last_read = self.raw.read_index()

    def on_transfer(self, target: NodeId) -> None:
        self.raw.transfer_leadership(target)

    def on_add(self, voter: NodeId) -> None:
        self._change(voters=frozenset({voter}))

    def on_remove(self, voter: NodeId) -> None:
        self._change(removes=frozenset({voter}))

    def on_replace(self, old: NodeId, new: NodeId) -> None:
        self._change(removes=frozenset({old}), voters=frozenset({new}))

    def on_make_learner(self, node_id: NodeId) -> None:
        self._change(learners=frozenset({node_id}))

    def on_enter_joint(self, old: NodeId, new: NodeId) -> None:
        """Begin to replace a voter, and stay in the joint configuration until `on_leave_joint`."""
        self._change(removes=frozenset({old}), voters=frozenset({new}), auto_leave=False)

    def on_leave_joint(self) -> None:
        self._change(leaves=True)

    def on_require_acks(self, replicas: int) -> None:
        """Hold commits back until `replicas` others have them, or until `on_timeout` degrades the policy."""
        self._change(ack=degrading(AckRequirement(replicas), wait_point=WaitPoint.BEFORE_APPLY))

    def on_set_policy(self, position: int) -> None:
        self._change(ack=POLICIES[position % len(POLICIES)])

    def on_label(self, node_id: NodeId, zone: int) -> None:
        self._change(labels=((node_id, in_zone(zone)),))

    def on_want_acks(self) -> None:
        """A caller has ack options of its own."""
        self.report(AcksWanted(applied=False))

    def _change(self, **fields: object) -> None:
        _require(self.leads or self.forwards)
        self.raw.propose_change(MembershipChange(**fields, is_strict=False))

    # Processes and disks. A member detects lost data as soon as it starts.

    def on_compact(self) -> None:
        _require(not self.core.log.is_restoring)
        self.compact(self.core.applied_index)

    def on_slow_disk(self) -> None:
        """From now on, each write waits for a "sync" event, and is lost in a restart before that."""
        self.has_slow_disk = True

    def on_sync(self) -> Sequence[Packet]:
        _require(self.writes)
        return self.sync()

    def on_stall(self) -> None:
        """The driver reports that a write of the log does not return."""
        self.report(LogWriteStalled(True))

    def on_slow_apply(self) -> None:
        """From now on, committed entries wait for an "apply" event."""
        self.applies_slowly = True

    def on_apply(self) -> None:
        _require(self.applies)
        self.apply()

    def on_begin_batch(self) -> None:
        """Take no Ready until `on_end_batch`."""
        self.is_batching = True

    def on_end_batch(self) -> None:
        self.is_batching = False

    def on_busy(self) -> None:
        self.report(LoopDelay(1))

    def on_catch_up(self) -> None:
        """Nothing is slow or held back any more."""
        self.has_slow_disk = self.applies_slowly = self.is_batching = False
        self.report(LogWriteStalled(False))
        self.report(LoopDelay(0))
        self.report(HoldVotes(False))

    def on_restart(self) -> None:
        self.restart()

    def on_restart_holding_votes(self) -> None:
        self.restart()
        self.report(HoldVotes(True))

    def on_power_cut(self) -> None:
        """Restart with a state machine that has not flushed since the last compaction."""
        del self.applied[self.disk.before_index :]
        self.restart()

    def on_lose(self, count: int) -> None:
        """Restart without the last `count` entries, but with term and vote."""
        _require(count <= len(self.disk.list))
        self.before_loss |= set(self._durable_log())
        applied = self.applied[: self.disk.last_index - count]
        self.lose(count)
        self.applied = applied  # `lose` assumes that this begins where the log does
        self.restart()

    def on_copy_disk(self) -> None:
        self.disk_copy = clone({name: getattr(self, name) for name in ("disk", "hard_state", "applied")}, {})

    def on_roll_back(self) -> None:
        """Restart with the copy of the disk."""
        _require(self.disk_copy)
        self.before_loss |= set(self._durable_log())
        vars(self).update(self.disk_copy, disk_copy={}, recovering=True)
        self.restart()

    def on_overlook_loss(self) -> None:
        """Restart as if no data had been lost. That is unsafe in general (ADR 0019), so no walk does it."""
        self.recovering, self.before_loss = False, frozenset()
        self.restart()


EVENTS = {
    name.removeprefix("on_").replace("_", "-"): method.__code__.co_argcount - 1
    for name, method in vars(Member).items()
    if name.startswith("on_")
}
"""The names of the events, and how many numbers each takes."""
