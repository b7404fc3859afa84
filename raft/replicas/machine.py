"""The base of RowMachine and JsonMachine, which connects a replica to the runtime."""

import inspect
from abc import abstractmethod
from collections.abc import Callable, Sequence
from typing import Any

from raft.common.origin import VERSION_MAX
from raft.core.types import LogIndex
from raft.replicas.comparison import Comparison
from raft.replicas.files import copy_state
from raft.replicas.replica import Replica
from raft.runtime.applier import StateMachineError
from raft.runtime.components import Components
from raft.runtime.state_check import CheckedMachine, StateCheck
from raft.runtime.state_machine import Command


def check_program(apply: object, version: int | None, command_version: Callable[[Any], int] | None) -> None:
    """Raise TypeError or ValueError for invalid arguments of a ready-made state machine."""
    if inspect.iscoroutinefunction(apply):
        raise TypeError("apply must not be async: a command must take effect atomically")
    if version is not None and (type(version) is not int or not 1 <= version <= VERSION_MAX):
        raise ValueError(f"version must be a whole number from 1 to {VERSION_MAX}, not {version!r}")
    if command_version is not None and version is None:
        raise ValueError("command_version needs a version")


class ReadyMadeMachine[R: Replica[Any]](CheckedMachine):
    """A state machine that is made of one function, and whose members compare their states."""

    _replica: R

    @property
    def applied_index(self) -> LogIndex:
        return self._replica.applied_index

    @property
    def is_lost(self) -> bool:
        """Whether `state` is invalid and must be replaced by another member's state."""
        return self._replica.rebuild is not None

    @property
    def lost_reason(self) -> str:
        return self._replica.files.state_error or ""

    @abstractmethod
    def digest(self) -> str: ...

    @abstractmethod
    def use_directory(self, path: str) -> None: ...

    def apply(self, commands: Sequence[Command], applied_index: LogIndex) -> Sequence[object]:
        results = list(self._replica.apply_some(commands, applied_index))
        while len(results) < len(commands):
            results += self._replica.apply_some(commands[len(results) :], applied_index)
        return results

    def flush_wanted(self) -> bool:
        return self._replica.flush_wanted()

    def flush(self) -> LogIndex:
        index = self._replica.flush()
        self._replica.flushed_index = max(self._replica.flushed_index, index)
        return index

    def _check_sendable(self) -> None:
        if not self._replica.agrees_with_vote(self._replica.outcomes):
            raise StateMachineError("the state may have diverged, so it is not sent to other members")

    def make_check(self, components: Components) -> StateCheck:
        self.follow_log()
        components.applier.on_switch = self.apply_switch
        return Comparison(self._replica, components)

    def follow_log(self) -> None:
        self._replica.follows_log = True

    def apply_switch(self) -> None:
        self._replica.is_switched = True

    def use_copy_of(self, source: str, path: str) -> None:
        type(self._replica.files)(source).check_kind()
        copy_state(source, path)
        self.use_directory(path)

    def begin_history(self, index: LogIndex) -> None:
        self._replica.begin_history(index)

    def discard_initial_state(self, *, is_new: bool = True) -> None:
        self._replica.discard_initial_state(is_new=is_new)
