"""Receives a snapshot from another member.

    no attempt -> receiving -> complete -> checked, durable -> offered to the core: see installer.py
                     |  ^
                     v  |  the same snapshot again, soon enough
                   interrupted: the received part is kept

A complete snapshot is kept even if its sender disconnects. Verifying a large snapshot can outlast the
sender's timeout, so discarding it would make every attempt fail.

Only one snapshot is received at a time; other senders are told to retry later. The next piece is read only
after the sink has written the previous piece, so only one is in memory. Sink calls run in order in a
dedicated thread, and a piece counts as received once its call returns.

Nothing is trusted: pieces have numbers and checksums, their count and size are compared at the end, and the
sink checks their content. A snapshot that fails a check is discarded entirely, and the sender starts over.

A crash leaves the partial snapshot behind. The state machine removes it at the next restore.
"""

import asyncio
import logging
from collections.abc import Callable, Sequence
from typing import Any

from quorumlog.cancellation import shield
from raft.core.types import NodeId
from raft.runtime.config import NodeConfig
from raft.runtime.snapshots import queries
from raft.runtime.snapshots.installer import Installer
from raft.runtime.state_machine import SnapshotMachine, SnapshotSink
from raft.runtime.stats import NodeStats
from raft.runtime.worker import Worker
from raft.transport.codec import CodecError
from raft.transport.interface import Pipe, PipeBroken
from raft.transport.snapshot_codec import (
    Outcome,
    SnapshotAccept,
    SnapshotEnd,
    SnapshotHeader,
    SnapshotPiece,
    SnapshotResult,
    decode,
    encode,
)

logger = logging.getLogger(__name__)


class _Refused(Exception):
    """Ends an attempt with an outcome that must be reported to the sender."""

    def __init__(self, outcome: Outcome, text: str) -> None:
        super().__init__(text)
        self.outcome = outcome
        self.text = text


class _PartialSnapshot:
    """The received part of a snapshot."""

    __slots__ = ("data_bytes", "expiry", "header", "is_complete", "meta", "number", "position", "sink")

    def __init__(self, header: SnapshotHeader, sink: SnapshotSink) -> None:
        self.header = header
        self.meta = header.meta
        self.sink = sink
        self.number = 0
        """Number of the last piece that the sink has."""
        self.position = b""
        self.data_bytes = 0
        self.is_complete = False
        """Whether all pieces have arrived, and the sink is verifying them."""
        self.expiry: asyncio.TimerHandle | None = None


class SnapshotReceiver:
    """Receives snapshots, and passes them to the installer. Owned by the driver; all methods run on the event
    loop's thread. `worker` runs the sinks' calls. `others` returns the other members."""

    def __init__(
        self,
        machine: SnapshotMachine,
        *,
        worker: Worker,
        installer: Installer,
        config: NodeConfig,
        stats: NodeStats,
        others: Callable[[], Sequence[NodeId]],
    ) -> None:
        self._machine = machine
        self._worker = worker
        self._installer = installer
        self._config = config
        self._stats = stats
        self._others = others
        self._serving = False
        self._part: _PartialSnapshot | None = None
        self._stopped = False

    @property
    def is_receiving(self) -> bool:
        return self._serving or self._is_checking

    @property
    def _is_checking(self) -> bool:
        return self._part is not None and self._part.is_complete

    async def serve(self, node_id: NodeId, pipe: Pipe) -> None:
        """Receive what `node_id` sends, or answer its queries. Raises PipeBroken."""
        async with asyncio.timeout(self._config.snapshot_stall_s):
            first = await pipe.receive()
        if first == queries.OPENING and (answer := getattr(self._machine, "answer_query", None)):
            if node_id not in self._others():
                raise PipeBroken("only members get replies")
            return await queries.serve(pipe, answer, self._config.snapshot_stall_s)
        try:
            header = _decode(first)
        except CodecError as error:
            # The sender's error, not a local failure. Report it to the sender.
            raise PipeBroken(str(error)) from None
        if not isinstance(header, SnapshotHeader):
            raise PipeBroken("the pipe does not begin with a snapshot header")
        if self.is_receiving or self._installer.is_busy or self._stopped:
            result = SnapshotResult(Outcome.BUSY, "another snapshot is being received")
        else:
            self._serving = True
            try:
                result = await self._receive(node_id, header, pipe)
            finally:
                self._serving = False
        async with asyncio.timeout(self._config.snapshot_stall_s):
            await pipe.send(encode(result))

    def stop(self) -> None:
        """Stop receiving, and discard any partial snapshot."""
        self._stopped = True
        self._discard()

    async def _receive(self, node_id: NodeId, header: SnapshotHeader, pipe: Pipe) -> SnapshotResult:
        meta = header.meta
        if not self._installer.is_wanted(meta):
            return SnapshotResult(Outcome.NOT_NEEDED, "this member does not need the snapshot")
        if (diverged := self._installer.compare(node_id, header.history)) is not None:
            return SnapshotResult(Outcome.FAILED, str(diverged))
        try:
            part = await self._begin(header)
            logger.info(
                "member %x is sending a snapshot at %d, %s",
                node_id,
                meta.index,
                f"from piece {part.number + 1} onward" if part.number else "from the beginning",
            )
            await self._receive_pieces(part, pipe)
            return await shield(self._finish(node_id, part))
        except _Refused as refused:
            self._discard()
            logger.warning("rejected snapshot from %x at %d: %s", node_id, meta.index, refused.text)
            return SnapshotResult(refused.outcome, refused.text)
        except TimeoutError:
            self._keep_for_resume()
            raise PipeBroken("timed out waiting for the next piece of the snapshot") from None
        except BaseException:
            self._keep_for_resume()
            raise

    async def _begin(self, header: SnapshotHeader) -> _PartialSnapshot:
        """Resume after the received part of this same snapshot, or start over."""
        # The sink may still be busy with the last piece of an interrupted attempt.
        await self._call(lambda: None)
        part = self._part
        if part is not None:
            if part.expiry is not None:
                part.expiry.cancel()
                part.expiry = None
            if part.header == header:
                return part
            self._discard()

        def on_begun(sink: SnapshotSink) -> None:
            # Set in the callback, not after the await, for the same reason as in _write.
            self._part = _PartialSnapshot(header, sink)
            if self._stopped or not self._serving:
                self._keep_for_resume()

        await self._call(self._machine.begin_restore, on_begun)
        if self._part is None:
            raise _Refused(Outcome.FAILED, "this member is stopping")
        return self._part

    async def _receive_pieces(self, part: _PartialSnapshot, pipe: Pipe) -> None:
        stall_s = self._config.snapshot_stall_s
        async with asyncio.timeout(stall_s):
            await pipe.send(encode(SnapshotAccept(part.number, part.position)))
        while True:
            try:
                async with asyncio.timeout(stall_s):
                    frame = await _receive(pipe)
            except CodecError as error:
                raise _Refused(Outcome.DAMAGED, str(error)) from None
            if isinstance(frame, SnapshotEnd):
                if (frame.pieces, frame.data_bytes) != (part.number, part.data_bytes):
                    raise _Refused(Outcome.DAMAGED, "pieces are missing")
                break
            if not isinstance(frame, SnapshotPiece) or frame.number != part.number + 1:
                raise _Refused(Outcome.DAMAGED, f"unexpected frame after piece {part.number}")
            await self._write(part, frame)

    async def _write(self, part: _PartialSnapshot, piece: SnapshotPiece) -> None:
        def written(_: Any) -> None:
            # Update in the callback: the await may be cancelled even though the sink has the piece.
            part.number, part.position = piece.number, piece.position
            part.data_bytes += len(piece.data)

        if not piece.data:
            # A heartbeat from a sender that is skipping over data it need not send.
            written(None)
            return
        await self._call(lambda: part.sink.write(piece.data), written)

    def _finish(self, node_id: NodeId, part: _PartialSnapshot) -> asyncio.Future[SnapshotResult]:
        """Verify the complete snapshot and offer it to the installer, even if the sender disconnects. The
        future is cancelled if the node stops first."""
        result: asyncio.Future[SnapshotResult] = asyncio.get_running_loop().create_future()

        def finished(_: Any, error: BaseException | None) -> None:
            if self._part is not part:
                result.cancel()
            elif error is not None:
                refused = _refusal(error)
                self._discard()
                logger.warning("rejected snapshot from %x at %d: %s", node_id, part.meta.index, refused.text)
                result.set_result(SnapshotResult(refused.outcome, refused.text))
            else:
                self._stats.snapshots_received += 1
                # From here on it belongs to the installer.
                self._part = None
                self._installer.offer(part.meta, part.header.history, part.sink).add_done_callback(offer_done)

        def offer_done(outcome: asyncio.Future[Outcome]) -> None:
            if outcome.cancelled():
                result.cancel()
            else:
                result.set_result(SnapshotResult(outcome.result(), ""))

        def check() -> None:
            part.sink.finish()
            index = getattr(part.sink, "index", None)
            if index is not None and index != part.meta.index:
                # The state would be ahead of or behind the log, and the node could not restart from it.
                raise ValueError(f"it is at index {index}, but its header says {part.meta.index}")

        part.is_complete = True
        self._worker.submit(check, finished)
        return result

    async def _call(self, job: Callable[[], Any], done: Callable[[Any], None] = lambda _: None) -> None:
        """Run `job` in the sinks' thread, and then `done` with its result, even if the caller is gone by
        then. Raises _Refused if `job` raises."""
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()

        def on_done(result: Any, error: BaseException | None) -> None:
            if error is None:
                done(result)
            if future.done():
                return
            if error is None:
                future.set_result(None)
            else:
                future.set_exception(_refusal(error))

        self._worker.submit(job, on_done)
        await future

    def _keep_for_resume(self) -> None:
        part = self._part
        if part is None or part.is_complete:
            return
        if self._stopped:
            self._discard()
        elif part.expiry is None:
            loop = asyncio.get_running_loop()
            part.expiry = loop.call_later(self._config.snapshot_keep_s, self._expire, part)

    def _expire(self, part: _PartialSnapshot) -> None:
        if self._part is part and not self._serving:
            logger.info(
                "discarding the partial snapshot at %d: its transfer was not resumed", part.meta.index
            )
            self._discard()

    def _discard(self) -> None:
        part, self._part = self._part, None
        if part is not None:
            if part.expiry is not None:
                part.expiry.cancel()
            if (give_up := getattr(part.sink, "give_up", None)) is not None:
                give_up()
            self._worker.submit(part.sink.discard, _ignore)


def _refusal(error: BaseException) -> _Refused:
    if isinstance(error, ValueError):
        return _Refused(Outcome.DAMAGED, f"its content is invalid: {error}")
    # For example a full disk. The current state is unaffected.
    return _Refused(Outcome.FAILED, f"{type(error).__name__}: {error}")


async def _receive(pipe: Pipe) -> object:
    return _decode(await pipe.receive())


def _decode(data: bytes | None) -> object:
    if data is None:
        raise PipeBroken("the sender closed the pipe before the snapshot was complete")
    return decode(data)


def _ignore(result: Any, error: BaseException | None) -> None:
    if error is not None:
        logger.warning("the received part of a snapshot could not be removed: %s", type(error).__name__)
