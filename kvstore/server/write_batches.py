"""Batches puts that arrive together into one command of the log, and txns likewise.

Each member then writes, sends and applies one entry instead of hundreds, which is most of what a put costs. A
batch is open for one iteration of the event loop: what arrives during it joins, and nothing waits for more.
Each put or txn keeps its own revision, and each txn its own conditions. Writes in sessions have batches of
their own.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from itertools import count
from typing import Final, Protocol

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
TIMEOUT_SPREAD_MAX: Final = 0.05
"""How much the timeouts of a batch may differ, as a fraction: the whole batch times out at the same
moment."""

_BATCHED: Final = {CommandKind.PUT: CommandKind.PUTS, CommandKind.TXN: CommandKind.TXNS}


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
        self.tags: list[bytes] = []
        """One for each request if they belong to sessions, otherwise none."""
        self.waiting: list[Waiter] = []
        self.timeout_s = timeout_s
        self.free_bytes = free_bytes

    @property
    def is_awaited(self) -> bool:
        return not all(waiter.done() for waiter in self.waiting)

    def add(self, data: bytes, waiter: Waiter, tag: bytes) -> None:
        self.requests.append(data)
        self.waiting.append(waiter)
        if tag:
            self.tags.append(tag)

    def command(self) -> bytes:
        """Return what goes into the log. A single request is proposed unbatched."""
        if len(self.requests) > 1:
            command = encode_batch(_BATCHED[self.kind], self.requests)
        else:
            command = PREFIXES[self.kind] + self.requests[0]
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
    """Collects puts and txns into batches, and proposes them. All methods run on the event loop's thread."""

    def __init__(self, replica: Replica, max_request_bytes: int) -> None:
        """`max_request_bytes`: the log takes commands of this size, and little more."""
        self._replica = replica
        self._bytes_max = min(BATCH_BYTES_MAX, max_request_bytes)
        self._open: dict[tuple[CommandKind, bool], _Batch] = {}
        """By kind, and by whether they have tags."""
        self._proposed: dict[asyncio.Future[AckedResult], _Batch] = {}

    def propose(
        self, kind: CommandKind, data: bytes, timeout_s: float, waiter: Waiter, tag: bytes, *, is_plain: bool
    ) -> None:
        """Propose a serialized request, in the batch of this loop iteration if it can join that.

        `waiter` gets what `propose_acked` returns or raises. `tag`: that of its session, if it has one.
        """
        batch = self._batch_for(kind, len(data), timeout_s, tag) if is_plain else None
        if batch is not None:
            batch.add(data, waiter, tag)
        else:
            batch = _Batch(kind, timeout_s, 0)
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
        kind = CommandKind.PUT if isinstance(request, PutRequest) else CommandKind.TXN
        batch = self._batch_for(kind, len(data), timeout_s, tag) if _can_share(request) else None
        if batch is not None:
            batch.add(data, waiter, tag)
        return batch is not None

    def _batch_for(self, kind: CommandKind, size_bytes: int, timeout_s: float, tag: bytes) -> _Batch | None:
        needed_bytes = size_bytes + len(tag) + OVERHEAD_BYTES_MAX
        if size_bytes > REQUEST_BYTES_MAX or needed_bytes > self._bytes_max:
            return None
        batch = self._open.get((kind, bool(tag)))
        # Without a leader, a request waits here and must be dropped if cancelled: that is easier unbatched.
        if batch is None and (
            _BATCHED.get(kind) not in self._replica.command_kinds or not self._replica.leader
        ):
            return None
        if batch is None or needed_bytes > batch.free_bytes:
            batch = self._open[kind, bool(tag)] = _Batch(kind, timeout_s, self._bytes_max)
            asyncio.get_running_loop().call_soon(self._propose, batch)
        elif abs(timeout_s - batch.timeout_s) > TIMEOUT_SPREAD_MAX * batch.timeout_s:
            return None
        batch.free_bytes -= needed_bytes
        return batch

    def forget_cancelled(self) -> None:
        """Handle a cancelled call: withdraw the batches that nobody awaits any more, as far as that is
        possible."""
        for proposed, batch in self._proposed.items():
            if not batch.is_awaited:
                proposed.cancel()

    def _propose(self, batch: _Batch) -> None:
        key = (batch.kind, bool(batch.tags))
        if self._open.get(key) is batch:  # otherwise it was full, and others have joined the next one
            del self._open[key]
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
    return [result]


def _with_result(error: PolicyUnmet, result: object) -> PolicyUnmet:
    """Return the error of a batch as it concerns one of its requests."""
    own = PolicyUnmet.__new__(PolicyUnmet, *error.args)
    own.__dict__.update(error.__dict__, result=result)
    return own
