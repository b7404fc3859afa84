"""A teaching model of two-phase and three-phase commit: a coordinator C, participants A and B, and one fault.

quorumlog's own coordinator works differently. Each decision is logged on a majority of the nodes, so another
node can take over, and no two nodes can decide differently.

The nodes are state machines that turn a message or a timeout into outgoing messages. `play` delivers the
messages one at a time. Timeouts fire only when no message is in flight, the coordinator's first. Three-phase
commit relies on such a network, and a partition breaks that assumption. No participant refuses here, since a
refusal always leads to an abort.
"""

from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import Final, Literal, NamedTuple

State = Literal["working", "waiting", "ready", "pre-commit", "commit", "abort"]
"""working: has not voted yet. waiting: the coordinator has not decided. ready: can commit or abort, and holds
its locks. pre-commit: ready, and knows that all participants are ready."""


class Protocol(NamedTuple):
    name: str
    has_pre_commit: bool
    queries_peers: bool
    """Whether a participant that times out queries the others before deciding (the termination protocol)."""


TWO_PHASE: Final = Protocol("two-phase commit", has_pre_commit=False, queries_peers=True)
THREE_PHASE: Final = Protocol("three-phase commit", has_pre_commit=True, queries_peers=True)
TIMEOUTS_ONLY: Final = Protocol("three-phase without asking", has_pre_commit=True, queries_peers=False)


class Message(NamedTuple):
    sender: str
    to: str
    text: Literal["prepare", "pre-commit", "commit", "abort", "yes", "state?", "state"]
    """`yes` answers `prepare` and `pre-commit`."""
    state: State | None = None
    """The state of the sender, if the message contains it."""


@dataclass(slots=True)
class Node(ABC):
    """A simulated node. Each handler returns the messages that the node sends in response."""

    name: str
    others: tuple[str, ...]
    protocol: Protocol
    state: State
    answers: dict[str, State] | None = None
    """The states that the other nodes reported to this node's query, or None if no query is pending."""

    @abstractmethod
    def time_out(self) -> list[Message]: ...

    def receive(self, message: Message) -> list[Message]:
        if message.text == "state?":
            return [Message(self.name, message.sender, "state", self.state)]
        if message.state is not None and self.answers is not None:
            self.answers[message.sender] = message.state
        return []

    def broadcast(self, text: Literal["prepare", "pre-commit", "commit", "abort", "state?"]) -> list[Message]:
        return [Message(self.name, other, text) for other in self.others]

    def query_states(self) -> list[Message]:
        self.answers = {}
        return self.broadcast("state?")

    def decide(self) -> None:
        """Adopt another node's decision. If none is known, decide unilaterally if the protocol allows it."""
        states = {self.state, *(self.answers or {}).values()}
        self.answers = None
        if "commit" in states or "abort" in states:
            self.state = "commit" if "commit" in states else "abort"
        elif self.protocol.has_pre_commit:
            self.state = "commit" if "pre-commit" in states else "abort"


class Participant(Node):
    __slots__ = ()

    def receive(self, message: Message) -> list[Message]:
        if (self.state, message.text) in (("working", "prepare"), ("ready", "pre-commit")):
            self.state = "ready" if message.text == "prepare" else "pre-commit"
            return [Message(self.name, message.sender, "yes")]
        if self.state in ("ready", "pre-commit") and message.text in ("commit", "abort"):
            self.state = message.text
        return Node.receive(self, message)

    def time_out(self) -> list[Message]:
        if self.state == "working":
            self.state = "abort"
        elif self.state in ("ready", "pre-commit"):
            if self.answers is None and self.protocol.queries_peers:
                return self.query_states()
            self.decide()
        return []


@dataclass(slots=True)
class Coordinator(Node):
    phase: str = "prepare"
    agreed: set[str] = field(default_factory=set)

    def receive(self, message: Message) -> list[Message]:
        if message.text != "yes" or self.state != "waiting":
            return Node.receive(self, message)
        self.agreed.add(message.sender)
        if len(self.agreed) < len(self.others):
            return []
        if self.protocol.has_pre_commit and self.phase == "prepare":
            self.phase = "pre-commit"
            self.agreed = set()
            return self.broadcast("pre-commit")
        self.state = "commit"
        return self.broadcast("commit")

    def time_out(self) -> list[Message]:
        if self.state != "waiting":
            return []
        if self.answers is not None:
            self.decide()
            return []
        self.state = "abort"
        return self.broadcast("abort")

    def restart(self) -> list[Message]:
        """Recover after a crash. With three phases, the others may have decided in the meantime."""
        if self.state == "waiting" and self.protocol.has_pre_commit:
            return self.query_states()
        return self.time_out()


FaultKind = Literal["crash", "cut"]


class Fault(NamedTuple):
    kind: FaultKind
    """With `cut`, the node keeps running, but can neither send nor receive messages."""
    node: str
    after: int
    """The number of messages delivered before the fault, which lasts until timeouts have no more effect."""


class Step(NamedTuple):
    event: str
    states: tuple[str, ...]
    """The states of C and of the participants, in this order."""


class Run(NamedTuple):
    steps: tuple[Step, ...]
    """The fault, and every event that changed a state."""
    blocked: tuple[str, ...]
    """Running participants that could not decide, and so held their locks, until the fault ended."""
    at_fault: tuple[State, ...]
    during: tuple[State, ...]
    end: tuple[State, ...]
    """The states on the participants' disks: when the fault began, before it ended, and at the end."""

    @property
    def has_diverged(self) -> bool:
        return {"commit", "abort"} <= set(self.steps[-1].states)


def faults(protocol: Protocol) -> Iterator[Fault]:
    """Yield every crash and every cut of one node, the earliest first."""
    messages = 10 if protocol.has_pre_commit else 6
    for after in range(messages + 1):
        for node in ("A", "B", "C"):
            yield Fault("cut", node, after)
            yield Fault("crash", node, after)


def play(protocol: Protocol, fault: Fault, participants: Sequence[str] = ("A", "B")) -> Run:
    """Run one transaction, with the fault, until it reaches a steady state."""
    return _Simulation(protocol, fault, participants).play()


_TIMEOUTS: Final = 4
"""The number of timeouts per node during the fault, and again after it. A node needs one to query and one to
decide. The others can then query again and learn the decision."""


class _Simulation:
    """Simulates one transaction before, during and after a fault."""

    def __init__(self, protocol: Protocol, fault: Fault, participants: Sequence[str]) -> None:
        self._fault = fault
        self._coordinator = Coordinator("C", tuple(participants), protocol, "waiting")
        self._nodes: dict[str, Node] = {"C": self._coordinator}
        for name in participants:
            others = ("C", *(other for other in participants if other != name))
            self._nodes[name] = Participant(name, others, protocol, "working")
        self._in_flight = deque(self._coordinator.broadcast("prepare"))
        self._delivered = 0
        self._isolated = ""
        """The node that can neither send nor receive messages."""
        self._crashed = ""
        self._steps: list[Step] = []

    def play(self) -> Run:
        while self._in_flight and self._delivered < self._fault.after:
            self._deliver()
        self._isolated = self._fault.node
        if self._fault.kind == "crash":
            self._crashed = self._fault.node
        self._record(f"{self._fault.node} {'crashes' if self._crashed else 'is cut off'}")
        at_fault = self._participant_states()
        self._fire_timeouts()
        blocked = tuple(
            name
            for name, node in self._nodes.items()
            if name not in ("C", self._crashed) and node.state in ("ready", "pre-commit")
        )
        if blocked:
            self._record(f"time passes: {' and '.join(blocked)} must wait")
        during = self._participant_states()
        if self._crashed == "C":
            self._in_flight += self._coordinator.restart()
        self._isolated = self._crashed = ""
        self._record(f"{self._fault.node} is back")
        self._fire_timeouts()
        return Run(tuple(self._steps), blocked, at_fault, during, self._participant_states())

    def _participant_states(self) -> tuple[State, ...]:
        return tuple(node.state for node in self._nodes.values() if node is not self._coordinator)

    def _fire_timeouts(self) -> None:
        for _ in range(_TIMEOUTS):
            for name, node in self._nodes.items():
                while self._in_flight:
                    self._deliver()
                if name != self._crashed:
                    state, answers = node.state, node.answers
                    self._in_flight += node.time_out()
                    if node.state != state:
                        self._record(f"{name} times out{_describe_answers(answers)}")

    def _deliver(self) -> None:
        message = self._in_flight.popleft()
        if self._isolated in (message.sender, message.to):
            return
        self._delivered += 1
        node = self._nodes[message.to]
        state = node.state
        self._in_flight += node.receive(message)
        if node.state != state:
            self._record(f"{message.text} reaches {message.to}")

    def _record(self, event: str) -> None:
        states = ("dead" if name == self._crashed else node.state for name, node in self._nodes.items())
        self._steps.append(Step(event, tuple(states)))


def _describe_answers(answers: dict[str, State] | None) -> str:
    """Describe the states that a node learned from the others before deciding."""
    if answers is None:
        return ""
    return "; " + (", ".join(f"{name} says {state}" for name, state in answers.items()) or "nobody answers")
