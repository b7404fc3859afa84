"""Batches writes that arrive together into one command of the log.

Each member then writes, sends and applies one entry instead of hundreds, which is most of what a put costs. A
batch is open for one iteration of the event loop: what arrives during it joins, and nothing waits for more.
Each write keeps its own revision, and each txn its own conditions.

Plain puts, plain txns and all other small writes have a kind of batch each. Plain writes in sessions have
batches of their own, and other writes in sessions are proposed alone.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from itertools import count, repeat
from math import floor, log
from typing import Final, Protocol, TypeAlias

from kvstore.commands import PREFIXES, CommandKind
from kvstore.mvcc.sessions import in_sessions
from kvstore.mvcc.txn import PUTS_AT_ONCE, PlainOutcome, encode_batch, is_plain
from kvstore.pb.rpc_pb2 import PutRequest, TxnRequest
from kvstore.replica import Replica
from kvstore.validation import is_plain_put
from raft import AckedResult, PolicyUnmet

REQUEST_BYTES_MAX: Final = 16 * 1024
"""The largest put or txn that joins a batch. A larger one has little to gain."""
BATCH_BYTES_MAX: Final = 256 * 1024
"""The size limit of a batch. It keeps entries small compared to what the log sends and writes at once."""
OVERHEAD_BYTES_MAX: Final = 4
"""The framing overhead of each request in a batch."""
MIXED_WRITES_MAX: Final = 64
"""The most writes in a WRITES command. Each may have a large response."""
TIMEOUT_SPREAD_MAX: Final = 0.05
"""How much the timeouts of a batch may differ, as a fraction: the whole batch times out at the same
moment."""

_PLAIN_BATCHES: Final = {CommandKind.PUT: CommandKind.PUTS, CommandKind.TXN: CommandKind.TXNS}
_PLAIN_PREFIXES: Final = {batch: PREFIXES[kind] for kind, batch in _PLAIN_BATCHES.items()}

BatchKey: TypeAlias = tuple[CommandKind, bool, int]
"""What the writes of a batch share: its kind, whether they have tags, and their `timeout_bucket`."""


def timeout_bucket(timeout_s: float) -> int:
    """Return the bucket of a timeout. Timeouts in one bucket differ by at most `TIMEOUT_SPREAD_MAX`."""
    return floor(log(max(timeout_s, 1e-6), 1 + TIMEOUT_SPREAD_MAX))


class Waiter(Protocol):
    """Gets the result of a put or txn. The methods are those of asyncio.Future."""

    def done(self) -> bool:
        """Whether nobody waits any more."""
        ...

    def set_result(self, result: AckedResult, /) -> None: ...

    def set_exception(self, exception: Exception, /) -> None: ...


class _Batch:
    def __init__(self, kind: CommandKind, timeout_s: float, free_bytes: int) -> None:
        self.kind = kind
        self.requests: list[bytes] = []
        """In a batch of the kind WRITES, each with its first byte."""
        self.tags: list[bytes] = []
        """One for each request if they belong to sessions, otherwise none."""
        self.waiting: list[Waiter] = []
        self.timeout_s = timeout_s
        self.free_bytes = free_bytes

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
        return in_sessions(self.tags, command) if self.tags else command

    def succeed(self, done: AckedResult) -> None:
        """Give each request its result. `done` is that of the command."""
        result, *rest = done
        for waiter, own in zip(self.waiting, _results(result), strict=False):
            if waiter.done():  # its client may have gone
                continue
            if isinstance(own, Exception):
                waiter.set_exception(own)
            else:
                waiter.set_result(AckedResult(own, *rest))  # type: ignore[arg-type]

    def fail(self, error: Exception) -> None:
        # What is applied has a revision, whatever the ack policy.
        results = _results(error.result) if isinstance(error, PolicyUnmet) else count()
        for waiter, own in zip(self.waiting, results, strict=False):
            if waiter.done():
                continue
            if isinstance(own, Exception):  # this request has written nothing
                waiter.set_exception(own)
            else:
                waiter.set_exception(_with_result(error, own) if isinstance(error, PolicyUnmet) else error)


class WriteBatches:
    """Collects writes into batches, and proposes them. All methods run on the event loop's thread."""

    def __init__(self, replica: Replica, max_request_bytes: int) -> None:
        """`max_request_bytes`: the log takes commands of this size, and little more."""
        self._replica = replica
        self._bytes_max = min(BATCH_BYTES_MAX, max_request_bytes)
        self._open: dict[BatchKey, _Batch] = {}
        self._proposed: dict[asyncio.Future[AckedResult], _Batch] = {}

    def propose(
        self, kind: CommandKind, data: bytes, timeout_s: float, waiter: Waiter, tag: bytes, *, is_plain: bool
    ) -> None:
        """Propose a serialized request, in the batch of this loop iteration if it can join that.

        `waiter` gets what `propose_acked` returns or raises. `tag`: that of its session, if it has one.
        """
        if is_plain and kind in _PLAIN_BATCHES:
            batch_kind = _PLAIN_BATCHES[kind]
        else:
            batch_kind, data = CommandKind.WRITES, PREFIXES[kind] + data
        is_alone = tag and batch_kind == CommandKind.WRITES
        batch = None if is_alone else self._batch_for(batch_kind, len(data), timeout_s, tag)
        if batch is not None:
            batch.add(data, waiter, tag)
        else:
            batch = _Batch(batch_kind, timeout_s, 0)
            batch.add(data, waiter, tag)
            self._propose(batch)

    def join(
        self,
        request: PutRequest | TxnRequest,
        data: bytes,
        timeout_s: float,
        waiter: Waiter,
        tag: bytes = b"",
    ) -> bool:
        """Like `propose`, but return False if the request must be proposed alone."""
        kind = CommandKind.PUTS if isinstance(request, PutRequest) else CommandKind.TXNS
        batch = self._batch_for(kind, len(data), timeout_s, tag) if _can_share(request) else None
        if batch is not None:
            batch.add(data, waiter, tag)
        return batch is not None

    def _batch_for(self, kind: CommandKind, size_bytes: int, timeout_s: float, tag: bytes) -> _Batch | None:
        needed_bytes = size_bytes + len(tag) + OVERHEAD_BYTES_MAX
        if size_bytes > REQUEST_BYTES_MAX or needed_bytes > self._bytes_max:
            return None
        key = kind, bool(tag), timeout_bucket(timeout_s)
        batch = self._open.get(key)
        # Without a leader, a request waits here and must be dropped if cancelled: that is easier unbatched.
        if batch is None and (kind not in self._replica.command_kinds or not self._replica.leader):
            return None
        if batch is None or not batch.has_room(needed_bytes):
            batch = self._open[key] = _Batch(kind, timeout_s, self._bytes_max)
            asyncio.get_running_loop().call_soon(self._close, key, batch)
        batch.free_bytes -= needed_bytes
        return batch

    def forget_cancelled(self) -> None:
        """Handle a cancelled call: withdraw the batches that nobody awaits any more, as far as that is
        possible."""
        for proposed, batch in self._proposed.items():
            if not batch.is_awaited:
                proposed.cancel()

    def _close(self, key: BatchKey, batch: _Batch) -> None:
        if self._open.get(key) is batch:  # otherwise it was full, and others have joined the next one
            del self._open[key]
        self._propose(batch)

    def _propose(self, batch: _Batch) -> None:
        if not batch.is_awaited:
            return
        try:
            proposed = self._replica.propose_acked_nowait(batch.command(), timeout_s=batch.timeout_s)
        except Exception as error:
            batch.fail(error)
            return
        self._proposed[proposed] = batch
        proposed.add_done_callback(self._ended)

    def _ended(self, proposed: asyncio.Future[AckedResult]) -> None:
        batch = self._proposed.pop(proposed)
        try:
            done = proposed.result()
        except asyncio.CancelledError:
            return
        except Exception as error:
            batch.fail(error)
        else:
            batch.succeed(done)


def _can_share(request: PutRequest | TxnRequest) -> bool:
    if isinstance(request, PutRequest):
        return is_plain_put(request)
    return len(request.success) <= PUTS_AT_ONCE and is_plain(request)


def _results(result: object) -> Iterable[object]:
    """Return the result of each request, in order. `result` is that of their command."""
    if isinstance(result, int):
        return count(result)  # the revision of the first put
    if isinstance(result, list):
        return [each.response() if isinstance(each, PlainOutcome) else each for each in result]
    return repeat(result)


def _with_result(error: PolicyUnmet, result: object) -> PolicyUnmet:
    """Return the error of a batch as it concerns one of its requests."""
    own = PolicyUnmet.__new__(PolicyUnmet, *error.args)
    own.__dict__.update(error.__dict__, result=result)
    return own
