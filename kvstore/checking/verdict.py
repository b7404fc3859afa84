"""Runs all checks on a history. The result of each is correct, wrong or not decided.

"Not decided" is a distinct result. A check that reached its limit or had no evidence proved nothing, and
counting it as a pass would hide the fault that made the history hard to check.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Literal, NamedTuple

from kvstore.checking.acknowledged import State, check_acknowledged
from kvstore.checking.equality import NodeHash, check_hashes, check_states
from kvstore.checking.history import (
    FINAL_READ_ID_MAX,
    History,
    Kv,
    LeaseRequest,
    Operation,
    Put,
    Range,
    RangeResult,
    attached_leases,
    may_be_stale,
    written_values,
)
from kvstore.checking.leases import check_leases, key_ends, lease_ends
from kvstore.checking.linearizability import STEPS_MAX, check_linearizable
from kvstore.checking.logs import NodeLog, Resolution, replay_records, resolve
from kvstore.checking.revision_checker import Undecided, Violation, check_processes, check_revisions
from kvstore.checking.watches import check_watches

Status = Literal["correct", "wrong", "not decided"]
Progress = Callable[[str], None]


class Check(NamedTuple):
    name: str
    status: Status
    text: str
    """A description of what was checked, or of why the check was inconclusive."""
    violations: tuple[Violation, ...] = ()


@dataclass(slots=True)
class Evidence:
    """Evidence other than the history, all collected after the last call completed."""

    states: Sequence[State] = ()
    hashes: Sequence[NodeHash] = ()
    logs: Sequence[NodeLog] = ()
    has_all_voters: bool = False
    """Whether `logs` includes the log of every voter."""
    has_quorum: bool = False
    """Whether `logs` includes complete logs of a majority of the voters (see logs.is_quorum)."""


@dataclass(slots=True)
class Report:
    """The results of all checks on one history."""

    history: History
    checks: list[Check] = field(default_factory=list)
    resolution: Resolution | None = None

    @property
    def status(self) -> Status:
        statuses = {check.status for check in self.checks}
        if "wrong" in statuses:
            return "wrong"
        return "not decided" if "not decided" in statuses else "correct"

    @property
    def violations(self) -> list[Violation]:
        """All violations, deduplicated across checks."""
        unique: dict[object, Violation] = {}
        for check in self.checks:
            for violation in check.violations:
                ids = tuple(operation.id for operation in violation.operations)
                unique.setdefault((violation.kind, ids or violation.text), violation)
        return list(unique.values())

    @property
    def hint(self) -> str:
        """A possible cause of the first violation other than a bug in the store; "" if there is none."""
        if not self.violations or self.violations[0].kind not in ("gap", "phantom"):
            return ""
        return (
            "Was the store empty when the history began, were there no other writers, and was every call "
            "recorded? If the store was not empty, the history must set first_revision and initial."
        )


def check_history(
    history: History,
    evidence: Evidence | None = None,
    *,
    with_wgl: bool = False,
    steps_max: int = STEPS_MAX,
    progress: Progress | None = None,
) -> Report:
    """Check a history against all evidence. Raises ValueError if the history is malformed."""
    evidence = evidence or Evidence()
    announce = progress or (lambda _: None)
    check_processes(history.operations)
    report = Report(history)
    if not history.count("ok"):
        text = "no call was acknowledged, so there is nothing to check"
        report.checks.append(Check("calls", "not decided", text))
    operations: Sequence[Operation] = [
        op for op in history.operations if _can_be_replayed(op, history.first_revision)
    ]
    records: Mapping[int, Mapping[bytes, bytes | None]] | None = None
    if evidence.logs:
        announce("looking up writes in the logs")
        report.resolution = resolve(
            [op for op in operations if not attached_leases(op.request)],  # log readers omit leased writes
            evidence.logs,
            has_all_voters=evidence.has_all_voters,
            has_quorum=evidence.has_quorum,
            is_from_empty=history.first_revision == 1 and not history.initial,
        )
        operations = report.resolution.apply(operations)
        records = _validate_records(
            replay_records(report.resolution, history.first_revision, history.initial), operations
        )
        report.checks.append(_logs_check(history, report.resolution, evidence))
    resolved = replace(history, operations=list(operations))
    announce("replaying revisions")
    with_states = [
        *operations,
        *lease_ends(operations, history.initial.values()),
        *_final_reads(operations, evidence.states, history.initial.values()),
    ]
    report.checks.append(_revisions_check(resolved, with_states, records))
    announce("checking acknowledged writes")
    violations = check_acknowledged(resolved, evidence.states)
    summary = "all returned values and the final state" if evidence.states else "all returned values"
    report.checks.append(_make_check("acknowledged", summary, violations))
    report.checks += _watch_and_lease_checks(history)
    if with_wgl:
        report.checks.append(_linearizability_check(resolved, steps_max, announce))
    if len(evidence.states) > 1:
        summary = f"the contents of {len(evidence.states)} members"
        report.checks.append(_make_check("equal states", summary, check_states(evidence.states)))
    if len(evidence.hashes) > 1:
        report.checks.append(_hashes_check(evidence.hashes))
    return report


def _can_be_replayed(operation: Operation, first_revision: int) -> bool:
    """Return whether replaying all writes determines a call's response. A stale read may return data from
    before the history began."""
    if isinstance(operation.request, LeaseRequest):
        return False
    is_known = operation.outcome == "ok"
    return not is_known or operation.revision >= first_revision or not may_be_stale(operation.request)


def _watch_and_lease_checks(history: History) -> Iterator[Check]:
    operations, replies = history.operations, history.replies
    if replies:
        written = written_values(op.request for op in operations)
        written |= {kv.value for kv in history.initial.values()}
        summary = f"{len({reply.id for reply in replies})} watches, {len(replies)} replies"
        yield _make_check("watches", summary, check_watches(replies, operations, written))
    count = sum(isinstance(op.request, LeaseRequest) for op in operations)
    if count or any(attached_leases(op.request) for op in operations):
        yield _make_check(
            "leases", f"{count} grants, renewals and revocations", check_leases(operations, replies)
        )


def _make_check(name: str, text: str, violations: Sequence[Violation]) -> Check:
    return Check(name, "wrong" if violations else "correct", text, tuple(violations))


def _logs_check(history: History, resolution: Resolution, evidence: Evidence) -> Check:
    text = (
        f"{len(evidence.logs)} logs, committed up to entry {resolution.commit_index}; unknown writes: "
        f"{resolution.count('once')} found, {resolution.count('absent')} absent, "
        f"{resolution.count('unresolved')} unresolved"
    )
    if not evidence.has_all_voters:
        text += "; a conclusive result needs every voter's log"
    elif not resolution.is_complete:
        text += "; the logs do not go back to the first entry"
    if resolution.missing:
        text += f"; {resolution.missing} acknowledged writes are missing from every log"
        writes = sum(op.outcome == "ok" and op.is_applied_write for op in history.operations)
        # Missing writes may be in compacted or later entries. If every write is missing, the logs belong to
        # another store.
        if not resolution.violations and (not evidence.has_all_voters or resolution.missing == writes):
            return Check("logs", "not decided", text)
    return _make_check("logs", text, resolution.violations)


def _revisions_check(
    history: History,
    operations: Sequence[Operation],
    records: Mapping[int, Mapping[bytes, bytes | None]] | None,
) -> Check:
    last = max((op.revision for op in operations if op.outcome == "ok"), default=history.first_revision)
    text = f"revisions {history.first_revision} to {last}, every response verified"
    try:
        violations = check_revisions(
            operations, first_revision=history.first_revision, initial=history.initial, records=records
        )
    except Undecided as error:
        return Check("revisions", "not decided", f"{error}; try passing the members' logs with --log")
    return _make_check("revisions", text, violations)


def _linearizability_check(history: History, steps_max: int, announce: Progress) -> Check:
    def on_key(number: int, count: int) -> None:
        announce(f"searching for an order: key {number + 1} of {count}")

    try:
        violations = check_linearizable(
            [*history.operations, *key_ends(history.operations, history.initial.values())],
            initial=history.initial,
            steps_max=steps_max,
            progress=on_key,
        )
    except Undecided as error:
        return Check("search", "not decided", str(error))
    except ValueError as error:
        return Check("search", "not decided", f"a call cannot be split into single keys: {error}")
    return _make_check("search", "a linearization of each key, using only times and values", violations)


def _hashes_check(hashes: Sequence[NodeHash]) -> Check:
    try:
        violations = check_hashes(hashes)
    except Undecided as error:
        return Check("equal hashes", "not decided", str(error))
    return _make_check("equal hashes", f"{len(hashes)} members at revision {hashes[0].revision}", violations)


def _final_reads(
    operations: Sequence[Operation], states: Sequence[State], initial: Iterable[Kv]
) -> Iterator[Operation]:
    """Yield the final states as reads of all keys, which the replay must also reproduce. If the history has
    no leases, the leases of these keys are ignored."""
    has_leases = any(kv.lease for kv in initial) or any(attached_leases(op.request) for op in operations)
    times = [op.call_ns for op in operations]
    times += [op.return_ns for op in operations if op.return_ns is not None]
    end_ns = max(times, default=0) + 1
    for number, state in enumerate(states):
        kvs = tuple(state.kvs[key] for key in sorted(state.kvs))
        kvs = kvs if has_leases else tuple(kv._replace(lease=0) for kv in kvs)
        yield Operation(
            FINAL_READ_ID_MAX - number,
            FINAL_READ_ID_MAX - number,
            f"{'in' if state.is_file else 'at'} {state.name}",
            Range(b"\0", b"\0", serializable=True),
            end_ns,
            end_ns,
            "ok",
            state.revision,
            RangeResult(kvs),
        )


def _validate_records(
    records: Mapping[int, Mapping[bytes, bytes | None]] | None, operations: Sequence[Operation]
) -> Mapping[int, Mapping[bytes, bytes | None]] | None:
    """Return the records of the log replay, or None if they contradict an acknowledged put. The revision
    checker would blame the wrong call if it were given incorrect records."""
    if records is None:
        return None
    for operation in operations:
        request = operation.request
        if operation.outcome == "ok" and operation.is_applied_write:
            record = records.get(operation.revision)
            if record is None or (isinstance(request, Put) and record != {request.key: request.value}):
                return None
    return records
