"""Tells the readers of `Node.committed` which commands have taken effect, once the voters have decided it."""

from typing import Any

from raft.core.types import LogIndex
from raft.replicas.replica import Replica
from raft.runtime.committed import CommittedCommand, CommittedCommands
from raft.runtime.state_machine import Command


class LogReaders:
    """Holds readers back until a command's outcome is confirmed. Reading the log needs no majority, so after
    `wait_ticks` without a decision they get the command without its outcome."""

    def __init__(self, replica: Replica[Any], committed: CommittedCommands, wait_ticks: int) -> None:
        self._replica = replica
        self._committed = committed
        self._wait_ticks = wait_ticks
        self._confirmed_index: LogIndex = 0
        self._progress_ticks = 0
        """The last tick at which a command was confirmed, or none was waiting."""
        committed.describe = self._describe
        committed.limit_to(0)

    @property
    def are_waiting(self) -> bool:
        return self._committed.is_awaited

    def release(self, confirmed_index: LogIndex, ticks: int) -> None:
        applied_index = self._replica.applied_index
        if confirmed_index != self._confirmed_index or confirmed_index == applied_index:
            self._confirmed_index, self._progress_ticks = confirmed_index, ticks
        is_overdue = ticks - self._progress_ticks > self._wait_ticks and self._replica.rebuild is None
        self._committed.limit_to(applied_index if is_overdue else confirmed_index)

    def _describe(self, logged: Command) -> CommittedCommand | None:
        if self._replica.is_repetition(logged):
            return None
        command = logged._replace(data=self._replica.body_of(logged.data))
        if command.index > self._confirmed_index:
            return CommittedCommand.of(command, None, "the voters have not decided yet. Read it again later")
        return CommittedCommand.of(command, self._replica.is_refused(command), "it is no longer recorded")
