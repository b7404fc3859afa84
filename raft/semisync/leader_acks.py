"""Writes that the leader acknowledges alone, before they are committed.

    queued -> appended at (term, index) -> on the leader's own disk: acknowledged -> replicated, or lost

Such a write is NOT replicated when it is acknowledged. It is lost if the leader fails permanently, is
partitioned, or is deposed before a majority has it. Like any write, it is applied only after it commits, so
reads never see data that may still be lost. MySQL's default asynchronous replication gives the same
guarantee, but does not report losses. Here the limits bound the loss, and each lost write is counted.

Truncation from the local log does not mean that a write is lost: another member may still have it and become
the leader. As with proposals, only committed entries prove a loss. Terms never decrease along the log, so
once an entry of a higher term is committed, an overwritten write from an older term can never return.

The counters do not survive a crash, since acknowledgements are not recorded. `write_fate` can still determine
a write's outcome from its term and index, on any member whose log reaches back that far.
"""

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from enum import Enum
from typing import Final, NamedTuple

from raft.common.deadlines import Deadlines
from raft.common.origin import ORIGIN, VERSION_SHIFT
from raft.common.plugins import Plugin
from raft.core.errors import (
    AcksMissing,
    NotLeader,
    OutcomeUnknown,
    Overloaded,
    ProposalDropped,
    ProposalTooLarge,
    RaftError,
    Stopping,
    Transferring,
)
from raft.core.ready import Proposed, Role
from raft.core.types import LogIndex, Term
from raft.core.view import RaftView
from raft.semisync.stats import AckCounters

logger = logging.getLogger(__name__)

NO_CALLER: Final = 0
"""The sequence number of commands that have no waiter."""


class LeaderAck(NamedTuple):
    """The position of a write in the leader's log. It has no result, since it is not applied yet."""

    term: Term
    index: LogIndex  # type: ignore[assignment] # shadows tuple.index, which nobody calls


class WriteFate(Enum):
    """The final outcome of a write that only the leader has acknowledged."""

    COMMITTED = "committed"
    LOST = "lost"
    """It is in no valid log, and never will be."""
    PENDING = "pending"
    UNKNOWN = "unknown"
    """The local log has been compacted past the write."""


class LeaderAckRefused(ProposalDropped):
    """The write was not appended, and will not be applied. The message gives the reason."""


@dataclass(frozen=True, slots=True)
class UnreplicatedLimits:
    """Limits on unreplicated writes, which bound the data that one leader change can lose."""

    entries_max: int
    bytes_max: int
    ms_max: int


class _Write:
    __slots__ = ("begin_s", "future", "index", "is_acked", "payload", "size", "term")

    def __init__(self, future: asyncio.Future[LeaderAck], payload: bytes, begin_s: float) -> None:
        self.future = future
        self.payload = payload
        self.size = len(payload)
        self.begin_s = begin_s
        self.term: Term = 0
        self.index: LogIndex = 0
        self.is_acked = False


class LeaderAcks(Plugin):
    """Tracks leader-acknowledged writes until they are committed or lost. Owned by the driver, and used only
    on the event loop's thread. Every write is in either `_queued` or `_appended`, and the limits apply to
    both combined. `wake` makes the driver call `feed` soon."""

    def __init__(
        self,
        core: RaftView,
        propose: Callable[[Sequence[bytes]], Proposed],
        *,
        limits: UnreplicatedLimits,
        clock: Callable[[], float],
        deadlines: Deadlines[asyncio.Future[LeaderAck]],
        counters: AckCounters,
        wake: Callable[[], None],
    ) -> None:
        self._wake = wake
        self._core = core
        self._propose = propose
        self._limits = limits
        self._clock = clock
        self._deadlines = deadlines
        self._counters = counters
        self.before_feed: Callable[[], bool] = lambda: True
        """Called before writes are proposed. They wait if it returns False."""
        self._queued: list[_Write] = []
        self._appended: deque[_Write] = deque()
        """Appended writes in the order of their entries, until their outcome is known."""
        self._bytes = 0

    @property
    def count(self) -> int:
        """The number of writes whose outcome is not known yet."""
        return len(self._appended) + len(self._queued)

    @property
    def unreplicated_bytes(self) -> int:
        return self._bytes

    @property
    def has_waiting(self) -> bool:
        """Whether any caller is still waiting for the local disk."""
        return any(not write.future.done() for write in (*self._queued, *self._appended))

    def submit(
        self, command: bytes, due_s: float, loop: asyncio.AbstractEventLoop, version: int = 0
    ) -> asyncio.Future[LeaderAck]:
        """Queue a command. Raises LeaderAckRefused."""
        payload = ORIGIN.pack(self._core.run_id, NO_CALLER | version << VERSION_SHIFT) + command
        now_s = self._clock()
        refusal = self._refusal(len(payload), now_s)
        if refusal:
            raise LeaderAckRefused(f"not acknowledged by the leader alone: {refusal}")
        future: asyncio.Future[LeaderAck] = loop.create_future()
        self._queued.append(_Write(future, payload, now_s))
        self._bytes += len(payload)
        self._deadlines.add((due_s, future))
        self._wake()
        return future

    def _refusal(self, size: int, now_s: float) -> str | None:
        limits = self._limits
        if self._core.role is not Role.LEADER:
            return "this member is not the leader"
        if not self._core.heard_quorum:
            return "no contact with a majority for an election timeout"
        if self.count >= limits.entries_max:
            return f"{self.count} writes are not replicated yet (the limit is {limits.entries_max})"
        if self.count and self._bytes + size > limits.bytes_max:
            return f"{self._bytes} bytes are not replicated yet (the limit is {limits.bytes_max})"
        if self._appended and (now_s - self._appended[0].begin_s) * 1000.0 > limits.ms_max:
            return f"a write has not been replicated for {limits.ms_max} ms"
        return None

    def feed(self) -> None:
        """Propose the queued writes to the core, as one batch."""
        if not self._queued or not self.before_feed():
            return
        queued, self._queued = self._queued, []
        writes = [write for write in queued if not write.future.done()]
        self._bytes -= sum(write.size for write in queued if write.future.done())
        if not writes:
            return
        if self._core.role is not Role.LEADER:
            # The core would forward the writes, but only the leader's disk counts.
            self._refuse(
                writes, LeaderAckRefused, "not acknowledged by the leader alone: it has stepped down"
            )
            return
        if not self._core.heard_quorum:
            # The quorum may have been lost while the writes waited for a stalled disk.
            text = "not acknowledged by the leader alone: no contact with a majority for an election timeout"
            self._refuse(writes, LeaderAckRefused, text)
            return
        try:
            proposed = self._propose([write.payload for write in writes])
        except (AcksMissing, Overloaded, ProposalTooLarge) as error:
            self._refuse(writes, type(error), str(error))
        except (NotLeader, Transferring) as error:
            self._refuse(writes, LeaderAckRefused, f"not acknowledged by the leader alone: {error}")
        except Exception:
            # This error stops the node. These writes are in neither list, so `fail_all` would miss them.
            self._refuse(writes, OutcomeUnknown, "the log failed while appending the write")
            raise
        else:
            for index, write in enumerate(writes, proposed.first_index):
                write.term, write.index = proposed.term, index
                write.payload = b""
                self._appended.append(write)

    def end_turn(self) -> None:
        """Acknowledge writes that are on this disk by now, and forget those that are committed or lost."""
        if not self._appended:
            return
        core = self._core
        stable_index = core.stable_index if core.role is Role.LEADER else 0
        for write in self._appended:
            if write.is_acked or write.future.done():
                continue
            if write.term != core.term or core.role is not Role.LEADER:
                write.future.set_exception(
                    OutcomeUnknown("the leader changed before its disk had the write; it may yet be applied")
                )
            elif write.index <= stable_index:
                write.is_acked = True
                self._counters.leader_acked_tx += 1
                write.future.set_result(LeaderAck(write.term, write.index))
            else:
                break
        self._settle()

    def _settle(self) -> None:
        core = self._core
        commit_index = core.commit_index
        if self._appended[0].index > commit_index and self._appended[0].term == core.term:
            return
        kept: deque[_Write] = deque()
        lost: list[_Write] = []
        for write in self._appended:
            fate = write_fate(core, write.term, write.index)
            if fate is WriteFate.PENDING:
                kept.append(write)
                continue
            self._bytes -= write.size
            if not write.is_acked:
                # The caller already got OutcomeUnknown, or is waiting because the local disk is slower.
                self._resolve_unacked(write, fate)
            elif fate is WriteFate.LOST:
                lost.append(write)
            elif fate is WriteFate.UNKNOWN:
                self._counters.leader_ack_unknown += 1
        self._appended = kept
        if lost:
            self._counters.leader_ack_lost += len(lost)
            logger.error(
                "%d writes acknowledged by the leader alone are lost: entries %d to %d of terms %d to %d",
                len(lost),
                lost[0].index,
                lost[-1].index,
                lost[0].term,
                lost[-1].term,
            )

    def _resolve_unacked(self, write: _Write, fate: WriteFate) -> None:
        if write.future.done():
            return
        if fate is WriteFate.COMMITTED:
            self._counters.leader_acked_tx += 1
            write.future.set_result(LeaderAck(write.term, write.index))
        else:
            write.future.set_exception(OutcomeUnknown("the leader changed before its disk had the write"))

    def after_tick(self, now_s: float) -> None:
        """Fail the writes whose deadline has passed."""
        for future in self._deadlines.pop_due(now_s):
            if future.done():
                continue
            if any(write.future is future for write in self._queued):
                # It was not appended to the log, and never will be.
                text = "not acknowledged by the leader alone: timed out before it reached the log"
                future.set_exception(LeaderAckRefused(text))
            else:
                future.set_exception(
                    OutcomeUnknown("timed out before this disk had the write; it may yet be applied")
                )

    def fail_all(self, fault: BaseException | None = None) -> None:
        """Fail all pending writes, because this node is stopping. `fault` is the fatal error, if any."""
        queued, self._queued = self._queued, []
        for write in queued:
            if not write.future.done():
                write.future.set_exception(Stopping.after(fault))
        for write in self._appended:
            if not write.future.done():
                text = "this node stopped before its disk had the write; it may yet be applied"
                write.future.set_exception(OutcomeUnknown(text).because_of(fault))

    def _refuse(self, writes: Sequence[_Write], kind: type[RaftError], text: str) -> None:
        for write in writes:
            self._bytes -= write.size
            if not write.future.done():
                write.future.set_exception(kind(text))


def write_fate(core: RaftView, term: Term, index: LogIndex) -> WriteFate:
    """Return the outcome of the entry of `term` at `index`, according to the local commit index. After a read
    barrier the result holds for the whole cluster."""
    commit_index = core.commit_index
    if index <= commit_index:
        entry_term = core.term_at(index)
        if entry_term is None:
            return WriteFate.UNKNOWN
        return WriteFate.COMMITTED if entry_term == term else WriteFate.LOST
    committed_term = core.term_at(commit_index)
    if committed_term is not None and committed_term > term:
        return WriteFate.LOST
    return WriteFate.PENDING
