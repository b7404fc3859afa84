"""One random walk: the choice of each step, including what the network does.

Uniform choices would mostly name members that can do nothing, and hit the cluster at rest. So an event
prefers the members at which it has an effect, and a fault prefers the member that has just acted.
"""

from itertools import accumulate, product
from random import Random
from typing import NamedTuple

from raft.core.messages import (
    Acks,
    AppendEntries,
    AppendEntriesReply,
    CommitOffer,
    HeartbeatReply,
    ReadIndexReply,
)
from raft.core.types import NodeId
from raft.testing.planted_bug import PlantedBug
from tests.explorer.member import Member, Setup
from tests.explorer.policies import POLICIES
from tests.explorer.states import Event
from tests.explorer.walks.cluster import Cluster, Envelope, Step
from tests.explorer.walks.liveness import check_liveness, has_enough_data
from tests.explorer.walks.swarm import draw_swarm

STEPS = 500
"""The length of a walk, before its faults end."""

PATIENCE_STEPS = 30
"""After so many steps without a commit or a new leader, the faults so far are repaired."""

AT_LEADERS = frozenset({"transfer", "timeout", "send-deferred", "disconnect", "busy"})
FAULTS = frozenset({"restart", "power-cut", "restart-holding-votes", "lose", "slow-disk", "begin-batch"})

HELD_TYPES = (
    (AppendEntriesReply,),
    (AppendEntries,),
    (AppendEntriesReply, CommitOffer),
    (AppendEntriesReply, AppendEntries),
    (ReadIndexReply, Acks),
)
"""What the network may hold back for a while, in order. That keeps offers open, and starts no probe."""

HEAL = "heal"
"""The last line of a trace that needs the check of liveness."""


class Failure(NamedTuple):
    violation: Exception
    """A broken property or rule, or anything that the core has raised."""
    setup: Setup
    trace: list[str]


def walk(seed: int, bug: PlantedBug, steps: int = STEPS) -> Failure | None:
    """Take the walk that `seed` determines."""
    walker = Walker(seed, bug)
    cluster, end = walker.cluster, None
    try:
        while len(cluster.steps) < steps and not walker.is_stuck:
            walker.advance()
        end = len(cluster.steps)
        check_liveness(cluster)
    except Exception as violation:
        trace = [*map(str, cluster.steps[:end]), *[HEAL] * (end is not None)]
        return Failure(violation, walker.swarm.setup, trace)
    return None


class Walker:
    def __init__(self, seed: int, bug: PlantedBug) -> None:
        self._random = Random(seed)
        self.swarm = draw_swarm(self._random)
        self.cluster = Cluster(self.swarm.setup, bug)
        self._members = list(self.cluster.members.values())
        self._events, self._weights = list(self.swarm.weights), list(accumulate(self.swarm.weights.values()))
        self._in_flight: list[Envelope] = []
        self._delayed: dict[NodeId, dict[type, list[Envelope]]] = {one: {} for one in self.cluster.members}
        """By receiver and type: messages that were lost, and duplicates. They may still arrive."""
        self._promises: dict[tuple[NodeId, NodeId], dict[type, Envelope]] = {}
        """By link and type: the last reply of a member that was not recovering."""
        self._faults = [event for event in self._events if event in FAULTS or event in ("cut", "roll-back")]
        self._cuts: set[tuple[NodeId, NodeId]] = set()
        self._holds: set[tuple[NodeId, type]] = set()
        """The receivers and types of the messages that go to `_held`."""
        self._held: list[Envelope] = []
        self._favourite = self.cluster.members[self._random.choice(self.swarm.setup.voters)]
        self._last = self._members[0]
        """The member that took the last step."""
        self._has_changed = False
        """Whether that step has changed its role, term or commit index."""
        self._progress_step = 0
        self.is_stuck = False
        """So many members have lost data that no quorum is left."""

    def advance(self) -> None:
        if self.swarm.seeks_offers and self._has_changed:
            self._has_changed = False
            self._pursue_offers(self._last)
        elif self._has_changed and self._faults and self._chance(self.swarm.ambush):
            self._has_changed = False
            self._happen(self._random.choice(self._faults))
        elif self._has_changed and self._last.leads and "disconnect" in self._events and self._chance(0.15):
            self._break_connection(self._last)
        elif self._has_changed and "compact" in self._events and _leads_a_recovery(self._last):
            self._take(Event(self._last.node_id, "compact"))  # so that a snapshot may bring the goal
            self._take(Event(self._last.node_id, "tick"))
        elif self._in_flight and not self._chance(self.swarm.haste):
            self._transmit()
        elif self._last.is_batching and self._chance(0.4):
            self._take(Event(self._last.node_id, "end-batch"))
        elif not self._in_flight and len(self.cluster.steps) > self._progress_step + PATIENCE_STEPS:
            self._repair()
        elif not self._in_flight and self._lacks_a_leader() and self._chance(0.5):
            self._happen("sync" if self._candidates("sync") and self._chance(0.7) else "campaign")
        else:
            self._happen(self._random.choices(self._events, cum_weights=self._weights)[0])

    def _pursue_offers(self, member: Member) -> None:
        """Let a new leader learn who takes offers. Disturb a member that awaits a commit or begins a term."""
        core = member.core
        if member.leads and not core.leadership.age_ticks:
            self._take(Event(member.node_id, "tick"))
        elif core.follower_commit.received_index > core.last_index + 2 and self._chance(0.3):
            self._depose_leader()
        elif self._chance(self.swarm.ambush * len(core.reads.held)):
            self._interrupt_reads(member)
        elif core.log.term(max(core.commit_index - 1, core.log.first_index - 1)) < core.log.last_term:
            self._deliver_late()  # what the previous leader has sent

    def _depose_leader(self) -> None:
        """Lose all messages, and start an election. The next leader may lack what was offered."""
        self._release()
        self._in_flight.clear()
        for member in self._members:
            self._take(Event(member.node_id, "suspect"))
        self._happen("campaign")

    def _interrupt_reads(self, member: Member) -> None:
        """Let `member` restart or lose its leader, read again, and get some earlier answers."""
        self._take(Event(member.node_id, self._random.choice(("restart", "campaign", "suspect"))))
        self._take(Event(member.node_id, "read"))
        answers = self._delayed[member.node_id].get(ReadIndexReply, [])
        for envelope in answers[:2] + answers[-2:]:
            self._take(envelope)

    def _chance(self, probability: float) -> bool:
        return self._random.random() < probability

    def _pick(self, candidates: list[Member]) -> Member:
        if self._chance(self.swarm.focus) and any(one is self._favourite for one in candidates):
            return self._favourite
        return self._random.choice(candidates)

    def _lacks_a_leader(self) -> bool:
        leaders = self.cluster.leaders()
        return (
            not leaders or sum(leaders[-1].node_id in link for link in self._cuts) >= len(self._members) - 1
        )

    def _take(self, step: Step) -> None:
        self._last = self.cluster.members[step.node_id if type(step) is Event else step.packet.to]
        core = self._last.core
        before = (core.role, core.term, core.commit_index)
        past, awaited = self.cluster.history, _awaited(self._last)
        self._in_flight += self.cluster.take(step)
        if (past.leaders, past.committed) != (self.cluster.history.leaders, self.cluster.history.committed):
            self._progress_step = len(self.cluster.steps)
        self._has_changed = before != (core.role, core.term, core.commit_index)
        self._has_changed |= self.swarm.seeks_offers and awaited != _awaited(self._last)

    def _repair(self) -> None:
        self._release()
        self._reconnect()
        self._progress_step = len(self.cluster.steps)
        self.is_stuck = not has_enough_data(self.cluster)
        for member in self._candidates("catch-up"):
            self._take(Event(member.node_id, "catch-up"))
        for leader in self.cluster.leaders():
            self._take(Event(leader.node_id, "tick"))
        if self._lacks_a_leader():  # with pre-vote, nobody votes while it remembers a leader
            for member in self._members:
                self._take(Event(member.node_id, "suspect"))

    # The network

    def _transmit(self) -> None:
        position = self._random.randrange(len(self._in_flight)) if self._chance(self.swarm.reordering) else 0
        envelope = self._in_flight.pop(position)
        packet, self._has_changed = envelope.packet, False
        if (packet.to, type(packet)) in self._holds:
            self._held.append(envelope)
            return
        is_lost = (packet.sender, packet.to) in self._cuts or self._chance(self.swarm.loss)
        if is_lost or self._chance(self.swarm.duplication):
            self._delayed[packet.to].setdefault(type(packet), []).append(envelope)
        if not is_lost:
            self._deliver(envelope)
        if isinstance(packet, AppendEntriesReply | HeartbeatReply):
            self._repeat_promises(envelope)

    def _deliver(self, envelope: Envelope) -> None:
        """A member that learns that a change is committed may lose its leader before its next Ready."""
        node_id = envelope.packet.to
        core, told_index = self.cluster.members[node_id].core, getattr(envelope.packet, "commit_index", 0)
        ends_change = core.commit_index < core.configurations.newest.index <= told_index
        if self.swarm.seeks_offers and ends_change and self._chance(0.4):
            for step in Event(node_id, "begin-batch"), envelope, Event(node_id, "suspect"):
                self._take(step)
            self._take(Event(node_id, "end-batch"))
        else:
            self._take(envelope)

    def _repeat_promises(self, reply: Envelope) -> None:
        """When a member reports a loss, let its last replies from before that arrive late."""
        promises = self._promises.setdefault((reply.packet.sender, reply.packet.to), {})
        if not reply.was_recovering:
            promises[type(reply.packet)] = reply
        elif self._chance(0.2):
            for earlier in promises.values():
                self._take(earlier)

    def _deliver_late(self) -> None:
        """Deliver some delayed messages to one member. Rare types are as likely as frequent ones, and recent
        messages are likelier than old ones, whose term is over."""
        receiver = self._last if self._chance(0.6) else self._pick(self._members)
        by_type = list(self._delayed[receiver.node_id].values())
        for envelopes in self._random.sample(by_type, min(len(by_type), self._random.choice((1, 3, 10)))):
            age = int(len(envelopes) * self._random.random() ** 2)
            self._take(envelopes[-1 - age])

    def _hold(self) -> None:
        """Hold messages back, while one member writes and reads in turn."""
        receivers = [one.node_id for one in self._members if one.leads or self._chance(0.85)]
        self._holds.update(product(receivers, self._random.choice(HELD_TYPES)))
        caller = self._pick(self._candidates("write"))
        for event in (self._random.choice(("write", "write-many 2")), "read") * self._random.randrange(4):
            self._take(Event(caller.node_id, event))

    def _release(self) -> None:
        self._in_flight[:0], self._held, self._holds = self._held, [], set()

    def _cut(self) -> None:
        """Cut a leader or the last member off, perhaps with others, perhaps in one direction only."""
        first = self._random.choice([*self.cluster.leaders(), self._last])
        inside = {one.node_id for one in self._members if one is first or self._chance(0.2)}
        outside = self.cluster.members.keys() - inside
        outgoing, incoming = set(product(inside, outside)), set(product(outside, inside))
        self._cuts = self._random.choice((outgoing | incoming, outgoing | incoming, outgoing, incoming))
        if first.leads and self._chance(0.7):
            self._take(Event(first.node_id, "write"))  # the next leader will have to replace it

    def _break_connection(self, leader: Member) -> None:
        """Lose what is in flight between `leader` and the member that lags most. That one is then probed, and
        may have more than the leader knows."""
        progress = leader.core.leadership.progress
        peer = min(progress, key=lambda node_id: progress[node_id].match_index)
        link = {leader.node_id, peer}
        self._in_flight = [one for one in self._in_flight if {one.packet.sender, one.packet.to} != link]
        self._take(Event(leader.node_id, f"disconnect {peer}"))

    def _reconnect(self) -> None:
        """End the cuts. A leader may notice that a connection was broken, and then probes that member."""
        for leader, peer in product(self.cluster.leaders(), self.cluster.members):
            if self._cuts & {(leader.node_id, peer), (peer, leader.node_id)} and self._chance(0.7):
                self._take(Event(leader.node_id, f"disconnect {peer}"))
        self._cuts = set()

    # Events

    def _happen(self, event: str) -> None:
        match event:
            case "late":
                self._deliver_late()
            case "cut":
                self._cut()
            case "hold":
                self._hold()
            case "release":
                self._release()
            case "reconnect":
                self._reconnect()
            case _ if candidates := self._candidates(event):
                member = self._random.choice(candidates) if event == "campaign" else self._pick(candidates)
                self._take(
                    Event(member.node_id, " ".join([event, *map(str, self._arguments(event, member))]))
                )

    def _candidates(self, event: str) -> list[Member]:
        """Return the members at which `event` may happen. Likelier ones occur more than once."""
        members = self._members
        if event in ("lose", "roll-back") and any(one.recovering for one in members) and self._chance(0.8):
            return []  # with many losses, no quorum is left
        match event:
            case "sync":
                return [one for one in members if one.writes]
            case "apply":
                return [one for one in members if one.applies]
            case "roll-back":
                return [one for one in members if one.disk_copy]
            case "catch-up":
                return [one for one in members if _is_held_back(one)]
            case "campaign" | "suspect":
                return members if self._chance(0.1) else [one for one in members if _may_campaign(one)]
            case "copy-disk":
                return members
            case "write" | "write-many" | "read" if self.swarm.seeks_offers:
                return members + [one for one in members if not one.leads] * 2
            case _ if event in AT_LEADERS:
                return self.cluster.leaders()
            case _ if event in FAULTS:
                return members + [self._last] * len(members)
        return members + self.cluster.leaders() * len(members)

    def _arguments(self, event: str, member: Member) -> tuple[int, ...]:
        choice, ids = self._random.choice, list(self.cluster.members)
        membership = member.core.configurations.newest.membership
        voter = choice(sorted(membership.voters))
        other = choice([one for one in ids if one not in (*membership.voters, *membership.removed)] or ids)
        match event:
            case "transfer" | "remove":
                return (voter,)
            case "add":
                return (other,)
            case "replace" | "enter-joint":
                return voter, other
            case "make-learner" | "disconnect":
                return (choice(ids),)
            case "write-many":
                return (choice((2, 3)),)
            case "require-acks":
                return (self._random.randrange(len(membership.voters)),)
            case "set-policy":
                return (self._random.randrange(len(POLICIES)),)
            case "label":
                return voter, self._random.randrange(3)
            case "lose":
                return (min(choice((1, 1, 2, 5)), len(member.disk.list)),)
        return ()


def _awaited(member: Member) -> tuple[int, int]:
    """Return how many offered entries a follower has yet to commit, and how many answers it holds."""
    core = member.core
    return max(core.follower_commit.received_index - core.commit_index, 0), len(core.reads.held)


def _leads_a_recovery(member: Member) -> bool:
    return member.leads and any(one.recovering_run for one in member.core.leadership.progress.values())


def _may_campaign(member: Member) -> bool:
    return not (member.leads or member.recovering) and member.core.configurations.may_elect(member.node_id)


def _is_held_back(member: Member) -> bool:
    core = member.core
    is_slow = member.has_slow_disk or member.applies_slowly or member.is_batching
    return is_slow or core.holds_votes or core.is_log_stalled
