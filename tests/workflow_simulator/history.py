"""What has happened in a run: in the store, at the services and for the clients."""

from collections import defaultdict
from contextvars import Context
from dataclasses import dataclass, field
from typing import NamedTuple

from coordinator.storage import encoding, keys, workflows
from coordinator.testing.cluster import UNIX_MS
from tests.workflow_simulator.loop import now


class Violation(NamedTuple):
    kind: str
    text: str


class Effect(NamedTuple):
    number: int
    op: str
    """do or undo."""
    call: object
    result: object
    """What an undo was given as the step's result."""
    is_late: bool
    """Whether another worker had taken the workflow over."""
    status: str
    """That of the workflow at the time."""


@dataclass
class Record:
    """A workflow as the store has it."""

    status: str = ""
    attention: str = ""
    result: str = ""
    run: workflows.Run | None = None
    claims: int = 0
    journal: list = field(default_factory=list)
    deadlines: dict = field(default_factory=dict)
    """Those of its timers, by the loop's clock."""

    @property
    def has_ended(self):
        return self.status in ("succeed", "failed")


class History:
    def __init__(self, programs):
        self.programs = programs
        self.context = Context()
        """That of everything that belongs to no process."""
        self.violation = None
        self.is_closed = False
        self.trace = []
        self.triggers = defaultdict(list)
        """Functions to call when the trace has a certain length."""
        self.records = defaultdict(Record)
        self.effects = defaultdict(list)
        self.labels = {}
        """For each workflow and step id: the label with which that step was executed."""
        self.waits = set()
        """How waits have ended: the workflow, the event, which wait for it, and whether it came."""
        self.sent = {}
        """For each workflow and event: when it was first sent."""
        self.accepted = {}
        """The same: when it was acknowledged."""
        self.cancelled = {}
        """For each workflow: when a cancel was acknowledged."""
        self.outcomes = {}
        """For each workflow: the result that its caller got, or None if it was rolled back."""
        self.rewound = set()
        """The workflows that a restore has set back. They may have had effects that no journal knows."""

    def note(self, text):
        if not self.is_closed:
            self.trace.append((now(), text))
            for trigger in self.triggers.pop(len(self.trace), ()):
                self.context.copy().run(trigger)

    def fail(self, kind, text):
        if self.violation is None and not self.is_closed:
            self.violation = Violation(kind, text)
            self.note(f"VIOLATION {kind}: {text}")

    def note_effect(self, call, op, result):
        execution = call.execution
        record, effects = self.records[execution.gid], self.effects[execution.gid]
        is_late = record.claims != execution.claimed["claim"] and execution.process.may_lose_claims
        effects.append(Effect(len(effects), op, call, result, is_late, record.status))
        self.note(f"{execution.gid} {op} {call.label} by {execution.process.name}" + " (late)" * is_late)

    def receive(self, changes):
        """Apply a write. Return the id and the former `Run` of each workflow that it changes."""
        changed = {}
        for key, value, _ in changes:
            parts = key.removeprefix(keys.PREFIX).split("/")
            if parts[0] == "service" and parts[2] == "run":
                changed[parts[3]] = self.records[parts[3]].run
                self._receive_run(self.records[parts[3]], value)
            elif key.startswith(keys.GROUP) and value is not None:
                self._receive_key(parts[1], key, value)
        return changed

    def _receive_run(self, record, value):
        record.run = value and workflows.run(value)
        if record.run:
            record.claims = record.run.starts
            record.deadlines |= {timer: (at - UNIX_MS) / 1000 for timer, at in record.run.timers.items()}

    def _receive_key(self, gid, key, value):
        record = self.records[gid]
        if key == keys.state_key(gid):
            state = encoding.decode(value)
            record.status, record.attention = state["status"], state.get("trouble", "")
            self.note(f"{gid} is {record.status} {record.attention}")
        elif key == keys.result_key(gid, encoding.WORKFLOW):
            record.result = value.decode()
        elif "/journal/" in key:
            for entry in encoding.decode(value):
                shown = (f"{name}={entry[name]}" for name in _SHOWN if entry.get(name))
                self.note(f"{gid} [{len(record.journal)}] {entry['kind']} {' '.join(shown)}")
                record.journal.append(entry)


_SHOWN = ("id", "type", "name", "seen", "data", "timer", "worker", "unsure")
