"""A workflow's history: a human-readable list of its steps, derived from its records by a pure function.

The journal is designed for replay, not for display: a wait has no end entry, its timeout is a separate step,
and a step may have no entry before its outcome. `build_history` resolves waits the way replay does
(`replay.py` in the library), and adds the failed attempts, which are stored outside the journal.
"""

import json
import re
from bisect import insort
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import StrEnum
from heapq import heappop, heappush
from itertools import islice
from typing import Final, NamedTuple

from coordinator.clashes import Clash
from coordinator.storage import workflows
from coordinator.storage.failures import FUNCTION, Failure
from coordinator.transaction import Attempt, Branch, Call, CallKey, CallStatus, Result, Transaction
from quorumlog._protocol.entries import ORIGINS_OF_CALLS, Entry
from quorumlog._protocol.redaction import MASK
from quorumlog._protocol.rewinds import without_void

DEPTH_MAX: Final = 64
"""Branches nested deeper than this are not distinguished."""
_TYPES_WITH_EFFECTS: Final = ("step", "transaction", "post", "call")


class State(StrEnum):
    RUNNING = "running"
    RETRYING = "retrying"
    """The last completed attempt failed, and the step has no outcome yet."""
    WAITING = "waiting"
    DONE = "done"
    REFUSED = "refused"
    FAILED = "failed"
    """The step has exhausted its attempts."""
    TIMED_OUT = "timed out"
    """The awaited event or message did not arrive in time."""
    CANCELLED = "cancelled"
    """The step has no outcome, and the workflow no longer waits for one."""

    @property
    def is_open(self) -> bool:
        return self in (State.RUNNING, State.RETRYING, State.WAITING)


_CLASHES: Final = {State.DONE: Clash.DUPLICATE, State.CANCELLED: Clash.POSSIBLE}
"""By the state in which a step has ended without the result of the operator who has completed it."""


@dataclass(slots=True)
class Step:
    """A step, a wait or a compensation. Times are Unix time in milliseconds, and 0 if they are not known."""

    key: CallKey
    type: str
    name: str
    state: State
    began: int = 0
    ended: int = 0
    until: int = 0
    """The deadline of a sleep or of a wait."""
    worker: str = ""
    claim: int = 1
    attempts: int = 0
    """The attempt count in the outcome entry. It covers earlier workers only if attempts are limited."""
    last_began: int = 0
    """When the final attempt began."""
    result: str | None = None
    reason: str = ""
    """Why the step was refused or failed."""
    error: str = ""
    """If the step failed: the class of the exception, as `module:name`."""
    undo: str = ""
    """The name of its compensation."""
    child: str = ""
    """The id of the child workflow that the step runs."""
    is_done_by_hand: bool = False
    clash: Clash | None = None
    """If an operator has completed it: why that work may be a duplicate."""
    failures: list[Failure] = field(default_factory=list)

    @property
    def failure_count(self) -> int:
        return self.failures[-1].number if self.failures else 0

    @property
    def attempt_count(self) -> int:
        has_outcome = bool(self.failures) and self.state in (State.DONE, State.REFUSED)
        return max(self.attempts, self.failure_count + has_outcome)


class Records(NamedTuple):
    """The stored records from which a workflow's history is built."""

    outcomes: Sequence[workflows.Step] = ()
    """The steps that were stored without a journal, as DTM's clients do."""
    mailbox: Sequence[tuple[str, str]] = ()
    entries: Sequence[Entry] = ()
    failures: Sequence[Failure] = ()


class History(NamedTuple):
    steps: list[Step]
    """The steps, in the order in which they were first recorded."""
    children: list[str]
    unreceived: list[Entry]
    """The events and messages that no step has received."""
    failures: list[Failure]
    """The failures of the workflow's function itself."""


def build_history(records: Records, deadlines: Mapping[str, int], now: int, *, has_ended: bool) -> History:
    """Return a workflow's history. `deadlines` maps each running timer to its deadline. All times are Unix
    milliseconds."""
    reader = _Reader(deadlines)
    for outcome in records.outcomes:
        reader.read_outcome(outcome, now)
    for name, data in records.mailbox:
        reader.read(Entry("event", name=name, data=data))
    entries, closures = without_void(records.entries), defaultdict(list)
    for entry in entries:
        if entry.kind == "closed":  # written later than the position at which it took effect
            closures[entry.seen].append(entry.id)
    for position, entry in enumerate(entries):
        for scope in closures.get(position, ()):
            reader.close(scope)
        reader.read(entry)
    failures: dict[CallKey, list[Failure]] = {}
    for failure in sorted(records.failures, key=lambda each: (each.number, each.began_unix_ms)):
        failures.setdefault(failure.key, []).append(failure)
    function_failures = failures.pop(FUNCTION, [])
    for step_failures in failures.values():
        reader.read_failures(step_failures)
    steps = [*reader.steps.values()]
    for step in steps:
        if step.state.is_open and (has_ended or (reader.is_aborting and step.key.op != "compensate")):
            is_working = not has_ended and step.state is State.RUNNING  # the rollback waits for it
            step.state = State.RUNNING if is_working else State.CANCELLED
        if step.key in reader.completed and not step.is_done_by_hand:
            step.clash = Clash.PENDING if step.state.is_open else _CLASHES.get(step.state, Clash.TOO_LATE)
    return History(steps, [*reader.children], reader.unreceived(), function_failures)


class _Reader:
    """Builds the list of steps by reading a workflow's records in order."""

    def __init__(self, deadlines: Mapping[str, int]) -> None:
        self.steps: dict[CallKey, Step] = {}
        self.children: dict[str, None] = {}
        self.is_aborting = False
        self._deadlines = deadlines
        self._claim = Entry("claim")
        self._child_by_step: dict[str, str] = {}
        self._call_steps: set[str] = set()
        """The ids of the started steps that only call another workflow."""
        self._open: dict[str, Step] = {}
        """The steps without an outcome, by id."""
        self._steps_by_branch: defaultdict[str, list[tuple[int, str]]] = defaultdict(list)
        """By branch prefix: the steps in its child branches, sorted by branch number."""
        self._closed: set[str] = set()
        self.completed: set[CallKey] = set()
        """The steps that an operator has asked to complete."""
        self._timeouts: dict[str, int] = {}
        """The deadlines of the timers that belong to waits."""
        self._fired: dict[str, tuple[int, int]] = {}
        """The timers that have fired, each with its position and its time."""
        self._waits: defaultdict[tuple[str, str], dict[str, str]] = defaultdict(dict)
        """The open waits for events and messages, by type and name. Each maps wait ids to timer ids."""
        self._wait_by_timer: dict[str, tuple[tuple[str, str], str]] = {}
        self._inbox: defaultdict[tuple[str, str], list[tuple[int, int, Entry]]] = defaultdict(list)
        """By type and name: a heap of events or messages, each with its number and its position."""
        self._delivered: set[tuple[str, str]] = set()
        self._received_events: set[str] = set()
        self._position = self._rewound_at = 0

    def read(self, entry: Entry) -> None:
        self._position += 1
        if entry.worker:  # a claim, or the first entry of the worker that has started the workflow
            self._claim = entry
        match entry.kind:
            case "begun":
                self._begin(entry, State.RUNNING)
            case "call":
                step = self._begin(entry, State.RUNNING)
                step.type, step.name = "call", f"{step.type} {step.name}"
            case "done" | "refused" | "failed" | "undone":
                self._read_outcome_entry(entry)
            case "ended":
                self._read_child_outcome(entry)
            case "pivot":
                self._begin(entry, State.RUNNING)
                self._end(entry.id, State.DONE, entry.began)
            case "timer":
                self._read_timer(entry)
            case "lock":
                self._begin(entry, State.WAITING).name = ", ".join(json.loads(entry.name))
            case "wait":
                timer, awaited = entry.timer, (entry.type, entry.name)
                self._begin(entry, State.WAITING).until = self._timeouts.get(timer, 0)
                self._waits[awaited][entry.id], self._wait_by_timer[timer] = timer, (awaited, entry.id)
                self._end_wait(awaited, entry.id)
            case "event" | "message":
                self._deliver(entry)
            case "fired" | "granted":
                self._end(entry.id, State.DONE, entry.at, entry.data or None)
                self._fired.setdefault(entry.id, (self._position, entry.at))
                if entry.id in self._wait_by_timer:
                    self._end_wait(*self._wait_by_timer[entry.id])
            case "child":
                self.children[entry.name] = None
                self._child_by_step[entry.id] = entry.name
                if entry.type and entry.id in self._call_steps:
                    self.steps[CallKey(entry.id, "action")].child = entry.name
            case "cancel" | "rollback":
                self.is_aborting = True
                self._waits.clear()
            case "complete":
                self.completed.add(CallKey(entry.id, entry.type))
            case "rewound":
                self._rewound_at = entry.at

    def read_outcome(self, stored: workflows.Step, now: int) -> None:
        """Read a step that was stored without a journal, as by DTM. A sleep is stored when it begins."""
        outcome, is_done = stored.outcome, stored.outcome.status is CallStatus.SUCCEED
        key = CallKey(stored.key.branch_id or "00", stored.key.op)  # DTM's Go client omits the first id
        deadline = int(outcome.data) if re.fullmatch(r"[0-9]{1,14}", outcome.data) else 0
        if outcome.kind == "timer":
            self._timeouts[key.branch_id] = deadline
            return
        state = State.DONE if is_done else State.REFUSED
        step = self.steps[key] = Step(key, outcome.kind, outcome.name, state, undo=outcome.undo)
        step.began = step.last_began = outcome.began_unix_ms
        step.ended, step.attempts = outcome.ended_unix_ms, outcome.attempts
        step.worker, step.claim = outcome.process, outcome.start
        if not is_done:
            step.reason = outcome.data
        elif outcome.kind == "sleep":
            step.name, step.until, step.ended = "", deadline, deadline
            if deadline > now:
                step.state, step.ended = State.WAITING, 0
                self._keep_open(step)
        elif outcome.kind == "event":  # the data is [VALUE], or [] after a timeout
            step.result = outcome.data[1:-1] or None
            step.state = State.DONE if step.result else State.TIMED_OUT
        elif key.op != "compensate":
            step.result = outcome.data or None

    def read_failures(self, failures: list[Failure]) -> None:
        """Read one step's failures. Failures survive a rewind, but then no longer affect the step's state."""
        failure = failures[-1]
        step, is_current = self.steps.get(failure.key), failure.ended_unix_ms >= self._rewound_at
        if step is None and not is_current:
            return
        if step is None:
            is_cancelled = not self._closed.isdisjoint(
                [failure.id, *(failure.id[: branch.end()] for branch in _enclosing_branches(failure.id))]
            )
            state = State.CANCELLED if is_cancelled else State.RETRYING
            step = self.steps[failure.key] = Step(failure.key, failure.type, failure.name, state)
        step.failures, first_began = failures, failures[0].began_unix_ms
        step.began = min(step.began or first_began, first_began)
        if is_current and step.state in (State.RUNNING, State.RETRYING):
            step.state, step.worker = State.RETRYING, failure.worker

    def close(self, scope: str) -> None:
        """Cancel the steps that the function no longer awaits. A running step may still get an outcome.

        A scope is a single step, or a set of concurrent branches identified by the first branch's prefix,
        such as `03.`. The other branches have the following numbers, and the journal does not record their
        count.
        """
        self._closed.add(scope)
        self._end(scope, State.CANCELLED, 0)
        for first in _enclosing_branches(scope):
            in_branches = self._steps_by_branch[scope[: first.start()]] if first.end() == len(scope) else []
            while in_branches and in_branches[-1][0] >= int(first[1]):
                self._end(in_branches.pop()[1], State.CANCELLED, 0)

    def _keep_open(self, step: Step) -> None:
        step_id = step.key.branch_id
        self._open[step_id] = step
        for branch in _enclosing_branches(step_id):
            insort(self._steps_by_branch[step_id[: branch.start()]], (int(branch[1]), step_id))

    def unreceived(self) -> list[Entry]:
        found = sorted((each for queue in self._inbox.values() for each in queue), key=lambda each: each[1])
        return [
            entry for *_, entry in found if entry.kind == "message" or entry.name not in self._received_events
        ]

    def _begin(self, entry: Entry, state: State, op: str = "action") -> Step:
        """Return the step that an entry belongs to, creating it if necessary."""
        key = CallKey(entry.id, op)
        if key not in self.steps:
            step = Step(key, entry.type, entry.name, state, entry.began)
            self.steps[key] = step
            self._keep_open(step)
        step = self.steps[key]
        step.worker, step.claim = self._claim.worker, self._claim.start or 1
        step.undo = entry.undo
        if op == "action" and (entry.kind == "call" or entry.origin in ORIGINS_OF_CALLS):
            self._call_steps.add(entry.id)
        return step

    def _end(self, step_id: str, state: State, at: int, result: str | None = None) -> None:
        if step := self._open.pop(step_id, None):
            step.state, step.ended, step.result = state, at and max(at, step.began), result
            self._waits.get((step.type, step.name), {}).pop(step_id, None)

    def _read_outcome_entry(self, entry: Entry) -> None:
        kind, data = entry.kind, entry.data
        step = self._begin(entry, State.RUNNING, "compensate" if kind == "undone" else "action")
        self._open.pop(entry.id, None)
        step.state = State.DONE if kind == "undone" else State(kind)
        step.last_began, step.attempts = entry.began, entry.attempts or 1
        step.ended = max(step.last_began, entry.ended)
        step.is_done_by_hand = step.key in self.completed and not entry.attempts
        step.clash = Clash.POSSIBLE if step.is_done_by_hand and entry.unsure else None
        if kind == "done":
            step.result = data
        elif kind != "undone":
            step.reason, step.error = data, entry.error if kind == "failed" else ""
        if entry.origin == "workflow":
            step.child = self._child_by_step.get(entry.id, "")

    def _read_child_outcome(self, entry: Entry) -> None:
        state = {"succeeded": State.DONE, "stopped": State.FAILED}.get(entry.type, State.REFUSED)
        data = entry.data
        if state is not State.DONE and entry.id in self._open:
            self._open[entry.id].reason = data
        self._end(entry.id, state, entry.at, data if state is State.DONE else None)

    def _read_timer(self, entry: Entry) -> None:
        """Read a timer. If it no longer runs, its deadline is estimated from the worker's clock."""
        estimate = entry.deadline or entry.began + entry.after_ms
        deadline = self._deadlines.get(entry.id, estimate)
        if entry.type == "timer":
            self._timeouts[entry.id] = deadline
        else:
            step = self._begin(entry, State.WAITING)
            step.name, step.until = "", deadline

    def _deliver(self, entry: Entry) -> None:
        """Queue an event or a message. The copies that `continue_as_new` makes may be duplicates or out of
        order."""
        is_event, awaited = entry.kind == "event", (entry.kind, entry.name)
        identity = awaited if is_event else ("message", entry.id)
        if identity not in self._delivered:
            self._delivered.add(identity)
            heappush(self._inbox[awaited], (0 if is_event else int(entry.id), self._position, entry))
            for step_id in [*islice(self._waits[awaited], None if is_event else 1)]:
                self._end_wait(awaited, step_id)

    def _end_wait(self, awaited: tuple[str, str], step_id: str) -> None:
        """End an open wait with its event or message, or with its timer: whichever is first in the
        journal."""
        if (timer := self._waits[awaited].get(step_id)) is None:
            return
        queue, fired = self._inbox[awaited], self._fired.get(timer)
        if queue and (fired is None or queue[0][1] < fired[0]):
            *_, entry = queue[0] if awaited[0] == "event" else heappop(queue)
            if entry.kind == "event":
                self._received_events.add(entry.name)
            self._end(step_id, State.DONE, entry.at or 1, entry.data or "null")
        elif fired is not None:
            self._end(step_id, State.TIMED_OUT, fired[1])


def _enclosing_branches(step_id: str) -> Iterator[re.Match[str]]:
    """Find the numbers of the concurrent branches that a step is in: 03 and 02 for the step 03.02.01."""
    return islice(re.finditer(r"([0-9]{1,9})\.", step_id), DEPTH_MAX)


def open_steps(steps: Iterable[Step]) -> list[Step]:
    """Return the steps that a workflow is waiting for, with failing steps first."""
    return sorted((step for step in steps if step.state.is_open), key=lambda step: not step.failures)


def with_steps(
    workflow: Transaction, steps: Sequence[Step], timeline: Sequence[Attempt], *, is_hidden: bool
) -> tuple[Transaction, list[Attempt]]:
    """Return a workflow with its steps represented as calls, and its timeline with their attempts.

    Steps that have neither finished nor failed are omitted.
    """
    calls, attempts = dict(workflow.calls), [*timeline]
    urls: dict[str, dict[str, str]] = {}
    for step in steps:
        step_attempts = [*_attempts(step, is_hidden=is_hidden)]
        if step_attempts:
            ops = urls.setdefault(step.key.branch_id, {"compensate": step.undo} if step.undo else {})
            ops[step.key.op] = step.name or ("sleep" if step.type == "sleep" else "")
            calls[step.key] = _call(step, step_attempts[-1].result)
            attempts += step_attempts
    with_effects = {step.key.branch_id for step in steps if step.type in _TYPES_WITH_EFFECTS}
    branches = [*workflow.branches]
    branches += (Branch(each, urls[each], is_check=each not in with_effects) for each in sorted(urls))
    attempts.sort(key=lambda attempt: attempt.started_unix_ms)
    numbered = [replace(attempt, number=number) for number, attempt in enumerate(attempts, 1)]
    return replace(workflow, calls=calls, branches=branches), numbered


def _call(step: Step, last_result: Result) -> Call:
    attempts = max(step.attempt_count, 1)
    if step.state.is_open or step.state is State.CANCELLED:
        return Call(attempts=attempts, failures=step.failure_count, last_result=last_result)
    status = CallStatus.FAILED if step.state in (State.REFUSED, State.FAILED) else CallStatus.SUCCEED
    return Call(status, attempts, last_result=last_result, ended_unix_ms=step.ended)


def _attempts(step: Step, *, is_hidden: bool) -> Iterator[Attempt]:
    def attempt(worker: str, began: int, ended: int, result: Result, detail: str) -> Attempt:
        return Attempt(0, *step.key, worker, step.claim, began, max(ended - began, 0), result, detail=detail)

    for failure in step.failures:
        detail = f"{failure.error.rpartition(':')[2]}: {MASK if is_hidden else failure.message}"
        failed = attempt(
            failure.worker, failure.began_unix_ms, failure.ended_unix_ms, _error_result(failure.error), detail
        )
        yield replace(failed, retry_unix_ms=failure.retry_unix_ms)
    began, reason = step.last_began or step.began, MASK if is_hidden else step.reason
    if step.state in (State.DONE, State.TIMED_OUT):
        detail = step.type if step.state is State.DONE else f"the {step.type} did not arrive in time"
        detail = step.clash.describe(step.key) if step.clash else detail
        yield attempt(step.worker, began, step.ended, Result.DONE, detail)
    elif step.state is State.REFUSED:
        yield attempt(step.worker, began, step.ended, Result.REFUSED, reason)
    elif step.state is State.FAILED and step.failure_count < step.attempts:  # a worker died in an attempt
        if not step.failures or step.failures[-1].began_unix_ms != began:
            yield attempt(step.worker, began, step.ended, _error_result(step.error), reason)


def _error_result(error: str) -> Result:
    return Result.TIMEOUT if error == "builtins:TimeoutError" else Result.BAD_ANSWER
