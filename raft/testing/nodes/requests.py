"""The clients' calls at a CoreNode: the pending writes and reads, and their outcomes.

A write is in one of three states:

    unsent     no log has it, and none will get it from an earlier attempt. If it is given up now, it
               certainly had no effect.
    sent       proposed in term T, here or at the leader of T. It may be applied.
    (gone)     answered, or given up with an unknown outcome.

A `sent` write becomes `unsent` again in two cases, which both prove that it is in no log: the leader refused
its batch, or an entry of a term above T was applied here and this write was not. Only the leader of exactly T
could append it, and no entry of T can follow one of a later term. So proposing it again cannot apply it
twice. After a snapshot no entry proves anything: writes sent in the snapshot's last term or before are given
up. (The runtime has the same rule, with limits, in raft/runtime/proposals/table.py.)
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Protocol

from raft.core.ready import Proposed
from raft.core.types import LogIndex, Term
from raft.testing.checkers.linearizability import Operation
from raft.testing.nodes.state_machine import Origin, encode_origin


class Caller(Protocol):
    """A client that waits for an answer."""

    def write_returned(self, operation: Operation, result: object) -> None: ...

    def read_returned(self, operation: Operation, value: int) -> None: ...

    def connection_lost(self, operation: Operation) -> None: ...


@dataclass(slots=True)
class PendingWrite:
    operation: Operation
    caller: Caller
    sequence: int
    payload: bytes
    term: Term = 0
    """The term in which it was proposed; 0 if it is unsent."""
    request_id: int = 0
    """The request id of the forwarded batch, if another node leads."""


@dataclass(slots=True)
class PendingRead:
    operation: Operation
    caller: Caller
    position: int
    index: LogIndex | None = None
    """The index that must be applied first; None until the read is confirmed."""


class RequestTable:
    """All calls that wait at one node, in one of its lives."""

    def __init__(self, run_id: int) -> None:
        self.run_id = run_id
        self.unsent: list[PendingWrite] = []
        self.sent: dict[int, PendingWrite] = {}
        self.reads: list[PendingRead] = []
        self._sequence = 0

    def add_write(self, operation: Operation, caller: Caller, command: bytes) -> None:
        self._sequence += 1
        operation.origin = Origin(self.run_id, self._sequence)
        payload = encode_origin(operation.origin) + command
        self.unsent.append(PendingWrite(operation, caller, self._sequence, payload))

    def add_read(self, operation: Operation, caller: Caller, position: int) -> None:
        self.reads.append(PendingRead(operation, caller, position))

    def mark_sent(self, proposed: Proposed) -> None:
        """Record that all unsent writes were proposed as one batch."""
        for write in self.unsent:
            write.term, write.request_id = proposed.term, proposed.request_id
            self.sent[write.sequence] = write
        self.unsent = []

    def batch_refused(self, request_id: int) -> int:
        """Record that the leader refused a batch. Returns how many writes are unsent again."""
        return self._fall_back([w for w in self.sent.values() if w.request_id == request_id])

    def term_applied(self, term: Term) -> int:
        """Record that an entry of `term` was applied here. Returns how many writes it proves lost."""
        return self._fall_back([w for w in self.sent.values() if w.term < term])

    def skipped(self, term: Term) -> list[PendingWrite]:
        """Record that a snapshot which ends in `term` replaced the state. Returns the writes that may be in
        the skipped part: this node will never know, and proposing them again could apply them twice."""
        skipped = [write for write in self.sent.values() if write.term <= term]
        for write in skipped:
            del self.sent[write.sequence]
        return skipped

    def _fall_back(self, writes: Sequence[PendingWrite]) -> int:
        for write in writes:
            del self.sent[write.sequence]
            write.term = write.request_id = 0
            self.unsent.append(write)
        return len(writes)

    def take_applied(self, origin: Origin) -> PendingWrite | None:
        """Record that a command was applied. Returns the write that waits for it, if it is ours."""
        return self.sent.pop(origin.sequence, None) if origin.run_id == self.run_id else None

    def give_up(self, operation: Operation) -> bool:
        """Forget a call at its deadline. Returns whether it certainly had no effect."""
        self.reads = [read for read in self.reads if read.operation is not operation]
        for write in self.unsent:
            if write.operation is operation:
                self.unsent.remove(write)
                return True
        for write in self.sent.values():
            if write.operation is operation:
                del self.sent[write.sequence]
                return False
        return operation.write is None

    def all_calls(self) -> list[tuple[Caller, Operation]]:
        """Return everyone who waits."""
        writes = [(write.caller, write.operation) for write in (*self.unsent, *self.sent.values())]
        return writes + [(read.caller, read.operation) for read in self.reads]

    def confirm_reads(self, position: int, index: LogIndex) -> None:
        for read in self.reads:
            if read.position <= position and read.index is None:
                read.index = index

    def take_readable(self, applied_index: LogIndex) -> list[PendingRead]:
        """Return the reads that may be answered now, and forget them."""
        ripe = [r for r in self.reads if r.index is not None and r.index <= applied_index]
        if ripe:
            self.reads = [r for r in self.reads if r.index is None or r.index > applied_index]
        return ripe
