"""What each member has heard, according to the messages that were delivered. No core is asked."""

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from raft.core import messages as m
from raft.core.ready import Role
from raft.core.types import LogIndex, NodeId, Term
from tests.explorer.member import Member, Packet
from tests.explorer.properties import History, Log, Observation


class Stance(NamedTuple):
    """What the rules need of a member's state before a step, besides its Observation."""

    role: Role
    term: Term
    voted_for: NodeId
    leader: NodeId
    is_batching: bool

    @classmethod
    def of(cls, member: Member) -> Stance:
        core = member.core
        return cls(core.role, core.term, core.voted_for, core.leader, member.is_batching)


class Transition(NamedTuple):
    """One step of one member."""

    member: Member
    cause: Packet | None
    """None for an event."""
    sent: Sequence[Packet]
    stance: Stance
    before: Observation
    after: Observation
    past: History
    history: History


@dataclass(slots=True)
class Heard:
    """What one member has received with one term."""

    requests: dict[NodeId, tuple[Term, LogIndex]] = field(default_factory=dict)
    """The last position of each candidate that has asked for a vote."""
    votes: set[NodeId] = field(default_factory=set)
    pre_votes: set[NodeId] = field(default_factory=set)
    is_successor: bool = False
    """The leader has told it to campaign."""
    matches: dict[NodeId, LogIndex] = field(default_factory=dict)
    """The highest index that each member has acknowledged."""
    confirmations: dict[NodeId, int] = field(default_factory=dict)
    """The latest step at which each member is known to have been in this term, with all its data."""
    contact_ticks: dict[NodeId, int] = field(default_factory=dict)
    """When the last append, heartbeat or reply to one came from each member."""
    commit_index: LogIndex = 0
    offered_index: LogIndex = 0
    """The highest that the leader has sent. The same for `commit_index`."""
    taken_offers: dict[int, LogIndex] = field(default_factory=dict)
    """By run id, the highest offer that came while it was a follower with all its data."""
    reported: dict[NodeId, LogIndex] = field(default_factory=dict)
    """The highest index that the leader has reported for each member's disk."""
    applied: dict[NodeId, LogIndex] = field(default_factory=dict)
    """The highest index that each member has said that it has applied."""
    goals: dict[int, LogIndex] = field(default_factory=dict)
    """The lowest recovery goal for each run id."""
    losses: dict[tuple[NodeId, int], LogIndex] = field(default_factory=dict)
    """Where a leader's log ended when it first heard that a member recovers, by member and run id."""
    promises: dict[NodeId, LogIndex] = field(default_factory=dict)
    """The highest index that each member has acknowledged while it was not recovering."""


@dataclass(slots=True)
class Tenure:
    """One term of one leader."""

    log: Log
    begin_ticks: int
    """When it was elected, or last changed the configuration."""


class BegunRead(NamedTuple):
    step: int
    committed_index: LogIndex
    offers: dict[Term, LogIndex]


class Evidence:
    def __init__(self) -> None:
        self.heard: dict[tuple[NodeId, Term], Heard] = defaultdict(Heard)
        self.tenures: dict[tuple[NodeId, Term], Tenure] = {}
        self.reads: dict[tuple[NodeId, int], BegunRead] = {}
        """By member and position, in the member's present run."""
        self.offers: dict[Term, LogIndex] = {}
        """The highest that was sent in each term."""
        self.read_answers: dict[int, list[m.ReadIndexReply]] = defaultdict(list)
        """By the run id that they name."""
        self.held_answers: dict[NodeId, list[m.ReadIndexReply]] = defaultdict(list)
        """Those with an offer that each follower has from its present leader."""
        self.created_before_loss: dict[NodeId, dict[Term, LogIndex]] = {}
        """Where each leader's log ended when a member last started with lost data."""

    def note_delivery(self, member: Member, packet: Packet, sent_step: int, *, was_recovering: bool) -> None:
        if not isinstance(packet, m.Message):
            return
        heard, sender = self.heard[packet.to, packet.term], packet.sender
        if isinstance(packet, m.AppendEntries | m.AppendEntriesReply | m.Heartbeat | m.HeartbeatReply):
            heard.contact_ticks[sender] = member.ticks
        if getattr(packet, "recovering", 0) and member.leads and sender in member.core.leadership.progress:
            heard.losses.setdefault((sender, packet.recovering), member.core.last_index)
        match packet:
            case m.AppendEntries() | m.Heartbeat():
                heard.commit_index = max(heard.commit_index, packet.commit_index)
            case m.CommitOffer() | m.ReadIndexReply() | m.Acks():
                self._note_at_follower(member, packet, heard)
            case m.Applied():
                heard.applied[sender] = max(heard.applied.get(sender, 0), packet.index)
            case m.RecoveryGoal():
                heard.goals[packet.run_id] = min(heard.goals.get(packet.run_id, packet.index), packet.index)
            case m.AppendEntriesReply(rejected=False):
                if not was_recovering:
                    heard.promises[sender] = max(heard.promises.get(sender, 0), packet.match_index)
                heard.matches[sender] = max(heard.matches.get(sender, 0), packet.match_index)
            case m.HeartbeatReply() | m.ReadIndex() if not was_recovering:
                heard.confirmations[sender] = max(heard.confirmations.get(sender, 0), sent_step)
            case m.RequestVote():
                position = (packet.last_term, packet.last_index)
                heard.requests[sender] = max(heard.requests.get(sender, position), position)
            case m.RequestVoteReply(granted=True):
                heard.votes.add(sender)
            case m.PreVoteReply(granted=True):
                heard.pre_votes.add(sender)
            case m.TimeoutNow():
                heard.is_successor = True

    def _note_at_follower(self, member: Member, packet: m.Message, heard: Heard) -> None:
        core = member.core
        is_taken = (core.term, core.leader) == (packet.term, packet.sender) and not core.is_recovering
        match packet:
            case m.CommitOffer():
                heard.offered_index = max(heard.offered_index, packet.index)
                if is_taken:
                    heard.taken_offers[core.run_id] = max(
                        heard.taken_offers.get(core.run_id, 0), packet.index
                    )
            case m.ReadIndexReply():
                self.read_answers[packet.run_id].append(packet)
                if is_taken and packet.offered_index and packet.run_id == core.run_id:
                    self.held_answers[packet.to].append(packet)
            case m.Acks():
                for node_id, index, _, _ in packet.members:
                    heard.reported[node_id] = max(heard.reported.get(node_id, 0), index)

    def note_step(self, transition: Transition, step: int) -> None:
        member, _, sent, stance, before, after, past, history = transition
        if (member.core.term, member.core.leader) != (stance.term, stance.leader):
            self.held_answers[after.node_id].clear()
        if after.run != before.run and after.is_recovering:
            ends = {term: len(tenure.log) for (_, term), tenure in self.tenures.items()}
            self.created_before_loss[after.node_id] = ends
        if after.last_read > before.last_read:
            self.reads[after.node_id, after.last_read] = BegunRead(step, len(past.committed), {**self.offers})
        for packet in sent:
            if type(packet) is m.CommitOffer:
                self.offers[packet.term] = max(self.offers.get(packet.term, 0), packet.index)
        if after.leader_term and after.log != before.log:
            tenure = self.tenures.setdefault((after.node_id, after.leader_term), Tenure((), member.ticks))
            tenure.log = after.log
            if len(history.configurations(after.log, len(before.log))) > 1:
                tenure.begin_ticks = member.ticks
