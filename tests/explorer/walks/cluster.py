"""A cluster that takes steps in place, and checks each of them."""

from typing import NamedTuple

from raft.testing.planted_bug import PlantedBug
from tests.explorer.member import Member, NotEnabled, Packet, Setup, show_packet
from tests.explorer.properties import History, check_step
from tests.explorer.states import Event
from tests.explorer.walks.contract import check_driver_is_told
from tests.explorer.walks.evidence import Evidence, Stance, Transition
from tests.explorer.walks.rules import check_rules
from tests.explorer.walks.verdicts import MemberWithCallers, check_verdicts


class Envelope(NamedTuple):
    """A packet that was sent. As a step, it is delivered: never, once or several times."""

    packet: Packet
    step: int
    was_recovering: bool
    """Whether the sender was."""
    runs: tuple[int, int]
    """Those of the sender and the receiver when it was sent."""

    def __str__(self) -> str:
        return f"  {show_packet(self.packet)}"


Step = Event | Envelope


class Cluster:
    def __init__(self, setup: Setup, bug: PlantedBug) -> None:
        self.members = {node_id: MemberWithCallers(node_id, setup, bug) for node_id in setup.members}
        self.seen = {node_id: member.observe() for node_id, member in self.members.items()}
        self.history = History(self.members[1].membership)
        self.steps: list[Step] = []
        self._evidence = Evidence()

    def leaders(self) -> list[Member]:
        """Return the members that take themselves for the leader, the latest one last."""
        return sorted((one for one in self.members.values() if one.leads), key=lambda one: one.core.term)

    def take(self, step: Step) -> list[Envelope]:
        """Take `step`, and return what is sent. Raises Violation, and whatever the core raises."""
        self.steps.append(step)
        if type(step) is Event:
            member, packet = self.members[step.node_id], None
            stance = Stance.of(member)
            try:
                sent = member.handle(step.what)
            except NotEnabled:
                return []
        else:
            member, packet = self.members[step.packet.to], step.packet
            sender_run, receiver_run = self._runs(packet)
            if sender_run != step.runs[0] and receiver_run != step.runs[1]:
                return []  # no message outlives the processes at both of its ends (raft/core/recovery.py)
            stance = Stance.of(member)
            self._evidence.note_delivery(member, packet, step.step, was_recovering=step.was_recovering)
            sent = member.receive(packet)
        self._check(member, stance, packet, sent)
        return [Envelope(one, len(self.steps), member.core.is_recovering, self._runs(one)) for one in sent]

    def _runs(self, packet: Packet) -> tuple[int, int]:
        return self.members[packet.sender].run, self.members[packet.to].run

    def _check(
        self, member: MemberWithCallers, stance: Stance, cause: Packet | None, sent: list[Packet]
    ) -> None:
        past, before, after = self.history, self.seen[member.node_id], member.observe()
        if after != before:
            self.seen[member.node_id] = after
            self.history = check_step(self.history, before, after, list(self.seen.values()))
        check_driver_is_told(member, after, self.history)
        check_verdicts(member, self.members, self.seen, self.history)
        transition = Transition(member, cause, sent, stance, before, after, past, self.history)
        self._evidence.note_step(transition, len(self.steps))
        check_rules(transition, self._evidence)
