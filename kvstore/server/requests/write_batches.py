"""Batches writes that arrive together into a single log command.

Each member then writes, sends and applies one entry instead of hundreds, and that work is most of the cost
of a put. Writes from one event loop iteration are proposed in the next, with no further delay. Each write
keeps its own revision, and each txn its own conditions. A lone write is proposed unchanged.

Plain puts, plain txns and all other small writes each have their own batch kind. Plain writes in sessions are
batched separately, and other writes in sessions are proposed individually.

The fast path and the general path both call `validate` and `propose`, so their writes share batches. Writes
from different users share batches too, since permissions are checked beforehand.
"""

import asyncio
from collections.abc import Iterator
from math import floor, log
from typing import Final, NamedTuple, cast

from kvstore.auth.checked import Precondition, only_if
from kvstore.batches import check_small_write, encode_batch
from kvstore.commands import PREFIXES, CommandKind
from kvstore.mvcc.sessions import wrap_in_session
from kvstore.replica import Replica, Waiter
from kvstore.results import PlainOutcome, Result, split_result
from raft import AckedResult, PolicyUnmet

REQUEST_BYTES_MAX: Final = 16 * 1024
"""The largest write that joins a batch. Larger writes gain little from batching."""
BATCH_BYTES_MAX: Final = 256 * 1024
"""The size limit of a batch. It keeps entries small compared to what the log sends and writes at once."""
OVERHEAD_BYTES_MAX: Final = 4
"""The framing overhead of each request in a batch."""
MIXED_WRITES_MAX: Final = 64
"""The maximum number of writes in a WRITES command. Each may have a large response."""
TIMEOUT_SPREAD_MAX: Final = 0.05
"""The fraction by which timeouts in a batch may differ, since the whole batch times out together."""

_WRITE_KINDS: Final = frozenset({CommandKind.PUT, CommandKind.DELETE_RANGE, CommandKind.TXN})

type BatchKey = tuple[CommandKind, bool, Precondition | None, int]
"""The properties shared by a batch's writes: batch kind, use of tags, precondition and `timeout_bucket`."""


def timeout_bucket(timeout_s: float) -> int:
    """Return the bucket of a timeout. Timeouts in one bucket differ by at most `TIMEOUT_SPREAD_MAX`."""
    return floor(log(max(timeout_s, 1e-6), 1 + TIMEOUT_SPREAD_MAX))


def build_command(kind: CommandKind, data: bytes, tag: bytes, precondition: Precondition | None) -> bytes:
    command = PREFIXES[kind] + data
    return only_if(precondition, wrap_in_session([tag], command) if tag else command)


class Write(NamedTuple):
    """A validated write and its caller."""

    batch_kind: CommandKind
    """The result of `WriteBatches.validate`."""
    kind: CommandKind
    data: bytes
    """The serialized request."""
    tag: bytes
    """The session tag; empty outside a session."""
    precondition: Precondition | None
    timeout_s: float
    waiter: Waiter
    """Receives the outcome of `propose_acked`. Once it is done, the write is withdrawn if possible."""


class _Batch:
    """The writes of one command, and the Waiter for its result."""

    def __init__(self, writes: list[Write]) -> None:
        self._writes = writes

    def command(self) -> bytes:
        writes, first = self._writes, self._writes[0]
        if first.batch_kind == CommandKind.WRITES:
            requests = [PREFIXES[write.kind] + write.data for write in writes]
        else:
            requests = [write.data for write in writes]
        command = encode_batch(first.batch_kind, requests)
        if first.tag:
            command = wrap_in_session([write.tag for write in writes], command)
        return only_if(first.precondition, command)

    def done(self) -> bool:
        return all(write.waiter.done() for write in self._writes)

    def set_result(self, outcome: AckedResult) -> None:
        # Deferred, since hundreds of responses would delay the messages that the node is about to send.
        asyncio.get_running_loop().call_soon(self._succeed, outcome)

    def _succeed(self, outcome: AckedResult) -> None:
        """Distribute the command's result, `outcome`, to the requests."""
        result, *acks = outcome
        for waiter, write_result in self._split_results(cast(Result, result)):
            waiter.set_result(AckedResult(write_result, *acks))  # type: ignore[arg-type]

    def set_exception(self, error: Exception) -> None:
        if isinstance(error, PolicyUnmet):  # the command was applied, so each request has a result
            for waiter, write_result in self._split_results(cast(Result, error.result)):
                waiter.set_exception(_with_result(error, write_result))
            return
        for write in self._writes:
            if not write.waiter.done():
                write.waiter.set_exception(error)

    def _split_results(self, result: Result) -> Iterator[tuple[Waiter, Result]]:
        """Fail the requests that the store rejected, and yield the others with their own results."""
        for write, write_result in zip(self._writes, split_result(result), strict=False):
            waiter = write.waiter
            if waiter.done():  # its client disconnected
                continue
            if isinstance(write_result, Exception):
                waiter.set_exception(write_result)
            else:
                yield waiter, write_result.response() if type(write_result) is PlainOutcome else write_result


class WriteBatches:
    """Collects writes into batches, and proposes them. All methods run on the event loop's thread."""

    def __init__(
        self, replica: Replica, max_request_bytes: int, max_txn_ops: int, reserved_prefix: bytes
    ) -> None:
        """Start with no open batches. The log accepts commands only slightly over `max_request_bytes`."""
        self._replica = replica
        self._bytes_max = min(BATCH_BYTES_MAX, max_request_bytes)
        self._max_txn_ops = max_txn_ops
        self._reserved_prefix = reserved_prefix
        self._open: dict[BatchKey, tuple[list[Write], int]] = {}
        """The batches that a write can still join, each with its free bytes."""

    def validate(self, kind: CommandKind, data: bytes) -> CommandKind | None:
        """Validate a serialized request, and return the kind of batch that can carry it. Return None unless
        it is a small, valid write that changes only single, unreserved keys."""
        if kind not in _WRITE_KINDS or len(data) > REQUEST_BYTES_MAX:
            return None
        return check_small_write(kind, data, self._max_txn_ops, self._reserved_prefix)

    def propose(self, write: Write) -> None:
        """Propose a write in the next event loop iteration, batched with compatible writes that arrive
        meanwhile. A write that cannot be batched is proposed immediately."""
        batch_kind, _, data, tag, precondition, timeout_s, _ = write
        key = batch_kind, bool(tag), precondition, timeout_bucket(timeout_s)
        is_mixed = batch_kind == CommandKind.WRITES
        needed_bytes = len(data) + len(tag) + is_mixed + OVERHEAD_BYTES_MAX
        writes, free_bytes = self._open.get(key) or ([], 0)
        if needed_bytes > free_bytes or (is_mixed and len(writes) >= MIXED_WRITES_MAX):
            if needed_bytes > self._bytes_max or not self._may_batch(write):
                self._propose([write])
                return
            writes, free_bytes = [], self._bytes_max
            # Each batch has its own callback, and so keeps its place among the writes of the general path.
            asyncio.get_running_loop().call_soon(self._close, key, writes)
        writes.append(write)
        self._open[key] = writes, free_bytes - needed_bytes

    def _close(self, key: BatchKey, writes: list[Write]) -> None:
        if self._open[key][0] is writes:  # a full batch may have been replaced already
            del self._open[key]
        self._propose(writes)

    def _propose(self, writes: list[Write]) -> None:
        _, kind, data, tag, precondition, timeout_s, waiter = writes[0]
        if len(writes) > 1:
            waiter = batch = _Batch(writes)
            command = batch.command()
        else:
            command = build_command(kind, data, tag, precondition)
        try:
            self._replica.propose_for(waiter, command, timeout_s=timeout_s)
        except Exception as error:
            if not waiter.done():
                waiter.set_exception(error)

    def _may_batch(self, write: Write) -> bool:
        if write.tag and write.batch_kind == CommandKind.WRITES:
            return False
        # Without a leader, a write waits and must be dropped if it is cancelled, which is easier unbatched.
        return write.batch_kind in self._replica.command_kinds and bool(self._replica.leader)


def _with_result(error: PolicyUnmet, result: Result) -> PolicyUnmet:
    """Copy a batch's error, substituting the result of one of its requests."""
    copied = PolicyUnmet.__new__(PolicyUnmet, *error.args)
    copied.__dict__.update(error.__dict__, result=result)
    return copied
