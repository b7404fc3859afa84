"""Sends a snapshot to each member that needs entries which the log no longer has.

    wanted -> attempt -> ended: the core is notified, and probes the member
              |    ^
              v    |  after a backoff, or when a member that was away comes back
              interrupted: the snapshot is held for a while, and the next attempt resumes after the last
                           piece that the receiver has

Each transfer runs in its own task, and takes its snapshot when it starts. The log after the snapshot is
pinned (`pin`) until the member has caught up with later writes or stops making progress. Compaction limits
the size of the pinned log. A member that still needs another snapshot is *outpaced*: the write rate exceeds
its link's bandwidth.

If the state machine supports checkpoints, a checkpoint is tried first. If it is rejected or unreadable, the
member gets ordinary snapshots until one succeeds.

A transfer works in short bursts on the event loop (`Pacer`). The state machine holds the state; only
one piece is in memory at a time.

If this node crashes, the receiver keeps the partial snapshot for a while and then discards it, because the
next snapshot has another id.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Final, NamedTuple
from zlib import crc32

from raft.core.errors import Compacted, Unavailable
from raft.core.term_history import TermHistory
from raft.core.types import LogIndex, LogReader, Membership, NodeId, SnapshotMeta
from raft.runtime.config import NodeConfig
from raft.runtime.factories import RandomBits
from raft.runtime.state_machine import SnapshotMachine, SnapshotSource, has_checkpoints
from raft.runtime.stats import NodeStats
from raft.transport.codec import CodecError
from raft.transport.interface import Pipe, PipeBroken, Transport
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

RETRY_S_MAX = 30.0
"""Maximum backoff, which doubles with each consecutive failure. An interrupted attempt that made progress
resets the backoff, because the log is pinned meanwhile and each attempt gets further."""

HEARTBEATS_PER_STALL = 4
"""While a source has nothing to send, empty pieces serve as heartbeats: this many per `snapshot_stall_s`."""

_FINAL = frozenset({Outcome.INSTALLED, Outcome.NOT_NEEDED})
_REFUSED = frozenset({Outcome.DAMAGED, Outcome.FAILED})

BURST_WORK_S: Final = 0.004
BURST_CHUNKS_MAX: Final = 8
"""Limits the time for writing to the network, which is not measured as work."""
AHEAD_S_MAX: Final = 0.02
"""How far a burst may get ahead of the rate limit."""


class Pacer:
    """Keeps one transfer below a rate limit, and its work below half of the event loop's time.

    A timer takes two loop iterations, which are long on a busy member. After each burst of chunks the sender
    therefore yields for one iteration, and sleeps only if that pause was too short.
    """

    def __init__(self, bytes_per_s_max: int) -> None:
        self._bytes_per_s_max = bytes_per_s_max
        self._clock = asyncio.get_running_loop().time
        self._begin_burst()

    def _begin_burst(self) -> None:
        self._began_s = self._clock()
        self._worked_s = self._due_s = 0.0
        self._chunks = 0

    async def after_chunk(self, size_bytes: int, worked_s: float) -> None:
        """Count a chunk that took `worked_s` to produce, and sleep if it ends a burst."""
        self._chunks += 1
        self._worked_s += worked_s
        self._due_s += size_bytes / self._bytes_per_s_max
        if self._chunks >= BURST_CHUNKS_MAX or self._worked_s >= BURST_WORK_S or self._due_s >= AHEAD_S_MAX:
            await asyncio.sleep(0)
            if (left_s := self._began_s + max(2 * self._worked_s, self._due_s) - self._clock()) > 0:
                await asyncio.sleep(left_s)
            self._begin_burst()


class Pin(NamedTuple):
    """The part of the log that members need after their snapshots."""

    after_index: LogIndex
    sent_bytes: int
    """How much of the snapshot has been sent."""


class _OutgoingSnapshot:
    """A snapshot that is being sent, or is kept for the next attempt."""

    __slots__ = ("expiry", "has_progressed", "header", "kept_until_s", "meta", "sent", "source")

    def __init__(self, source: SnapshotSource, header: SnapshotHeader, kept_until_s: float) -> None:
        self.source = source
        self.header = header
        self.meta = header.meta
        self.kept_until_s = kept_until_s
        """Extended with each piece sent, so only a stalled transfer expires."""
        self.sent: list[tuple[int, int]] = [(0, 0)]
        """For each piece, the cumulative byte count and a checksum of its position."""
        self.has_progressed = False
        """Whether a piece was sent in this attempt."""
        self.expiry: asyncio.TimerHandle | None = None

    @property
    def pin(self) -> Pin:
        return Pin(self.meta.index, self.sent[-1][0])


class SnapshotSender:
    """Sends snapshots, and retries with backoff. Owned by the driver; all methods run on the event loop's
    thread.

    `log` is the core's view, which reflects a snapshot that is replacing the log; the on-disk log may still
    have an entry of another term at that index. `is_lost` returns whether the local state is unusable.
    `ended(member, index)` is called after each attempt, with the index that the member reports having. After
    a failure it is called with 0, once the backoff has elapsed.
    """

    def __init__(
        self,
        machine: SnapshotMachine,
        *,
        log: LogReader,
        membership_at: Callable[[LogIndex], Membership],
        terms_through: Callable[[LogIndex], TermHistory],
        config: NodeConfig,
        transport: Transport,
        random_bits: RandomBits,
        stats: NodeStats,
        is_lost: Callable[[], bool],
        match_index_of: Callable[[NodeId], LogIndex],
        ended: Callable[[NodeId, LogIndex], None],
    ) -> None:
        self._machine = machine
        self._log = log
        self._membership_at = membership_at
        self._terms_through = terms_through
        self._config = config
        self._transport = transport
        self._random_bits = random_bits
        self._stats = stats
        self._is_lost = is_lost
        self._match_index_of = match_index_of
        self._ended = ended
        self.veto: Callable[[NodeId], Awaitable[str | None]] | None = None
        """Returns why the state must not be sent to a member now, or None."""
        self._tasks: dict[NodeId, asyncio.Task[None]] = {}
        self._held: dict[NodeId, _OutgoingSnapshot] = {}
        self._catching_up: dict[NodeId, tuple[Pin, asyncio.TimerHandle]] = {}
        """The pin and progress-check timer of each member that is catching up after a snapshot."""
        self.outpaced: set[NodeId] = set()
        """Members for which the log after their snapshot was dropped before they had read it."""
        self._absent: dict[NodeId, asyncio.Event] = {}
        """Members that were unreachable at the last attempt. The event is set when they reconnect."""
        self._failures: dict[NodeId, int] = {}
        """Consecutive failures."""
        self._last_failure: dict[NodeId, str] = {}
        self._checkpoint_failed: set[NodeId] = set()

    @property
    def pin(self) -> Pin | None:
        """The log range to retain for outgoing and recently delivered snapshots, or None."""
        pins = [*(held.pin for held in self._held.values()), *(pin for pin, _ in self._catching_up.values())]
        return (
            Pin(min(pin.after_index for pin in pins), max(pin.sent_bytes for pin in pins)) if pins else None
        )

    def want(self, node_id: NodeId, index: LogIndex = 0) -> None:
        """Send a snapshot of at least `index` to `node_id`, unless one is already on its way."""
        if node_id not in self._tasks:
            if node_id in self._catching_up and not index:
                self._record_outpaced(node_id)
            task = asyncio.get_running_loop().create_task(
                self._send(node_id, index), name=f"raft snapshot to {node_id:x}"
            )
            self._tasks[node_id] = task

    def unpin_delivered(self) -> None:
        """Stop keeping the log for the members whose snapshots have arrived."""
        for node_id in list(self._catching_up):
            self._unpin(node_id)
            self.outpaced.discard(node_id)

    async def stop(self) -> None:
        """Cancel all attempts and release all snapshots."""
        tasks = list(self._tasks.values())
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        for node_id in list(self._held):
            self._release(node_id)
        self.unpin_delivered()

    async def _send(self, node_id: NodeId, index: LogIndex) -> None:
        reached_index: LogIndex = 0
        try:
            outcome, text = await self._attempt(node_id, index)
            if outcome in _REFUSED and self._use_checkpoint(node_id):
                logger.info("sending member %x a snapshot instead of a checkpoint: %s", node_id, text)
                self._checkpoint_failed.add(node_id)
                self._release(node_id)
                outcome, text = await self._attempt(node_id, index)
            if outcome in _FINAL:
                self._checkpoint_failed.discard(node_id)
                reached_index = self._held[node_id].meta.index
                self._keep_log(node_id, self._held[node_id].pin, reached_index)
                self._failures.pop(node_id, None)
                self._last_failure.pop(node_id, None)
                self._release(node_id)
            else:
                held = self._held.get(node_id)
                if outcome is None and held is not None and held.has_progressed:
                    self._failures.pop(node_id, None)
                    held.has_progressed = False
                if outcome is not None and outcome is not Outcome.BUSY:
                    self._release(node_id)
                self._release_later(node_id)
                await self._back_off(
                    node_id, self._record_failure(node_id, text), until_connected=held is None
                )
        finally:
            del self._tasks[node_id]
        self._ended(node_id, reached_index)

    def _use_checkpoint(self, node_id: NodeId) -> bool:
        return has_checkpoints(self._machine) and node_id not in self._checkpoint_failed

    async def _back_off(self, node_id: NodeId, backoff_s: float, *, until_connected: bool) -> None:
        """Wait before the next attempt. With `until_connected`, return early if the member reconnects."""
        connected = asyncio.Event()
        if until_connected:
            self._absent[node_id] = connected
        try:
            async with asyncio.timeout(backoff_s):
                await connected.wait()
        except TimeoutError:
            pass
        finally:
            self._absent.pop(node_id, None)

    def member_connected(self, node_id: NodeId) -> None:
        """End the backoff for a member that has reconnected. Otherwise a member that was down for minutes
        could wait half a minute for its snapshot."""
        connected = self._absent.get(node_id)
        if connected is not None:
            connected.set()

    async def _attempt(self, node_id: NodeId, index: LogIndex) -> tuple[Outcome | None, str]:
        """Return the attempt's outcome and reason. The outcome is None if the transfer may be resumable."""
        if self.veto is not None and (reason := await self.veto(node_id)):
            return None, reason
        try:
            # Open the pipe before the snapshot, so that none is held for a member that is down.
            async with self._transport.open_pipe(node_id) as pipe:
                held = self._hold(node_id, index)
                if held is None:
                    return None, "this member has no suitable state to send"
                return await self._transfer(pipe, held)
        except TimeoutError:
            return None, f"no progress for {self._config.snapshot_stall_s:g} s"
        except (PipeBroken, CodecError) as error:
            return None, str(error)
        except Exception as error:
            # A state machine error. If the machine is broken, that will surface elsewhere. Omit the message,
            # which may quote data. As after a rejection, the snapshot is released rather than resumed.
            return Outcome.FAILED, f"the state could not be read: {type(error).__name__}"

    def _hold(self, node_id: NodeId, index: LogIndex) -> _OutgoingSnapshot | None:
        now_s = asyncio.get_running_loop().time()
        held = self._held.get(node_id)
        if held is not None:
            if held.expiry is not None:
                held.expiry.cancel()
                held.expiry = None
            if held.meta.index >= max(index, self._log.first_index - 1) and now_s < held.kept_until_s:
                return held
            # Expired, or the log after it is gone and the member would immediately need another snapshot.
            self._release(node_id)
        applied_index = self._machine.applied_index
        if self._is_lost() or applied_index < max(index, 1):
            return None
        try:
            term = self._log.term(applied_index)
        except Compacted, Unavailable:
            return None  # this node is installing a snapshot itself
        machine: Any = self._machine
        source = machine.open_checkpoint() if self._use_checkpoint(node_id) else machine.open_snapshot()
        meta = SnapshotMeta(source.index, term, self._membership_at(source.index))
        header = SnapshotHeader(self._random_bits(64) or 1, meta, self._terms_through(source.index).starts)
        held = _OutgoingSnapshot(source, header, now_s + self._config.snapshot_keep_s)
        self._held[node_id] = held
        return held

    async def _transfer(self, pipe: Pipe, held: _OutgoingSnapshot) -> tuple[Outcome | None, str]:
        stall_s = self._config.snapshot_stall_s
        async with asyncio.timeout(stall_s):
            await pipe.send(encode(held.header))
            reply = await _receive(pipe)
        if isinstance(reply, SnapshotResult):
            return reply.outcome, reply.text
        if not isinstance(reply, SnapshotAccept):
            raise CodecError("expected an accept or a result frame")
        number = reply.number
        if number >= len(held.sent) or held.sent[number][1] != crc32(reply.position):
            return Outcome.DAMAGED, "the receiver claims pieces that were not sent"
        if number:
            self._stats.snapshots_resumed += 1
        answer = asyncio.ensure_future(_receive(pipe))
        try:
            if not await self._send_pieces(pipe, held, number, reply.position, answer):
                # The receiver has answered early: it needs no more pieces.
                return _parse_result(await answer)
            async with asyncio.timeout(stall_s):
                await pipe.send(encode(SnapshotEnd(len(held.sent) - 1, held.sent[-1][0])))
            # Before it replies, the member must sync the snapshot and finish what it was applying.
            async with asyncio.timeout(max(self._config.snapshot_keep_s, stall_s)):
                outcome, text = _parse_result(await answer)
        finally:
            answer.cancel()
            await asyncio.gather(answer, return_exceptions=True)
        if outcome is Outcome.INSTALLED:
            self._stats.snapshots_sent += 1
        return outcome, text

    async def _send_pieces(
        self,
        pipe: Pipe,
        held: _OutgoingSnapshot,
        number: int,
        position: bytes,
        answer: asyncio.Future[object],
    ) -> bool:
        """Send the pieces after `number`. Return False if an answer came before the end."""
        clock = asyncio.get_running_loop().time
        has_data = held.sent[number][0] > 0  # false if only heartbeats were sent so far
        chunks = held.source.chunks(position if has_data else None)
        pacer = Pacer(self._config.snapshot_bytes_per_s_max)
        last_sent_s = clock()
        del held.sent[number + 1 :]
        while not answer.done():
            begin_s = clock()
            chunk = next(chunks, None)
            if chunk is None:
                return True
            # Send heartbeats while the source has no data (skipping a large delete, say), or the receiver
            # would detect a stall.
            if (
                not chunk.data
                and clock() - last_sent_s <= self._config.snapshot_stall_s / HEARTBEATS_PER_STALL
            ):
                await pacer.after_chunk(0, clock() - begin_s)
                continue
            number += 1
            position = chunk.position if chunk.data else position
            held.sent.append((held.sent[-1][0] + len(chunk.data), crc32(position)))
            frame = encode(SnapshotPiece(number, position, chunk.data))
            worked_s = clock() - begin_s
            async with asyncio.timeout(self._config.snapshot_stall_s):
                await pipe.send(frame)
            last_sent_s = clock()
            if chunk.data:
                held.kept_until_s = last_sent_s + self._config.snapshot_keep_s
                held.has_progressed = True
            await pacer.after_chunk(len(chunk.data), worked_s)
        return False

    def _release_later(self, node_id: NodeId) -> None:
        held = self._held.get(node_id)
        if held is not None:
            if held.expiry is not None:
                # Left over from an earlier attempt, if this attempt never reached the member.
                held.expiry.cancel()
            loop = asyncio.get_running_loop()
            held.expiry = loop.call_at(held.kept_until_s, self._expire, node_id, held)

    def _expire(self, node_id: NodeId, held: _OutgoingSnapshot) -> None:
        if self._held.get(node_id) is held:
            self._release(node_id)
            self.outpaced.discard(node_id)

    def _release(self, node_id: NodeId) -> None:
        held = self._held.pop(node_id, None)
        if held is not None:
            if held.expiry is not None:
                held.expiry.cancel()
            try:
                held.source.close()
            except Exception as error:
                # The attempt must still end normally, or the core would wait for it forever.
                logger.warning("an outgoing snapshot could not be released: %s", type(error).__name__)

    def _keep_log(self, node_id: NodeId, pin: Pin, reached_index: LogIndex) -> None:
        """Keep the log for a member that has it up to `reached_index`, and check its progress later."""
        self._unpin(node_id)
        check = partial(self._check_progress, node_id, pin, reached_index, self._log.last_index)
        self._catching_up[node_id] = (
            pin,
            asyncio.get_running_loop().call_later(self._config.snapshot_keep_s, check),
        )

    def _check_progress(
        self, node_id: NodeId, pin: Pin, previous_index: LogIndex, goal_index: LogIndex
    ) -> None:
        """Keep the pin while the member advances from `previous_index` but has not reached `goal_index`, the
        end of the log at the last check."""
        reached_index = self._match_index_of(node_id)
        if previous_index < reached_index < goal_index:
            self._keep_log(node_id, pin, reached_index)
            return
        self._unpin(node_id)
        if node_id not in self._held:
            self.outpaced.discard(node_id)

    def _record_outpaced(self, node_id: NodeId) -> None:
        if self._match_index_of(node_id) >= self._log.first_index - 1:
            return
        self._unpin(node_id)
        self.outpaced.add(node_id)
        logger.warning(
            "member %x needs another snapshot: the log after the last one has outgrown its limit", node_id
        )

    def _unpin(self, node_id: NodeId) -> None:
        entry = self._catching_up.pop(node_id, None)
        if entry is not None:
            entry[1].cancel()

    def _record_failure(self, node_id: NodeId, text: str) -> float:
        """Count a failure, log it if it differs from the last one, and return the backoff."""
        self._stats.snapshots_failed += 1
        if self._last_failure.get(node_id) != text:
            self._last_failure[node_id] = text
            logger.warning("cannot send a snapshot to member %x: %s; retrying", node_id, text)
        count = self._failures[node_id] = self._failures.get(node_id, 0) + 1
        return min(self._config.snapshot_retry_s * 2.0 ** min(count - 1, 10), RETRY_S_MAX)


async def _receive(pipe: Pipe) -> object:
    data = await pipe.receive()
    if data is None:
        raise PipeBroken("the receiver closed the pipe without replying")
    return decode(data)


def _parse_result(reply: object) -> tuple[Outcome, str]:
    if not isinstance(reply, SnapshotResult):
        raise CodecError("expected a result frame")
    return reply.outcome, reply.text
