"""The points of a run at which faults are injected, and the trace that records them.

A step has two events: its start and its end. A journal write also has two: being sent and being stored. The
worker can crash at any event, and another worker resumes later. `relay.py` adds the outbox events.
"""

from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, Final, Literal, NamedTuple

from ..errors import Refused
from ..workflows.journal.connection import Answer

Kind = Literal[
    "crash",
    "deploy",
    "relay crash",
    "cancel",
    "refusal",
    "failure",
    "late call",
    "lost response",
    "timeout",
    "all attempts fail",
    "all responses lost",
]
type Action = Callable[[], Awaitable[Any]]

MAY_ROLL_BACK: Final[frozenset[Kind]] = frozenset(
    ("cancel", "refusal", "failure", "timeout", "all attempts fail", "all responses lost")
)

_LABELS: Final = {
    "begun": "the beginning of {name}",
    "done": "the outcome of {name}",
    "refused": "the refusal of {name}",
    "attempt": "another attempt",
    "failed": "the failure of {name}",
    "undone": "the outcome of {name} (compensation)",
    "timer": "a timer",
    "wait": "the wait for the {type} {name}",
    "lock": "the request to lock {name}",
    "event": "the event {name} for the next round",
    "message": "a message {name} for the next round",
    "closed": "the end of concurrent branches",
    "child": "the wait for workflow {name}",
    "call": "the call to {type} workflow {name}",
    "request": "the request to {type} workflow {name}",
    "unlock": "the withdrawal of the lock request",
    "pivot": "the point of no return",
    "rollback": "the decision to roll back",
    "applied": "the use of what came with a message or a refusal",
}


class Event(NamedTuple):
    """A point in a run at which a fault can be injected."""

    text: str
    step_id: str
    """The workflow id, followed by the step id if there is one."""
    is_step: bool = False
    """Whether a step starts here, and so can refuse or fail before it has any effect."""
    is_sent: bool = False
    """Whether this is a call to another service, which the network can delay."""
    is_finished: bool = False
    """Whether a step has just finished, and its response can be lost."""
    is_limited: bool = False
    """Whether the step has an attempt limit, and so can fail permanently."""
    is_timed: bool = False
    """Whether a step with a timeout starts here."""
    is_relay: bool = False
    """Whether this is an event of the outbox relay, which can also crash independently."""
    repeats: int = 0
    """The number of earlier occurrences of this event in the run."""


class Fault(NamedTuple):
    """A fault to inject at an event. With real I/O, the order of concurrent events varies from run to run."""

    at: Event
    kind: Kind


def faults_at(events: Sequence[Event], *, cancels: bool) -> Iterator[Fault]:
    """Yield every single fault that is possible in a run with these events."""
    for event in events:
        kinds: list[Kind] = ["crash", "cancel"] if cancels else ["crash"]
        if event.is_relay:
            kinds.append("relay crash")
        if event.is_step:
            kinds += ["refusal", "failure"]
        if event.is_sent:
            kinds.append("late call")
        if event.is_finished:
            kinds.append("lost response")
        if event.is_timed:
            kinds.append("timeout")
        if event.is_limited:
            kinds.append("all attempts fail" if event.is_step else "all responses lost")
        yield from (Fault(event, kind) for kind in kinds)


def stops_during_rollback(
    runs: Iterable[tuple[Fault, Sequence[Event]]], stop: Literal["crash", "deploy"]
) -> Iterator[Sequence[Fault]]:
    """Yield pairs of a fault that may cause a rollback and a later crash or deploy.

    `runs` pairs each fault with the events of its run. If several runs have the same two consecutive events,
    the worker is stopped between them only in the first run, which is the shortest. Otherwise the test's
    duration would be cubic in the number of steps. Likewise, all attempts after the second count as one.
    """
    tried: set[tuple[Kind | Event, ...]] = set()
    for fault, events in runs:
        if fault.kind in MAY_ROLL_BACK and fault.at in events:
            for at in range(events.index(fault.at) + 1, len(events)):
                pair = (event._replace(repeats=min(event.repeats, 2)) for event in events[at - 1 : at + 1])
                if (between := (fault.kind, *pair)) not in tried:
                    tried.add(between)
                    yield [fault, Fault(events[at], stop)]


class Injector:
    """Injects the faults of one run and records its events. Callbacks trigger crashes and cancellations."""

    def __init__(
        self, faults: Iterable[Fault], *, crash: Callable[[], None], cancel: Callable[[], None]
    ) -> None:
        self.events: list[Event] = []
        self.trace: list[str] = []
        self.late: dict[str, Action] = {}
        """Delayed calls, which arrive after the workflow has ended."""
        self.has_failed_a_step = False
        """Whether an injected fault may make a step refuse or fail permanently."""
        self.failure: Exception | None = None
        """The last exception raised by a step."""
        self._faults = dict(faults)
        self._crash = crash
        self._cancel = cancel
        self._seen: Counter[Event] = Counter()
        self._refusing_steps: set[Event] = set()
        """Steps that will raise `Refused` on their next attempt."""
        self._persistent: dict[Event, Kind] = {}
        """The faults that affect all remaining attempts of a step."""

    def reach(self, event: Event) -> Kind | None:
        """Record an event, and return the fault to inject there, if any."""
        self.events.append(event._replace(repeats=self._seen[event]))
        self._seen[event] += 1
        self.trace.append(f"    {event.text}")
        kind = self._faults.get(self.events[-1])
        self.has_failed_a_step |= kind in (MAY_ROLL_BACK - {"cancel"}) | {"late call"}
        self.has_failed_a_step |= kind == "lost response" and event.is_limited
        if kind == "crash":
            self.trace[-1] += " <- the worker crashes here"
            self._crash()
        elif kind == "deploy":
            self.trace[-1] += " <- the old code stops here"
            self._crash()
        elif kind == "relay crash":
            self.trace[-1] += " <- the relay crashes here"
        elif kind == "cancel":
            self.trace[-1] += " <- the workflow is cancelled here"
            self._cancel()
        return kind

    def before_step(self, step: Event, kind: Kind | None, action: Action) -> None:
        """Raise the exception that simulates a fault at the start of a step, if there is one."""
        if kind == "timeout":
            self.trace[-1] += " <- it hangs past its timeout"
        if self._is_persistent(step, kind, "all attempts fail"):
            self.trace[-1] += " <- it fails before it has any effect, on every attempt"
            raise ConnectionError("failure injected by the test")
        if kind == "refusal" or step in self._refusing_steps:
            self.trace[-1] += " <- it refuses"
            raise Refused("refusal injected by the test")
        if kind == "failure":
            self.trace[-1] += " <- it fails before it has any effect, and then refuses"
            self._refusing_steps.add(step)
            raise ConnectionError("failure injected by the test")
        if kind == "late call":
            self.trace[-1] += " <- the call is delayed, so it is retried, and then refuses"
            self._refusing_steps.add(step)
            self.late[step.text] = action
            raise ConnectionError("delay injected by the test")

    def after_step(self, step: Event, kind: Kind | None) -> None:
        """Raise the exception that simulates a fault at the end of a step, if there is one."""
        if kind == "lost response":
            self.trace[-1] += " <- the response is lost, so it is retried"
            raise ConnectionError("lost response injected by the test")
        if self._is_persistent(step, kind, "all responses lost"):
            self.trace[-1] += " <- the response is lost, on every attempt"
            raise ConnectionError("lost response injected by the test")

    def _is_persistent(self, step: Event, kind: Kind | None, persistent: Kind) -> bool:
        """Return whether the fault `persistent` applies to this or an earlier attempt of the step."""
        if kind == persistent:
            self._persistent[step] = persistent
        return self._persistent.get(step) == persistent

    def note_failure(self, name: str, error: Exception) -> None:
        """Record an exception raised by the step's own code."""
        self.trace.append(f"    {name}: {type(error).__name__}: {error}")
        if self.trace[-4:-2] == self.trace[-2:]:  # collapse identical retries
            del self.trace[-2:]
        self.failure = error


def describe_writes(command: Answer) -> Iterator[tuple[str, str]]:
    """Yield a description and a step id for each write in a worker's command."""
    entry: Mapping[str, Any]
    for entry in command.get("entries", ()):
        if entry["kind"] == "error":  # only reports a failed attempt; nothing depends on it
            continue
        description = _LABELS[entry["kind"]].format(name=entry.get("name"), type=entry.get("type"))
        yield description, f"{command['gid']}/{entry['id']}"
    if "restart" in command:
        yield "the beginning of the next round", command["gid"]
    if command.get("status") in ("succeed", "failed"):
        yield "the end", command["gid"]
