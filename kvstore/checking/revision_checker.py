"""Checks a history against the order that the store itself claims, in O(n log n).

Each reply's header carries a revision. Revisions number all of the store's writes, so they provide a total
order. This removes the hard part of a linearizability check, which is finding an order. Three properties
remain to be checked:

(a) Every revision was created by exactly one write. Two acknowledged writes with the same revision indicate a
split brain. Each gap must be explained by a write with an unknown outcome.

(b) The order respects real time: a call that returned before another one began does not come after it.

(c) Executing the operations in that order reproduces every reply exactly.

A write with an unknown outcome may fill a gap or have no effect. If the caller supplies the store's past
(`records`: a read at each revision after the run), it shows which write fills a gap. Otherwise the checker
tries each candidate. Either way the choice is only a witness and is checked against (b) and (c) like
everything else, so a store gains nothing by lying about its past. Two identical unknown requests differ only
in their call time, and the earlier fits wherever the later does, so the checker tries only the earliest.

The checker cannot find faults that no client observed. A lost write shows only in a later read, so each run
ends with a linearizable read of all keys.
"""

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from itertools import accumulate, pairwise

from kvstore.checking.describe import data_text, result_text
from kvstore.checking.history import (
    Delete,
    Effects,
    Kv,
    Operation,
    Range,
    Result,
    apply,
    may_be_stale,
    request_ops,
    result_kvs,
    update,
    written_values,
)

CHOICES_MAX = 200_000
"""The checker gives up after trying this many ways to fill the gaps."""
REPLAYED_MAX = 1_000_000
"""The maximum number of revisions replayed during backtracking."""
CANDIDATES_MAX = 2_000_000
"""The maximum number of candidate writes examined for gaps, which takes about ten seconds. A run with
thousands of unknown writes and no record of their outcomes may not be decidable in reasonable time."""


class Undecided(Exception):
    """The check reached its limit. Count this as a failed test: nothing was proved."""


@dataclass(frozen=True, slots=True)
class Violation:
    """One reason why the history is wrong."""

    kind: str
    """duplicate-revision, real-time, stale-read, gap, phantom, lost-write, response, not-linearizable."""
    text: str
    operations: tuple[Operation, ...] = ()

    def __str__(self) -> str:
        lines = [f"{self.kind}: {self.text}", *(f"    {operation}" for operation in self.operations)]
        return "\n".join(lines)


def check_revisions(
    operations: Sequence[Operation],
    *,
    first_revision: int = 1,
    initial: Mapping[bytes, Kv] | None = None,
    records: Mapping[int, Mapping[bytes, bytes | None]] | None = None,
    external: Mapping[int, Effects] | None = None,
) -> list[Violation]:
    """Return the history's violations; the list is empty if the history is correct.

    `first_revision` and `initial` describe the store at the start of the run. `records` holds each revision's
    changes according to the store (None for a deleted key); the checker searches where a record is missing.
    `external` holds the revisions created by writers outside the history, which are taken as given.
    Raises ValueError if a process has two calls outstanding, and Undecided at CHOICES_MAX.
    """
    check_processes(operations)
    known = [operation for operation in operations if operation.outcome == "ok"]
    unknown = [
        operation
        for operation in operations
        if operation.outcome == "info" and not isinstance(operation.request, Range)
    ]
    writers, violations = _index_writers(known)
    violations += _check_real_time(known)
    if violations:
        return violations
    state = dict(initial or {})
    initial_values = {kv.value for kv in state.values()}
    external = external or {}
    initial_values |= {kv.value for effects in external.values() for kv in effects.values() if kv}
    search = _Search(known, unknown, writers, records or {}, external, first_revision, initial_values)
    failure = search.run(state)
    return [failure] if failure else []


def missing_revisions(operations: Sequence[Operation], *, first_revision: int = 1) -> list[int]:
    """Return the revisions that no acknowledged write created, and which are thus due to unknown writes."""
    known = [operation for operation in operations if operation.outcome == "ok"]
    last = max((operation.revision for operation in known), default=first_revision)
    made = {operation.revision for operation in known if operation.is_applied_write}
    return [revision for revision in range(first_revision + 1, last + 1) if revision not in made]


def check_processes(operations: Sequence[Operation]) -> None:
    """Raise ValueError if a process has more than one call outstanding, which is invalid in a history."""
    by_process: dict[int, list[Operation]] = defaultdict(list)
    for operation in operations:
        by_process[operation.process].append(operation)
    for process, calls in by_process.items():
        calls.sort(key=lambda operation: operation.call_ns)
        for previous, current in pairwise(calls):
            if previous.return_ns is None or previous.return_ns > current.call_ns:
                where = f"line {current.line}" if current.line else f"call {current.id}"
                raise ValueError(f"{where}: process {process} called again {_describe_overlap(previous)}")


def _describe_overlap(previous: Operation) -> str:
    if previous.return_ns is not None:
        return f"before its call {previous.id} had returned; only one call may be outstanding"
    has_ended = bool(previous.error) or previous.gave_up_ns is not None
    when = "after `info`" if has_ended else "after a call that never completed"
    return f"{when} (its call {previous.id}); use a new process number"


def _index_writers(known: Sequence[Operation]) -> tuple[dict[int, Operation], list[Violation]]:
    writers: dict[int, Operation] = {}
    violations: list[Violation] = []
    for operation in known:
        if not operation.is_applied_write:
            continue
        other = writers.setdefault(operation.revision, operation)
        if other is not operation:
            text = f"revision {operation.revision} was returned for two different writes"
            violations.append(Violation("duplicate-revision", text, (other, operation)))
    return writers, violations


def _check_real_time(known: Sequence[Operation]) -> list[Violation]:
    """Check real-time order by sweeping over the calls and tracking the highest revision returned so far."""
    returned = sorted(known, key=lambda operation: operation.return_ns or 0)
    newest: Operation | None = None
    violations: list[Violation] = []
    position = 0
    for operation in sorted(known, key=lambda operation: operation.call_ns):
        while position < len(returned) and (returned[position].return_ns or 0) < operation.call_ns:
            candidate = returned[position]
            if newest is None or candidate.revision > newest.revision:
                newest = candidate
            position += 1
        if newest is None or may_be_stale(operation.request):
            continue
        if operation.is_applied_write:
            if operation.revision <= newest.revision:
                text = f"a write got revision {operation.revision} after {newest.revision} had been returned"
                violations.append(Violation("real-time", text, (newest, operation)))
        elif operation.revision < newest.revision:
            text = f"a call saw revision {operation.revision} after {newest.revision} had been returned"
            violations.append(Violation("stale-read", text, (newest, operation)))
    return violations


@dataclass(slots=True)
class _Choice:
    """A gap with the unknown operations that may fill it."""

    revision: int
    state: dict[bytes, Kv]
    """The state before the gap."""
    candidates: list[Operation]
    chosen: Operation | None = None


@dataclass(slots=True)
class _Search:
    """Replays the revisions in order, backtracking over the unknown writes that could fill each gap."""

    known: Sequence[Operation]
    unknown: Sequence[Operation]
    writers: Mapping[int, Operation]
    records: Mapping[int, Mapping[bytes, bytes | None]]
    external: Mapping[int, Effects]
    first_revision: int
    initial_values: set[bytes]
    readers: dict[int, list[Operation]] = field(default_factory=lambda: defaultdict(list))
    choices: list[_Choice] = field(default_factory=list)
    used: set[int] = field(default_factory=set)
    furthest: tuple[int, Violation] | None = None
    tried: int = 0
    values: set[bytes] | None = None
    """Every value that was written, computed on first use."""
    by_value: dict[bytes, list[Operation]] = field(default_factory=lambda: defaultdict(list))
    """The unknown writes, indexed by the values that they would write."""
    without_value: list[Operation] = field(default_factory=list)
    pinned: dict[int, Operation] = field(default_factory=dict)
    """Maps a revision to the unknown write that created it, where a reply reveals the write's value together
    with its mod_revision."""
    examined: int = 0
    replayed: int = 0
    revisions: list[int] = field(default_factory=list)
    returns_ns: list[int] = field(default_factory=list)
    """returns_ns[i]: the earliest return time of any operation answered at revisions[i] or above."""

    def run(self, state: dict[bytes, Kv]) -> Violation | None:
        for operation in self.known:
            if not operation.is_applied_write:
                self.readers[operation.revision].append(operation)
        self._index_return_times()
        for operation in self.unknown:
            written = written_values((operation.request,))
            for value in written:
                self.by_value[value].append(operation)
            if not written or any(isinstance(op, Delete) for op in request_ops(operation.request)):
                self.without_value.append(operation)
        self._pin_writes()
        last = max((operation.revision for operation in self.known), default=self.first_revision)
        low = min((operation.revision for operation in self.known), default=self.first_revision)
        if low < self.first_revision:
            text = f"a call saw revision {low}, but the run began at revision {self.first_revision}"
            return Violation("lost-write", text)
        revision, failure = self.first_revision, self._check_reads_at(self.first_revision, state)
        while True:
            if failure is None:
                revision += 1
                if revision > last:
                    return None
                failure = self._step(revision, state)
                self.replayed += 1
                if self.replayed > last + REPLAYED_MAX:
                    raise Undecided(f"gave up after replaying {REPLAYED_MAX} revisions while backtracking")
            elif failure.kind == "phantom":
                return failure  # no choice for a gap explains a value that no call writes
            else:
                if self.furthest is None or revision >= self.furthest[0]:
                    self.furthest = (revision, failure)
                choice = self._next_choice()
                if choice is None:
                    return self.furthest[1]
                assert choice.chosen is not None
                # This is the last candidate for the gap, so the previous state is no longer needed.
                revision, state = choice.revision, dict(choice.state) if choice.candidates else choice.state
                failure = self._write(choice.chosen, revision, state) or self._check_reads_at(revision, state)

    def _index_return_times(self) -> None:
        first_ns: dict[int, int] = {}
        for operation in self.known:
            ns = operation.return_ns or 0
            first_ns[operation.revision] = min(ns, first_ns.get(operation.revision, ns))
        self.revisions = sorted(first_ns)
        self.returns_ns = [first_ns[revision] for revision in self.revisions]
        for i in range(len(self.returns_ns) - 2, -1, -1):
            self.returns_ns[i] = min(self.returns_ns[i], self.returns_ns[i + 1])

    def _step(self, revision: int, state: dict[bytes, Kv]) -> Violation | None:
        """Bring `state` to `revision` in place."""
        writer = self.writers.get(revision)
        if writer is None and revision in self.external:
            update(state, self.external[revision])
            return self._check_reads_at(revision, state)
        if writer is None:
            candidates = self._candidates(revision, state)
            if not candidates:
                return self._gap_violation(revision)
            # Copying the state for each gap would take too much memory in a large store.
            saved_state = dict(state) if len(candidates) > 1 else {}
            self.choices.append(_Choice(revision, saved_state, candidates))
            choice = self._next_choice()
            assert choice is not None and choice.chosen is not None
            writer = choice.chosen
        return self._write(writer, revision, state) or self._check_reads_at(revision, state)

    def _next_choice(self) -> _Choice | None:
        """Backtrack to the next untried candidate, starting with the most recent gap."""
        while self.choices:
            choice = self.choices[-1]
            if choice.chosen is not None:
                if choice.revision not in self.pinned:
                    self.used.discard(choice.chosen.id)
                choice.chosen = None
            if choice.candidates:
                self.tried += 1
                if self.tried > CHOICES_MAX:
                    raise Undecided(f"gave up after trying {CHOICES_MAX} ways to fill the gaps")
                choice.chosen = choice.candidates.pop(0)
                self.used.add(choice.chosen.id)
                return choice
            self.choices.pop()
        return None

    def _candidates(self, revision: int, state: Mapping[bytes, Kv]) -> list[Operation]:
        position = bisect_left(self.revisions, revision)
        before_ns = self.returns_ns[position]
        earliest: dict[object, Operation] = {}
        pinned = self.pinned.get(revision)
        if self.examined > CANDIDATES_MAX:
            raise Undecided(f"gave up after examining {CANDIDATES_MAX} candidate writes for the gaps")
        for operation in self._matching_writes(revision) if pinned is None else (pinned,):
            self.examined += 1
            if operation.call_ns > before_ns or (operation.id in self.used and pinned is not operation):
                continue
            _, effects = apply(state, operation.request, revision)
            if not effects or not self._matches_record(revision, effects):
                continue
            other = earliest.setdefault(operation.request, operation)
            if operation.call_ns < other.call_ns:
                earliest[operation.request] = operation
        # Try the latest first: most writes that take effect do so soon.
        return sorted(earliest.values(), key=lambda operation: -operation.call_ns)

    def _pin_writes(self) -> None:
        """Infer from replies which unknown write created a revision. A value with a single writer must come
        from that writer, and placing the write at any other revision would contradict the reply."""
        if not self.unknown:
            return
        written = written_values(operation.request for operation in self.known)
        sole_writers = {
            value: writers[0]
            for value, writers in self.by_value.items()
            if value  # a keys-only read shows every value as empty
            and len(writers) == 1
            and value not in written
            and value not in self.initial_values
        }
        first_seen_at: dict[int, int] = {}
        for operation in self.known:
            for kv in result_kvs(operation.result):
                writer = sole_writers.get(kv.value)
                if writer is not None and kv.mod_revision not in self.writers:
                    revision = first_seen_at.setdefault(writer.id, kv.mod_revision)
                    if revision == kv.mod_revision:
                        self.pinned.setdefault(revision, writer)
        self.used.update(writer.id for writer in self.pinned.values())

    def _matching_writes(self, revision: int) -> Sequence[Operation]:
        """Return the unknown writes that may match the record of `revision`. Without this filter, the search
        would be quadratic in their number."""
        record = self.records.get(revision)
        if record is None:
            return self.unknown
        value = next((value for value in record.values() if value is not None), None)
        return self.by_value.get(value, ()) if value is not None else self.without_value

    def _matches_record(self, revision: int, effects: Effects) -> bool:
        if revision not in self.records:
            return True
        return {k: kv.value if kv else None for k, kv in effects.items()} == self.records[revision]

    def _gap_violation(self, revision: int) -> Violation:
        record = self.records.get(revision)
        changed = f", which changed {', '.join(map(data_text, sorted(record)))}," if record else ""
        text = f"revision {revision}{changed} is not explained by any call in this history"
        return Violation("gap", text, self._neighbouring_calls(revision))

    def _neighbouring_calls(self, revision: int) -> tuple[Operation, ...]:
        """Return calls answered at the nearest revisions below and at or above `revision`, preferring writes.
        The missing write took effect between the first call's start and the second call's return."""
        position = bisect_left(self.revisions, revision)
        neighbours = []
        for index in (position - 1, position):
            if 0 <= index < len(self.revisions):
                near = self.revisions[index]
                neighbours.append(self.writers.get(near) or self.readers[near][0])
        return tuple(neighbours)

    def _write(self, operation: Operation, revision: int, state: dict[bytes, Kv]) -> Violation | None:
        result, effects = apply(state, operation.request, revision)
        failure = None
        if operation.outcome == "ok" and operation.result != result:
            failure = self._mismatch(operation, result)
        update(state, effects)
        return failure

    def _check_reads_at(self, revision: int, state: Mapping[bytes, Kv]) -> Violation | None:
        for operation in self.readers.get(revision, ()):
            result, effects = apply(state, operation.request, revision + 1)
            if effects:
                text = f"the call should have created revision {revision + 1}, but reported no change"
                return Violation("response", text, (operation,))
            if result != operation.result:
                return self._mismatch(operation, result)
        return None

    def _mismatch(self, operation: Operation, expected: Result) -> Violation:
        actual_kvs, expected_kvs = result_kvs(operation.result), result_kvs(expected)
        if self.values is None:
            self.values = written_values(op.request for op in (*self.known, *self.unknown))
            self.values |= self.initial_values
        values = {kv.value for kv in expected_kvs}
        text = f"expected: {result_text(expected)}"
        if any(kv.value not in self.values and kv.value not in values for kv in actual_kvs):
            return Violation("phantom", f"returned a value that was never written; {text}", (operation,))
        newest = {kv.key: kv.mod_revision for kv in actual_kvs}
        for kv in expected_kvs:
            writer = self.writers.get(kv.mod_revision)
            if writer is not None and newest.get(kv.key, 0) < kv.mod_revision:
                missing_text = f"the acknowledged write at revision {kv.mod_revision} is missing; {text}"
                return Violation("lost-write", missing_text, (writer, operation))
        return Violation("response", text, (operation,))


def stale_reads(operations: Sequence[Operation], others: Mapping[int, Effects]) -> list[Operation]:
    """Return the stale serializable reads, which are not violations. A read is stale if it would have had a
    different result at a revision that was acknowledged before it began.

    The history must have passed `check_revisions`. `others` holds the changes that no response shows.
    """
    known = sorted((op for op in operations if op.outcome == "ok"), key=lambda op: op.return_ns or 0)
    returns = [op.return_ns or 0 for op in known]
    newest = [0, *accumulate((op.revision for op in known), max)]
    lagging: dict[int, list[Operation]] = defaultdict(list)
    for read in known:
        if may_be_stale(read.request) and read.revision < (
            floor := newest[bisect_left(returns, read.call_ns)]
        ):
            lagging[floor].append(read)
    writes = {op.revision: op.request for op in known if op.is_applied_write}
    state: dict[bytes, Kv] = {}
    stale = []
    for revision in range(1, max(lagging, default=0) + 1):
        update(
            state,
            apply(state, writes[revision], revision)[1] if revision in writes else others.get(revision, {}),
        )
        stale += [
            read for read in lagging[revision] if apply(state, read.request, revision)[0] != read.result
        ]
    return stale
