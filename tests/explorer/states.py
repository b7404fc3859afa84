"""The states of a cluster, and the steps between them.

An event at one member sends messages, which cause further ones. They are in flight in the order of sending,
and each is either delivered or lost. The next event happens when none is left. So any subset of the messages
can be lost, which covers every partition. In addition, the network may *delay* as many messages as
the model allows: it keeps a copy, and delivers that instead of any later event. The original may arrive too,
so this covers reordering and duplication.

Far fewer states of a member exist than states of the cluster. So each is stored once, with its reactions to
all inputs that it has met, and the core runs only for a new pair of state and input.
"""

from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import NamedTuple

from raft.core.types import NodeId
from raft.testing.planted_bug import PlantedBug
from tests.explorer.member import Member, NotEnabled, Packet, show_packet
from tests.explorer.models import Model
from tests.explorer.objects import IGNORED, IGNORED_WITHOUT_TIME, clone, fingerprint
from tests.explorer.properties import History, Observation, check_step


@dataclass(eq=False, slots=True)
class Interned[T]:
    """The only instance of a value, which can therefore be compared and hashed by its identity."""

    value: T


Packets = tuple[Interned[Packet], ...]


@dataclass(eq=False, slots=True)
class MemberState:
    """The only instance of a member in some state. It is copied before it gets an input."""

    member: Member
    observation: Interned[Observation]
    reactions: dict[str | Interned[Packet], tuple[MemberState, Packets]] = field(default_factory=dict)


class State(NamedTuple):
    members: tuple[MemberState, ...]
    history: Interned[History]
    budgets: tuple[int, ...]
    """What is left of each budget of the model. The last one is that of delays."""
    delayed: Packets
    in_flight: Packets

    def drained(self) -> State:
        """Return the state in which all messages in flight were lost."""
        return State(*self[:-1], ())


class Event(NamedTuple):
    node_id: NodeId
    what: str
    budget: int | None = None
    """The position of its budget; None if it can happen any number of times."""

    def __str__(self) -> str:
        return f"{self.node_id} {self.what}"


class Deliver(NamedTuple):
    """A message arrives. Those before it are lost."""

    packet: Interned[Packet]

    def __str__(self) -> str:
        return f"  {show_packet(self.packet.value)}"


class Delay(NamedTuple):
    packet: Interned[Packet]

    def __str__(self) -> str:
        return f"  delay {show_packet(self.packet.value)}"


class DeliverLate(NamedTuple):
    packet: Interned[Packet]

    def __str__(self) -> str:
        return f"late {show_packet(self.packet.value)}"


Step = Event | Deliver | Delay | DeliverLate


def parse_events(text: str, budget: int | None = None) -> list[Event]:
    """Parse alternatives such as "1 write | 2,3 campaign"."""
    parts = [alternative.split(maxsplit=1) for alternative in text.split("|")]
    return [Event(int(node_id), what.strip(), budget) for ids, what in parts for node_id in ids.split(",")]


def _spend(budgets: tuple[int, ...], position: int) -> tuple[int, ...]:
    left = list(budgets)
    left[position] -= 1
    return tuple(left)


class StateSpace:
    """The states of one model, computed on demand."""

    def __init__(self, model: Model, bug: PlantedBug) -> None:
        self._model = model
        self._bug = bug
        self._interned: dict[object, Interned] = {}
        self._member_states: dict[object, MemberState] = {}
        self._checked: dict[tuple[Interned, ...], Interned[History]] = {}
        self._events = [event for at, text in enumerate(model.budgets) for event in parse_events(text, at)]
        has_time = model.learners or any(event.what == "timeout" for event in self._events)
        self.ignored = IGNORED if has_time else IGNORED_WITHOUT_TIME
        if not model.defers:
            self.ignored |= {"quickest"}
        for node_id in model.members:
            peers = [peer for peer in model.members if peer != node_id and (node_id, peer) not in model.cuts]
            self._events += [Event(node_id, f"heartbeat {peer}") for peer in peers]
            self._events += [Event(node_id, "sync"), Event(node_id, "send-deferred")]

    def initial(self) -> State:
        """Return the state after the model's prefix."""
        model = self._model
        members = tuple(self._member_state(Member(node_id, model, self._bug)) for node_id in model.members)
        history = self._intern(History(members[0].member.membership))
        state = State(members, history, (*model.budgets.values(), model.delays), (), ())
        for line in model.prefix:
            state = self._run_scripted(state, line)
        return state

    def _run_scripted(self, before: State, line: str) -> State:
        text, _, late = line.partition(" delayed for ")
        text, _, absent = text.partition(" without ")
        (event,) = parse_events(text)
        state = self.take(before, event)
        assert state != before, f"{self._model.name}: {line!r} has no effect"
        while state.in_flight:
            packet, rest = state.in_flight[0], state.in_flight[1:]
            if str(packet.value.to) in absent.split(","):
                state = state._replace(in_flight=rest)
            elif str(packet.value.to) in late.split(","):
                state = state._replace(in_flight=rest, delayed=(*state.delayed, packet))
            else:
                state = self.take(state, Deliver(packet))
        return state

    def steps(self, state: State) -> Iterator[Step]:
        """Yield the steps that are possible in `state`, except for the loss of all messages in flight."""
        for packet in state.in_flight:
            if (packet.value.sender, packet.value.to) in self._model.cuts:
                continue
            yield Deliver(packet)
            if state.budgets[-1] and self._model.may_delay(packet.value):
                yield Delay(packet)
        if not state.in_flight:
            yield from map(DeliverLate, state.delayed)
            for event in self._events:
                member = state.members[event.node_id - 1]
                is_known_to_do_nothing = member.reactions.get(event.what) == (member, ())
                if not is_known_to_do_nothing and (event.budget is None or state.budgets[event.budget]):
                    yield event

    def take(self, state: State, step: Step) -> State:
        """Return the state after `step`. Raises Violation, and whatever the core raises."""
        members, history, budgets, delayed, in_flight = state
        if type(step) is Event:
            node_id, cause = step.node_id, step.what
        else:
            node_id, cause = step.packet.value.to, step.packet
        if type(step) is Delay:
            in_flight = in_flight[in_flight.index(cause) :]
            return State(members, history, _spend(budgets, -1), (*delayed, cause), in_flight)
        before = members[node_id - 1]
        after, sent = before.reactions.get(cause) or self._react(before, cause)
        if type(step) is Deliver:
            in_flight = in_flight[in_flight.index(cause) + 1 :]
        elif type(step) is DeliverLate:
            position = delayed.index(cause)
            delayed = delayed[:position] + delayed[position + 1 :]
        elif step.budget is not None and (sent or after is not before):
            budgets = _spend(budgets, step.budget)
        if after is not before:
            members = (*members[: node_id - 1], after, *members[node_id:])
            if after.observation is not before.observation:
                history = self._check(history, before, members)
        return State(members, history, budgets, delayed, in_flight + sent)

    def _react(self, before: MemberState, cause: str | Interned[Packet]) -> tuple[MemberState, Packets]:
        member = clone(before.member, {})
        try:
            sent = member.handle(cause) if isinstance(cause, str) else member.receive(cause.value)
        except NotEnabled:
            reaction = (before, ())
        else:
            routed = [self._intern(packet) for packet in sent if packet.to in self._model.members]
            reaction = (self._member_state(member), tuple(routed))
        before.reactions[cause] = reaction
        return reaction

    def _check(
        self, history: Interned[History], before: MemberState, members: tuple[MemberState, ...]
    ) -> Interned[History]:
        key = (history, before.observation, *[member.observation for member in members])
        if key not in self._checked:
            past, former, *observations = (part.value for part in key)
            latter = observations[former.node_id - 1]
            self._checked[key] = self._intern(check_step(past, former, latter, observations))
        return self._checked[key]

    def _member_state(self, member: Member) -> MemberState:
        state = MemberState(member, self._intern(member.observe()))
        return self._member_states.setdefault(fingerprint(member, self.ignored), state)

    def _intern[T](self, value: T) -> Interned[T]:
        return self._interned.setdefault((type(value), fingerprint(value)), Interned(value))
