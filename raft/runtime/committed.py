"""Streams a node's committed commands to readers.

A reader is just a log position: it has no queue and does not block compaction. It never passes the applied
index, so a new leader cannot overwrite entries that it has read.
"""

import asyncio
import sys
from collections.abc import AsyncIterator, Callable
from typing import Final

from raft.common.origin import ORIGIN_BYTES, SWITCH
from raft.core.errors import Compacted, OutcomeUnknown
from raft.core.types import EntryKind, LogIndex
from raft.core.view import RaftView
from raft.runtime.state_machine import Command

READ_BYTES_MAX: Final = 128 * 1024
"""Bytes that a reader takes from the log before yielding to the event loop."""


class CommittedCommand(Command):
    """A command that `Node.committed` yields."""

    _is_refused: bool | None = None
    _why_unknown = "only a RowMachine or a JsonMachine records that"

    @classmethod
    def of(cls, command: Command, is_refused: bool | None, why_unknown: str) -> CommittedCommand:
        committed = cls(*command)
        committed._is_refused, committed._why_unknown = is_refused, why_unknown
        return committed

    @property
    def is_refused(self) -> bool:
        """Whether the command had no effect. Raises OutcomeUnknown if the state machine does not know."""
        if self._is_refused is None:
            raise OutcomeUnknown(f"the command at {self.index} may have been refused: {self._why_unknown}")
        return self._is_refused


class CommittedCommands:
    """Streams the applied commands to any number of readers. `state_index` returns the state machine's
    applied index, or 0 while its state is lost."""

    def __init__(self, core: RaftView, state_index: Callable[[], LogIndex]) -> None:
        self._core = core
        self._state_index = state_index
        self._changed = asyncio.Event()
        self.is_awaited = False
        self._limit: LogIndex = sys.maxsize
        self.describe: Callable[[Command], CommittedCommand | None] = CommittedCommand._make
        """Adds the outcome to a command, if the state machine records it. None for a repeated proposal."""

    def limit_to(self, index: LogIndex) -> None:
        """Yield commands only up to `index` from now on, since later outcomes are not decided yet."""
        is_higher, self._limit = index > self._limit, index
        if is_higher and self.is_awaited:
            self.notify()

    def notify(self) -> None:
        """Wake the readers after entries were applied or the node stopped serving."""
        self.is_awaited = False
        self._changed.set()
        self._changed.clear()

    async def follow(
        self, after: LogIndex, through: LogIndex | None, check_serving: Callable[[], object]
    ) -> AsyncIterator[CommittedCommand]:
        core, log = self._core, self._core.log
        while through is None or after < through:
            # Yield even before raising, so that a tight retry loop cannot block the event loop.
            await asyncio.sleep(0)
            check_serving()
            is_compacted = after + 1 < log.first_index
            # While a snapshot is awaited or installed, there is no state that the reader could resume from.
            if is_compacted and self._state_index() + 1 >= log.first_index:
                raise Compacted(
                    f"the log no longer has entry {after + 1}: it begins at {log.first_index}. What to do: "
                    "read the state, and follow from its applied_index. To retain more, raise log_bytes_max"
                )
            last = min(core.applied_index, self._limit)
            if is_compacted or after >= last:
                self.is_awaited = True
                await self._changed.wait()
                continue
            last = last if through is None else min(through, last)
            entries = log.entries(after + 1, last + 1, READ_BYTES_MAX)
            after = entries[-1].index
            # Describe them all now: the state may be replaced or closed while the reader has the turn.
            for command in [
                self.describe(Command(index, term, data[ORIGIN_BYTES:]))
                for index, term, kind, data in entries
                if kind == EntryKind.COMMAND and len(data) >= ORIGIN_BYTES and data != SWITCH
            ]:
                if command is not None:
                    yield command
