"""Checks that acknowledged writes survive, and that every value read has a writer.

This check needs neither the revision order nor a search. It verifies that each acknowledged write is still
present or was overwritten, and looks up the writer of each value that was read. It can therefore name a
problem that a replay only reports as a wrong response. The final state may come from any source: a read of
all keys, one member's copy, or a backup.

Values are unique in a history, so a value identifies its writer. If several calls write the same value to
the same key, any of them may be the writer.

A write with an unknown outcome may or may not be present. A definitely rejected write must be absent, as must
the writes in a transaction branch that was not taken.
"""

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import islice
from typing import Final, Literal, NamedTuple

from kvstore.checking.describe import data_text
from kvstore.checking.history import (
    Delete,
    History,
    Kv,
    Operation,
    Put,
    Result,
    Txn,
    TxnResult,
    is_in_range,
    is_mutation,
    request_ops,
    result_kvs,
)
from kvstore.checking.revision_checker import Violation

VIOLATIONS_MAX: Final = 100
"""The maximum number of violations reported. A store that lost its disk would yield one per write."""

WriteStatus = Literal["taken", "possible", "refused", "not-taken"]


class State(NamedTuple):
    """The final contents of the store, according to one member or file."""

    name: str
    revision: int
    kvs: Mapping[bytes, Kv]
    is_file: bool = False
    """Whether `name` is a file name rather than a member name."""


@dataclass(slots=True)
class _Writers:
    """The calls that write a value to a key."""

    by_status: dict[WriteStatus, Operation] = field(default_factory=dict)
    count: int = 0
    """The number of calls that wrote or may have written the value."""


class _LastWrite(NamedTuple):
    """The newest acknowledged write of a key."""

    revision: int
    operation: Operation
    value: bytes | None
    lease: int = 0


def check_acknowledged(history: History, states: Sequence[State] = ()) -> list[Violation]:
    """Return the violations, of the kinds lost-write, phantom, refused-but-applied, wrong-branch and
    doubled-write."""
    return list(islice(_Check(history).run(states), VIOLATIONS_MAX))


class _Check:
    """An index of a history's writes, against which reads and final states are checked."""

    def __init__(self, history: History) -> None:
        self._history = history
        self._writers: dict[tuple[bytes, bytes], _Writers] = defaultdict(_Writers)
        self._last: dict[bytes, _LastWrite] = {}
        self._range_deletes: list[tuple[Operation, Delete, int]] = []
        self._unknown_deletes: list[Delete] = []
        self._highest: Operation | None = None
        self._first_reads: dict[tuple[bytes, bytes], tuple[int, Operation | None]] = {}
        """The revision at which each value was first read, and the call that read it (None for a state)."""
        for operation in history.operations:
            self._record(operation)
        self._range_deletes.sort(key=lambda entry: -entry[2])

    def run(self, states: Sequence[State]) -> Iterator[Violation]:
        for operation in self._history.operations:
            if operation.outcome == "ok":
                for kv in result_kvs(operation.result):
                    yield from self._check_writer(kv, operation, f"{operation.node} returned")
        for state in states:
            yield from self._check_lost_writes(state)
            for kv in state.kvs.values():
                yield from self._check_writer(kv, None, f"{state.name} holds")

    def _record(self, operation: Operation) -> None:
        request, result = operation.request, operation.result
        if operation.outcome == "ok" and result is not None:
            if self._highest is None or operation.revision > self._highest.revision:
                self._highest = operation
            if not isinstance(request, Txn):
                self._record_part(operation, request, result)
                return
            assert isinstance(result, TxnResult)
            taken, other = request.success, request.failure
            if not result.succeeded:
                taken, other = other, taken
            for op, part in zip(taken, result.results, strict=True):
                self._record_part(operation, op, part)
            self._record_values(operation, other, "not-taken")
            return
        parts = request_ops(request)
        if operation.outcome == "fail":
            self._record_values(operation, parts, "refused")
            return
        self._record_values(operation, parts, "possible")
        self._unknown_deletes += [op for op in parts if isinstance(op, Delete)]

    def _record_values(self, operation: Operation, parts: Sequence[object], status: WriteStatus) -> None:
        for op in parts:
            if isinstance(op, Put):
                writers = self._writers[op.key, op.value]
                writers.by_status.setdefault(status, operation)
                writers.count += status in ("taken", "possible")

    def _record_part(self, operation: Operation, op: object, result: Result) -> None:
        """Record what an acknowledged put or delete did."""
        if isinstance(op, Put):
            self._record_values(operation, (op,), "taken")
            self._record_last(op.key, _LastWrite(operation.revision, operation, op.value, op.lease))
        elif isinstance(op, Delete) and is_mutation(op, result):
            if op.range_end:
                self._range_deletes.append((operation, op, operation.revision))
            else:
                self._record_last(op.key, _LastWrite(operation.revision, operation, None))

    def _record_last(self, key: bytes, last: _LastWrite) -> None:
        previous = self._last.get(key)
        if previous is None or last.revision >= previous.revision:
            self._last[key] = last

    def _check_lost_writes(self, state: State) -> Iterator[Violation]:
        if self._highest is not None and state.revision < self._highest.revision:
            highest = self._highest.revision
            text = f"{state.name} is at revision {state.revision}, behind acknowledged revision {highest}"
            yield Violation("lost-write", text, (self._highest,))
        for key in sorted(self._last.keys() | state.kvs.keys()):
            last, kv = self._last_write(key), state.kvs.get(key)
            if last is None:
                continue
            if kv is None:
                may_be_gone = last.value is None or last.lease
                if not may_be_gone and not any(covers(op, key) for op in self._unknown_deletes):
                    text = f"the acknowledged write of revision {last.revision} is gone: "
                    yield Violation(
                        "lost-write", f"{text}{state.name} has no {data_text(key)}", (last.operation,)
                    )
            elif kv.mod_revision < last.revision:
                text = (
                    f"the acknowledged write of revision {last.revision} is gone: {state.name} has "
                    f"{data_text(key)} as of revision {kv.mod_revision}"
                )
                yield Violation("lost-write", text, (last.operation,))
            elif kv.mod_revision == last.revision and kv.value != last.value:
                text = f"{state.name} has the wrong value for {data_text(key)} at revision {last.revision}"
                yield Violation("lost-write", text, (last.operation,))

    def _last_write(self, key: bytes) -> _LastWrite | None:
        last = self._last.get(key)
        for operation, op, revision in self._range_deletes:
            if last is not None and revision <= last.revision:
                break
            if covers(op, key):
                return _LastWrite(revision, operation, None)
        return last

    def _check_writer(self, kv: Kv, reader: Operation | None, source: str) -> Iterator[Violation]:
        key_value = (kv.key, kv.value)
        initial = self._history.initial.get(kv.key)
        readers = (reader,) if reader is not None else ()
        writers = self._writers.get(key_value)
        if writers is None or not writers.count:
            if initial is not None and initial.value == kv.value:
                return
            yield self._phantom_violation(kv, writers, readers, source)
            return
        if writers.count > 1 or (initial is not None and initial.value == kv.value):
            return  # not unique: the value does not identify its writer
        writer = writers.by_status.get("taken")
        if writer is not None and kv.mod_revision != writer.revision:
            text = (
                f"{source} {data_text(kv.key)} at revision {kv.mod_revision} with the value that was already "
                f"written at revision {writer.revision}"
            )
            yield Violation("doubled-write", text, (writer, *readers))
            return
        first, earlier = self._first_reads.setdefault(key_value, (kv.mod_revision, reader))
        if first != kv.mod_revision:
            text = (
                f"{source} the same write to {data_text(kv.key)} at revisions {kv.mod_revision} and {first}"
            )
            culprits = (writers.by_status.get("possible"), earlier, reader)
            yield Violation("doubled-write", text, tuple(entry for entry in culprits if entry is not None))

    def _phantom_violation(
        self, kv: Kv, writers: _Writers | None, readers: tuple[Operation, ...], source: str
    ) -> Violation:
        by_status = writers.by_status if writers is not None else {}
        if "refused" in by_status:
            text = f"{source} a value of {data_text(kv.key)} whose write was definitely refused"
            return Violation("refused-but-applied", text, (by_status["refused"], *readers))
        if "not-taken" in by_status:
            text = f"{source} a value of {data_text(kv.key)} from the branch that was not taken"
            return Violation("wrong-branch", text, (by_status["not-taken"], *readers))
        text = f"{source} a value of {data_text(kv.key)} at revision {kv.mod_revision} that nobody wrote"
        return Violation("phantom", text, readers)


def covers(op: Delete, key: bytes) -> bool:
    return is_in_range(key, op.key, op.range_end) if op.range_end else key == op.key
