"""What has happened in a run: in the store, at the services and for the clients."""

import asyncio
import json
from collections import defaultdict
from contextvars import Context
from dataclasses import dataclass, field
from itertools import count
from typing import NamedTuple

from coordinator.storage import encoding, journals, keys, workflows
from coordinator.testing.cluster import UNIX_MS
from quorumlog.workflows.determinism.mutations import MARK
from tests.support.coordinator.unpacked import unpacked
from tests.workflow_simulator.loop import PROCESS, now
from tests.workflow_simulator.programs import MISTAKES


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
class Observed:
    """What the function has done and seen under one claim."""

    messages: list = field(default_factory=list)
    progress: list = field(default_factory=lambda: [None])
    """The values that may be the last: the function's own, and those of branches that outlive it."""
    has_ended: bool = False


@dataclass
class Generation:
    """One run of a workflow's function, until it ends or continues as new."""

    journal: list = field(default_factory=list)
    arguments: list = field(default_factory=list)
    claim: int = 0
    """The last one."""
    keys: frozenset = frozenset()
    """Those that it has asked to lock."""
    arrival: int = 0
    token: int = 0


@dataclass
class Record:
    """A workflow as the store has it."""

    status: str = ""
    attention: str = ""
    result: str = ""
    may_be_committed: bool = True
    run: workflows.Run | None = None
    beginnings: int = 0
    claims: int = 0
    has_slot: bool = False
    """Whether it would count against a limit of its function."""
    entries: list = field(default_factory=list)
    """All that it ever had."""
    generations: list = field(default_factory=lambda: [Generation()])
    deadlines: dict = field(default_factory=dict)
    """Those of its timers, by the loop's clock."""

    @property
    def journal(self):
        return self.generations[-1].journal

    @property
    def has_ended(self):
        return self.status in ("succeed", "failed")


class History:
    def __init__(self, programs):
        self.programs = programs
        self.context = Context()
        """That of everything that belongs to no process."""
        self.context.run(PROCESS.set, None)
        self.violation = None
        self.is_closed = False
        self.trace = []
        self.triggers = defaultdict(list)
        """Functions to call when the trace has a certain length."""
        self.suspending = defaultdict(asyncio.Event)
        """For each workflow: set when a worker next asks to suspend it."""
        self.records = defaultdict(Record)
        self.effects = defaultdict(list)
        self.labels = {}
        """For each workflow, step id and version of the code: the label with which that step was executed."""
        self.waits = set()
        """How waits have ended: the workflow, the event, which wait for it, and whether it came."""
        self.sent = {}
        """For each workflow and event: when it was first sent."""
        self.accepted = {}
        """The same, and also for each workflow, name and number of a message: when it was acknowledged."""
        self.observed = defaultdict(Observed)
        """For each workflow and claim."""
        self.tokens = {}
        """For each key: the `Generation` that has last held it."""
        self._arrivals = count(1)
        self.progress = {}
        """For each workflow: what its caller has read after its end."""
        self.cancelled = {}
        """For each workflow: when a cancel was acknowledged."""
        self.outcomes = {}
        """For each workflow: the result that its caller got, or None if it was rolled back."""
        self.restarts = []
        """When nodes were started again."""
        self.late_heartbeats_until = 0.0
        """Until then, a healthy worker may lose its lease because a congested store delays its heartbeats."""
        self.clock_lag_s = 0.0
        """The most that a node's steady clock was behind the loop's: it follows readings that arrive late."""
        self.rewound = set()
        """The workflows that a restore has set back. They may have had effects that no journal knows."""
        self.held = set()
        """Those that were going forward in the backup, until the operator releases them."""
        self.reruns = {}
        """For each workflow that was asked to run again: the last claim before each end of a rewind."""
        self.by_hand = set()
        """The names of the steps that the operator has tried to complete, or whose undo."""
        self.lost = set()
        """The names of the steps whose commit the shop's database has lost."""
        self.harmless = set()
        """The names of the steps for which changed code must not halt."""
        self.has_mistake = any(each in repr(programs) for each in MISTAKES)
        self.on_failure = lambda call, op: None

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
        if op == "undo" and call.step.name in self.lost:
            self.fail("effects", f"{execution.gid} has undone {call.label}, which its database has lost")

    def receive(self, changes):
        """Apply a write. Return the id and the former `Run` of each workflow that it changes."""
        changed, values = {}, {key: value for key, value, _ in changes}
        values = unpacked(values, [key for key, value in values.items() if value is None])
        for key, value in values.items():
            if key.startswith(keys.GROUP) and value is not None:
                self._receive_key(key.removeprefix(keys.GROUP).partition("/")[0], key, value)
        for key, value in values.items():
            parts = key.removeprefix(keys.PREFIX).split("/")
            if parts[0] == "service" and parts[2] == "run":
                changed[parts[3]] = self.records[parts[3]].run
                self._receive_run(parts[3], value and workflows.run(value), values)
        return changed

    def _receive_run(self, gid, run, values):
        record = self.records[gid]
        before, record.run = record.run, run
        if run is None:
            record.has_slot = False
            return
        record.claims = record.generations[-1].claim = run.starts
        record.deadlines |= {timer: (at - UNIX_MS) / 1000 for timer, at in run.timers.items()}
        if before and run.generation != before.generation:
            self.note(f"{gid} continues as new")
            journal, dropped = record.journal, run.first - before.first
            arguments = json.loads(values[journals.arguments_key(gid)])[0]
            record.generations.append(Generation(journal[dropped:], arguments))
            del journal[dropped:]
        elif run.is_suspended:
            self.note(f"{gid} is suspended")
        elif run.process:
            record.has_slot |= not run.is_aborting
        elif before and before.process:  # it has halted
            record.has_slot = False

    def _receive_key(self, gid, key, value):
        record = self.records[gid]
        if key == keys.state_key(gid):
            state = encoding.decode(value)
            record.status, record.attention = state["status"], state.get("trouble", "")
            record.may_be_committed = encoding.outcome(value).may_be_committed
            self.note(f"{gid} is {record.status} {record.attention}")
        elif key == keys.result_key(gid, encoding.WORKFLOW):
            record.result = value.decode()
        elif "/journal/" in key:
            for entry in encoding.decode(value):
                if self.has_mistake and entry["kind"] == "done":
                    entry["data"] = entry["data"].removeprefix(MARK)
                hidden = "data" * (entry["kind"] == "request")  # it is random
                shown = (f"{name}={entry[name]}" for name in _SHOWN if entry.get(name) and name != hidden)
                self.note(f"{gid} [{len(record.journal)}] {entry['kind']} {' '.join(shown)}")
                record.journal.append(entry)
                record.entries.append(entry)
                generation = record.generations[-1]
                if entry["kind"] == "lock":
                    generation.keys = frozenset(json.loads(entry["name"]))
                    generation.arrival = next(self._arrivals)
                elif entry["kind"] == "unlock":
                    generation.keys, generation.token = frozenset(), 0
                elif entry["kind"] == "granted":
                    generation.token = int(entry["data"])
                elif entry["kind"] == "rewind":
                    self.reruns.setdefault(gid, [])
                    entry["kind"] = "void"  # the replays of prefixes only observe
                elif entry["kind"] == "rewound":
                    self._rewind(gid, record, json.loads(entry["data"]))

    def is_void(self, gid, step):
        """Return whether a rerun has left a step without a result. Other code may then take its place."""
        results = (each["data"] for each in self.records[gid].journal if each["kind"] == "done")
        return bool(self.reruns.get(gid)) and not any(data.startswith(f'"{step}-') for data in results)

    def _rewind(self, gid, record, ranges):
        """Blank the void entries, so that the checks and the replays judge the journal without them."""
        self.reruns[gid].append(record.claims)
        void = [entry for start, end in ranges for entry in record.journal[start:end]]
        undone = {each["id"] for each in void if each["kind"] == "undone"}
        for entry in void:
            if entry["kind"] == "done" and entry.get("undo") and entry["id"] not in undone:
                self.fail("effects", f"{gid} runs step {entry['id']} again, and has not undone it")
            elif entry["kind"] == "lock":
                record.generations[-1].keys, record.generations[-1].token = frozenset(), 0
            entry["kind"] = "void"


_SHOWN = ("id", "type", "name", "seen", "data", "timer", "worker", "unsure", "attempts", "patches")
