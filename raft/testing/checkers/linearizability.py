"""Checks that client responses are linearizable with respect to the committed log.

The log gives the order of all writes, so linearizability (Herlihy and Wing, 1990) needs no search here. A
history is linearizable in log order if and only if

* each acknowledged write is in the log exactly once, and its result follows from the preceding entries;
* a write is never placed at or before the position of an operation that returned before it was invoked;
* each read returns the state at a position that was committed when the read returned, and that is not before
  the position of any operation that returned before the read was invoked.

A read does not report its position. The checker picks the earliest valid position, which constrains later
operations least: if any choice works, the earliest does. Each write puts a unique value, so the value that
was read identifies the position. An operation with an unknown outcome stays open forever: it may take effect
at any later time or never, but not twice. An operation reported as failed must never take effect.

This is stricter than a per-key check, because positions refer to a single log across all keys.
"""

from bisect import bisect_right
from collections.abc import Iterable
from dataclasses import dataclass, field
from enum import Enum

from raft.core.types import Entry, EntryKind, LogIndex
from raft.testing.checkers.invariants import Violation
from raft.testing.nodes.state_machine import ABSENT, Origin, Write, WriteKind, WriteResult, decode_payload
from raft.testing.world.clock import Time


class Outcome(Enum):
    OPEN = "open"
    DONE = "done"
    FAILED = "failed"
    """The operation had no effect, and never will."""
    UNKNOWN = "unknown"


@dataclass(slots=True)
class Operation:
    """One call of one client. `write` is None for a read."""

    number: int
    key: int
    write: Write | None
    invoked_at: Time
    floor: LogIndex
    """The highest position that was known to have taken effect when the call was invoked."""
    outcome: Outcome = Outcome.OPEN
    origin: Origin | None = None
    """The header of the write's entry, set once the write has reached a node."""


@dataclass(slots=True)
class KeyHistory:
    """All values that a key has had: `values[i]` from position `positions[i]` on."""

    positions: list[LogIndex] = field(default_factory=lambda: [0])
    values: list[int] = field(default_factory=lambda: [ABSENT])
    offsets: dict[int, int] = field(default_factory=lambda: {ABSENT: 0})
    """The offset of each value in the two lists. No value is ever written twice."""


class AnswerChecker:
    """Checks every response that a client gets."""

    def __init__(self) -> None:
        self.operations: dict[int, Operation] = {}
        self.positions: dict[int, LogIndex] = {}
        """The log position of each committed write, by write number."""
        self.results: dict[int, WriteResult] = {}
        self.keys: dict[int, KeyHistory] = {}
        self.floor: LogIndex = 0
        """Operations invoked from now on must be ordered after this position."""

    def invoke(self, number: int, key: int, write: Write | None, now: Time) -> Operation:
        operation = Operation(number, key, write, now, self.floor)
        self.operations[number] = operation
        return operation

    def committed(self, entries: Iterable[Entry]) -> None:
        for entry in entries:
            if entry.kind == EntryKind.COMMAND:
                self._committed_write(entry.index, decode_payload(entry.data)[1])

    def index_of(self, write: Operation) -> LogIndex | None:
        """Return the log position of a write, if it is committed."""
        return self.positions.get(write.number)

    def write_returned(self, operation: Operation, result: object) -> None:
        """Check a write that was acknowledged with `result`."""
        number = operation.number
        index = self.positions.get(number)
        if index is None:
            raise self._violation("acknowledged_write_is_committed", operation, "it is not in the log")
        if result != self.results[number]:
            detail = f"it returned {result}, but the log gives {self.results[number]}"
            raise self._violation("answers_follow_the_log", operation, detail)
        operation.outcome = Outcome.DONE
        self.floor = max(self.floor, index)

    def write_failed(self, operation: Operation) -> None:
        """Record a refused write, which must never take effect."""
        operation.outcome = Outcome.FAILED
        if operation.number in self.positions:
            detail = f"it was reported as failed, but is at {self.positions[operation.number]}"
            raise self._violation("failed_write_has_no_effect", operation, detail)

    def write_unknown(self, operation: Operation) -> None:
        """Record a write that got no response, or whose outcome was reported as unknown."""
        operation.outcome = Outcome.UNKNOWN

    def read_failed(self, operation: Operation) -> None:
        operation.outcome = Outcome.FAILED

    def read_returned(self, operation: Operation, value: int) -> None:
        """Check a linearizable read that returned `value`."""
        history = self.keys.setdefault(operation.key, KeyHistory())
        offset = history.offsets.get(value)
        if offset is None:
            detail = f"it returned {value}, which no committed write stored"
            raise self._violation("reads_are_linearizable", operation, detail)
        position = max(history.positions[offset], operation.floor)
        if offset + 1 < len(history.positions) and history.positions[offset + 1] <= position:
            newest = bisect_right(history.positions, operation.floor) - 1
            detail = (
                f"it returned {value}, overwritten at {history.positions[offset + 1]}; position"
                f" {operation.floor} had taken effect before the call, with value {history.values[newest]}"
            )
            raise self._violation("reads_are_linearizable", operation, detail)
        operation.outcome = Outcome.DONE
        self.floor = max(self.floor, position)

    def _committed_write(self, index: LogIndex, write: Write) -> None:
        operation = self.operations.get(write.number)
        if operation is None or operation.write != write:
            raise Violation("no_phantom_writes", f"{write} at {index} was not sent by any client")
        if write.number in self.positions:
            detail = f"it is in the log twice, at {self.positions[write.number]} and {index}"
            raise self._violation("writes_happen_once", operation, detail)
        if operation.outcome is Outcome.FAILED:
            detail = f"it was reported as failed, but is committed at {index}"
            raise self._violation("failed_write_has_no_effect", operation, detail)
        if index <= operation.floor:
            detail = f"it is at {index}, but position {operation.floor} had taken effect before the call"
            raise self._violation("real_time_order", operation, detail)
        self.positions[write.number] = index
        history = self.keys.setdefault(write.key, KeyHistory())
        before = history.values[-1]
        applied = write.kind == WriteKind.PUT or before == write.expected
        self.results[write.number] = WriteResult(applied, before)
        if applied:
            history.offsets[write.number] = len(history.values)
            history.positions.append(index)
            history.values.append(write.number)

    def state(self, index: LogIndex | None = None) -> dict[int, int]:
        """Return the state that every machine must have after applying everything committed, or everything
        through `index`."""
        values = {}
        for key, history in sorted(self.keys.items()):
            offsets = len(history.positions) if index is None else bisect_right(history.positions, index)
            values[key] = history.values[offsets - 1]
        return {key: value for key, value in values.items() if value != ABSENT}

    @staticmethod
    def _violation(rule: str, operation: Operation, detail: str) -> Violation:
        name = f"write {operation.number}" if operation.write is not None else f"read {operation.number}"
        return Violation(rule, f"{name} of key {operation.key}, invoked at {operation.invoked_at}: {detail}")
