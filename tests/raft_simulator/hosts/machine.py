"""The state machine of simulated hosts."""

from collections.abc import Sequence

from raft import Command, LogIndex
from raft.testing.checkers.invariants import Violation


class ComparingMachine:
    """Keeps its commands in memory, and compares them with those of all other members."""

    def __init__(self, process, invariant: str) -> None:
        self._invariant = invariant
        self._process = process
        self.applied_index: LogIndex = 0
        self.commands: list[bytes] = []

    def apply(self, commands: Sequence[Command], applied_index: LogIndex) -> Sequence[object]:
        for command in commands:
            if self._process.world.history.setdefault(len(self.commands), command.data) != command.data:
                self._process.loop.add_finding(Violation(self._invariant, f"entry {command.index} differs"))
            self.commands.append(command.data)
        self.applied_index = applied_index
        return [None] * len(commands)

    def flush_wanted(self) -> bool:
        return False

    def flush(self) -> LogIndex:
        return 0

    def close(self) -> None:
        """There is nothing to release."""
