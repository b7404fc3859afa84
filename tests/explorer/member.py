"""One member: the real core and ack tracker, a disk, and the events that can happen to them.

The event "2 transfer 3" calls `on_transfer(3)` at member 2. Timers are events too, and may fire at any time.
After each event or message the member does all its work, except that a slow disk leaves writes queued.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import NamedTuple

from raft.core.acks.types import AckPolicy, AckRequirement, OnTimeout, WaitPoint
from raft.core.errors import ChangeRefused, ProposalDropped, TransferFailed
from raft.core.leader import Leadership
from raft.core.messages import Message, ReadIndex
from raft.core.types import NO_NODE, Entry, LogIndex, Membership, MembershipChange, NodeId, SnapshotMeta
from raft.testing.planted_bugs.catalog import CoreBug
from tests.explorer.models import Model
from tests.explorer.objects import clone
from tests.explorer.properties import Observation
from tests.raft.core.helpers.node import Node
from tests.raft.core.helpers.notation import show_message

TIMEOUT_TICKS = 2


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
    return show_message(packet)


class NotEnabled(Exception):
    """The event cannot happen in this state."""


def _require(condition: object) -> None:
    if not condition:
        raise NotEnabled


class _ShortestTimeout:
    def randrange(self, start: int, stop: int) -> int:
        return start


class Member(Node):
    def __init__(self, node_id: NodeId, model: Model, bug: CoreBug) -> None:
        self.bug = bug
        self.older = tuple(model.older)
        self.has_slow_disk = False
        self.disk_copy: dict[str, object] = {}
        self.before_loss: frozenset[Entry] = frozenset()
        options = {
            "election_timeout_ticks": TIMEOUT_TICKS,
            "append_bytes_max": 1,  # one entry in each append, so that replication can stop after any
            "pre_vote": model.pre_vote,
            "check_quorum": model.pre_vote,
            "delays_commits": model.defers,
            "asks_quorum_first": model.defers,
        }
        membership = Membership(frozenset(model.voters), frozenset(model.learners))
        super().__init__(node_id, membership, options=options, random=_ShortestTimeout(), core_class=bug.raft)

    def _boot(self) -> None:
        super()._boot()
        self.tracker = self.bug.tracker(self.core)
        self.last_read = 0

    def handle(self, event: str) -> list[Packet]:
        """Let an event happen, such as "transfer 3". Return what is sent. Raises NotEnabled."""
        name, *arguments = event.split()
        try:
            sent = getattr(self, "on_" + name.replace("-", "_"))(*map(int, arguments))
        except (ChangeRefused, ProposalDropped, TransferFailed) as refusal:
            raise NotEnabled from refusal
        return [*(sent or ()), *self._work()]

    def receive(self, packet: Packet) -> list[Packet]:
        """Deliver `packet`, and return what is sent."""
        match packet:
            case Snapshot(sender, to, meta, state):
                self.offer(meta, state)
                return [*self._work(), SnapshotReply(to, sender, meta.index)]
            case SnapshotReply(sender, _, last_index):
                self.core.snapshot_finished(sender, last_index)
            case ReadIndex() if packet.sender in self.older:
                self.tracker.step(replace(packet, confirms_leader=False))
            case _:
                self.tracker.step(packet)
        return self._work()

    def _work(self) -> list[Packet]:
        sent: list[Packet] = []
        while True:
            if self.has_ready:
                sent += self.take_ready().messages
                if self.writes and not self.writes[-1].must_sync and self.writes.count(self.writes[-1]) > 1:
                    self.writes.pop()  # a repeated reply is lost, or retransmissions would queue without end
            elif self.writes and not (self.has_slow_disk and self.writes[0].must_sync):
                sent += self.sync()
            elif self.applies:
                self.apply()
            elif self.snapshots_wanted:
                to = self.snapshots_wanted.pop(0)
                sent.append(Snapshot(self.node_id, to, self.snapshot(), tuple(self.applied)))
            else:
                return sent

    def observe(self) -> Observation:
        durable = self._durable_log()
        log = list(durable)
        for append in self.writes:
            if append.entries:
                log[append.entries[0].index - 1 :] = append.entries
        return Observation(
            node_id=self.node_id,
            run=self.run,
            leader_term=self.core.term if self.leads else 0,
            log=tuple(log),
            durable=durable,
            commit_index=self.core.commit_index,
            applied=tuple(self.applied),
            is_recovering=self.recovering,
            before_loss=self.before_loss,
            last_read=self.last_read,
            reads=tuple(self.reads),
        )

    def _durable_log(self) -> tuple[Entry, ...]:
        return (*self.applied[: self.disk.before_index], *self.disk.list)

    def _leadership(self) -> Leadership:
        _require(self.leads)
        return self.core.leadership

    # Timers and failure detectors

    def on_campaign(self) -> None:
        self.core.campaign()

    def on_heartbeat(self, peer: NodeId) -> list[Packet]:
        """Send `peer` a heartbeat. A snapshot that it has not answered by now has failed."""
        self._leadership().send_heartbeats()
        self.core.snapshot_finished(peer)
        return [packet for packet in self._work() if packet.to == peer]

    def on_timeout(self) -> None:
        """An election timeout passes at a leader: it checks its quorum, its transfer and its ack policy."""
        _require(self.leads)
        for _ in range(TIMEOUT_TICKS):
            self.tracker.tick()

    def on_send_deferred(self) -> None:
        _require(self.core.owes_commits or self.core.partial_round)
        self.core.tell_commits()
        self.core.widen_round()

    def on_suspect(self) -> None:
        """The leader's port refuses a connection, whether or not the leader is down."""
        self.core.leader_unreachable(self.core.leader)

    def on_disconnect(self, peer: NodeId) -> None:
        self.core.report_unreachable(peer)

    # Clients and operators

    def on_write(self) -> None:
        _require(self.leads)
        self.core.propose([b"w%d" % self.core.run_id])

    def on_read(self) -> None:
        _require(self.core.leader != NO_NODE)
        self.last_read = self.core.read_index()

    def on_transfer(self, target: NodeId) -> None:
        self.core.transfer_leadership(target)

    def on_add(self, voter: NodeId) -> None:
        self._change(voters=frozenset({voter}))

    def on_remove(self, voter: NodeId) -> None:
        self._change(removes=frozenset({voter}))

    def on_replace(self, old: NodeId, new: NodeId) -> None:
        self._change(removes=frozenset({old}), voters=frozenset({new}))

    def on_require_acks(self, replicas: int) -> None:
        """Hold commits back until `replicas` others have them, or until `on_timeout` degrades the policy."""
        policy = AckPolicy(
            AckRequirement(replicas=replicas),
            wait_point=WaitPoint.BEFORE_APPLY,
            on_timeout=OnTimeout.DEGRADE,
            wait_timeout_ms=1,
            recover_hold_ms=1,
        )
        self._change(ack=policy)

    def _change(self, **fields: object) -> None:
        _require(self.leads)
        self.core.propose_change(MembershipChange(**fields, is_strict=False))

    # Processes and disks. A member detects lost data as soon as it starts.

    def on_compact(self) -> None:
        self.compact(self.core.applied_index)

    def on_slow_disk(self) -> None:
        """From now on, each write waits for a "sync" event, and is lost in a restart before that."""
        self.has_slow_disk = True

    def on_sync(self) -> Sequence[Packet]:
        _require(self.writes)
        return self.sync()

    def on_restart(self) -> None:
        self.restart()

    def on_lose(self, count: int) -> None:
        """Restart without the last `count` entries, but with term and vote."""
        _require(count <= len(self.disk.list))
        self.before_loss |= set(self._durable_log())
        self.lose(count)
        self.restart()

    def on_copy_disk(self) -> None:
        self.disk_copy = clone({name: getattr(self, name) for name in ("disk", "hard_state", "applied")}, {})

    def on_roll_back(self) -> None:
        """Restart with the copy of the disk."""
        _require(self.disk_copy)
        self.before_loss |= set(self._durable_log())
        vars(self).update(self.disk_copy, disk_copy={}, recovering=True)
        self.restart()


EVENTS = {
    name.removeprefix("on_").replace("_", "-"): method.__code__.co_argcount - 1
    for name, method in vars(Member).items()
    if name.startswith("on_")
}
"""The names of the events, and how many numbers each takes."""
