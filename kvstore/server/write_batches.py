"""Batches writes that arrive together into one command of the log.

Each member then writes, sends and applies one entry instead of hundreds, which is most of what a put costs. A
batch is open for one iteration of the event loop: what arrives during it joins, and nothing waits for more.
Each write keeps its own revision, and each txn its own conditions.

Plain puts, plain txns and all other small writes have a kind of batch each. Plain writes in sessions have
batches of their own, and other writes in sessions are proposed alone.

The fast path and the general path both call `validate` and `propose`, so their writes share batches. So do
the writes of different users, whose permissions are checked before they get here.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from math import floor, log
from typing import Final, Protocol, TypeAlias, cast

from kvstore.auth.checked import Precondition, only_if
from kvstore.batches import PLAIN_BATCHES, check_small_write, encode_batch
from kvstore.commands import PREFIXES, CommandKind
from kvstore.mvcc.sessions import in_sessions
from kvstore.replica import Replica
from kvstore.results import PlainOutcome, Result, split_result
from raft import AckedResult, PolicyUnmet

REQUEST_BYTES_MAX: Final = 16 * 1024
"""The largest write that joins a batch. A larger one has little to gain."""
BATCH_BYTES_MAX: Final = 256 * 1024
"""The size limit of a batch. It keeps entries small compared to what the log sends and writes at once."""
OVERHEAD_BYTES_MAX: Final = 4
"""The framing overhead of each request in a batch."""
MIXED_WRITES_MAX: Final = 64
"""The most writes in a WRITES command. Each may have a large response."""
TIMEOUT_SPREAD_MAX: Final = 0.05
"""How much the timeouts of a batch may differ, as a fraction: the whole batch times out at the same
moment."""

_WRITE_KINDS: Final = frozenset({CommandKind.PUT, CommandKind.DELETE_RANGE, CommandKind.TXN})
_PLAIN_PREFIXES: Final = {batch: PREFIXES[kind] for kind, batch in PLAIN_BATCHES.items()}

BatchKey: TypeAlias = tuple[CommandKind, bool, Precondition | None, int]
"""What the writes of a batch share: its kind, whether they have tags, their precondition, and their
`timeout_bucket`."""


def timeout_bucket(timeout_s: float) -> int:
    """Return the bucket of a timeout. Timeouts in one bucket differ by at most `TIMEOUT_SPREAD_MAX`."""
    return floor(log(max(timeout_s, 1e-6), 1 + TIMEOUT_SPREAD_MAX))


class Waiter(Protocol):
    """Gets the result of a write. The methods are those of asyncio.Future."""

    def done(self) -> bool:
        """Whether nobody waits any more."""
        ...

    def set_result(self, result: AckedResult, /) -> None: ...

    def set_exception(self, exception: Exception, /) -> None: ...


class _Batch:
    def __init__(
        self, kind: CommandKind, precondition: Precondition | None, timeout_s: float, free_bytes: int
    ) -> None:
        self.kind = kind
        self.precondition = precondition
        self.requests: list[bytes] = []
        """In a batch of the kind WRITES, each with its first byte."""
        self.tags: list[bytes] = []
        """One for each request if they belong to sessions, otherwise none."""
        self.waiting: list[Waiter] = []
        self.timeout_s = timeout_s
        self.free_bytes = free_bytes
        self._proposed: asyncio.Future[AckedResult] | None = None

    @property
    def is_awaited(self) -> bool:
        return not all(waiter.done() for waiter in self.waiting)

    def has_room(self, size_bytes: int) -> bool:
        is_full = self.kind == CommandKind.WRITES and len(self.requests) >= MIXED_WRITES_MAX
        return size_bytes <= self.free_bytes and not is_full

    def add(self, data: bytes, waiter: Waiter, tag: bytes) -> None:
        self.requests.append(data)
        self.waiting.append(waiter)
        if tag:
            self.tags.append(tag)

    def command(self) -> bytes:
        """Return what goes into the log. A single request is proposed unbatched."""
        if len(self.requests) > 1:
            command = encode_batch(self.kind, self.requests)
        else:
            command = _PLAIN_PREFIXES.get(self.kind, b"") + self.requests[0]
        return only_if(self.precondition, in_sessions(self.tags, command) if self.tags else command)

    def propose(self, replica: Replica) -> None:
        if not self.is_awaited:
            return
        try:
            self._proposed = replica.propose_acked_nowait(self.command(), timeout_s=self.timeout_s)
        except Exception as error:
            self.fail(error)
        else:
            self._proposed.add_done_callback(self._ended)

    def withdraw_if_abandoned(self) -> None:
        """Withdraw the proposal, as far as that is possible, if nobody awaits it any more."""
        if self._proposed is not None and not self.is_awaited:
            self._proposed.cancel()

    def _ended(self, proposed: asyncio.Future[AckedResult]) -> None:
        self._proposed = None
        try:
            done = proposed.result()
        except asyncio.CancelledError:
            return
        except Exception as error:
            self.fail(error)
        else:
            self.succeed(done)

    def succeed(self, done: AckedResult) -> None:
        """Give each request its result. `done` is that of the command."""
        result, *acks = done
        for waiter, own in self._applied(cast(Result, result)):
            waiter.set_result(AckedResult(own, *acks))  # type: ignore[arg-type]

    def fail(self, error: Exception) -> None:
        if isinstance(error, PolicyUnmet):  # the command was applied, so each request has a result
            for waiter, own in self._applied(cast(Result, error.result)):
                waiter.set_exception(_with_result(error, own))
            return
        for waiter in self.waiting:
            if not waiter.done():
                waiter.set_exception(error)

    def _applied(self, result: Result) -> Iterator[tuple[Waiter, Result]]:
        """Fail the requests that the store has refused, and yield the others with their own results."""
        for waiter, own in zip(self.waiting, split_result(result), strict=False):
            if waiter.done():  # its client has gone
                continue
            if isinstance(own, Exception):
                waiter.set_exception(own)
            else:
                yield waiter, own.response() if type(own) is PlainOutcome else own


class WriteBatches:
    """Collects writes into batches, and proposes them. All methods run on the event loop's thread."""

    def __init__(
        self, replica: Replica, max_request_bytes: int, max_txn_ops: int, reserved_prefix: bytes
    ) -> None:
        """`max_request_bytes`: the log takes commands of this size, and little more."""
        self._replica = replica
        self._bytes_max = min(BATCH_BYTES_MAX, max_request_bytes)
        self._max_txn_ops = max_txn_ops
        self._reserved_prefix = reserved_prefix
        self._open: dict[BatchKey, _Batch] = {}

    def validate(self, kind: CommandKind, data: bytes) -> CommandKind | None:
        """Validate a serialized request, and return the kind of batch that can carry it. Return None unless
        it is a small, valid write that changes only single keys, and no reserved one."""
        if kind not in _WRITE_KINDS or len(data) > REQUEST_BYTES_MAX:
            return None
        return check_small_write(kind, data, self._max_txn_ops, self._reserved_prefix)

    def propose(
        self,
        batch_kind: CommandKind,
        kind: CommandKind,
        data: bytes,
        tag: bytes,
        precondition: Precondition | None,
        timeout_s: float,
        waiter: Waiter,
    ) -> Callable[[], None]:
        """Propose a serialized request, in the batch of this loop iteration if it can join that. Return the
        function to call after `waiter` was cancelled.

        `batch_kind` comes from `validate`. `tag`: that of its session, if it has one. `precondition`: as for
        `only_if`. `waiter` gets what `propose_acked` returns or raises.
        """
        is_mixed = batch_kind == CommandKind.WRITES
        if is_mixed:
            data = PREFIXES[kind] + data
        key = batch_kind, bool(tag), precondition, timeout_bucket(timeout_s)
        batch = None if tag and is_mixed else self._batch_for(key, len(data) + len(tag), timeout_s)
        if batch is not None:
            batch.add(data, waiter, tag)
        else:
            batch = _Batch(batch_kind, precondition, timeout_s, 0)
            batch.add(data, waiter, tag)
            batch.propose(self._replica)
        return batch.withdraw_if_abandoned

    def _batch_for(self, key: BatchKey, size_bytes: int, timeout_s: float) -> _Batch | None:
        needed_bytes = size_bytes + OVERHEAD_BYTES_MAX
        if needed_bytes > self._bytes_max:
            return None
        kind, _, precondition, _ = key
        batch = self._open.get(key)
        # Without a leader, a request waits here and must be dropped if cancelled: that is easier unbatched.
        if batch is None and (kind not in self._replica.command_kinds or not self._replica.leader):
            return None
        if batch is None or not batch.has_room(needed_bytes):
            batch = self._open[key] = _Batch(kind, precondition, timeout_s, self._bytes_max)
            asyncio.get_running_loop().call_soon(self._close, key, batch)
        batch.free_bytes -= needed_bytes
        return batch

    def _close(self, key: BatchKey, batch: _Batch) -> None:
        if self._open.get(key) is batch:  # otherwise it was full, and others have joined the next one
            del self._open[key]
        batch.propose(self._replica)


def _with_result(error: PolicyUnmet, result: Result) -> PolicyUnmet:
    """Return the error of a batch as it concerns one of its requests."""
    own = PolicyUnmet.__new__(PolicyUnmet, *error.args)
    own.__dict__.update(error.__dict__, result=result)
    return own
