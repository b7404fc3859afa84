"""JsonMachine: a state machine made of one function and a small state of plain data."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Sequence
from typing import Any

from raft.common.origin import VERSION_MAX
from raft.core.types import LogIndex
from raft.json_machine.comparison import Comparison
from raft.json_machine.encoding import UnsupportedState
from raft.json_machine.files import ImageSink, ImageSource
from raft.json_machine.replica import Replica
from raft.runtime.applier import StateMachineError
from raft.runtime.components import Components
from raft.runtime.state_check import CheckedMachine, StateCheck
from raft.runtime.state_machine import Command, SnapshotSink


class JsonMachine[S](CheckedMachine):
    """A ready-made raft.SnapshotMachine: it calls `apply(state, command)` for each command, and handles
    persistence and snapshots itself.

    `apply` must be deterministic: it may depend only on its two arguments. It changes the state in place, and
    its return value is the result of `propose`. To refuse a command, it raises raft.Refused. Any exception
    that it raises or returns, including Refused, reaches the caller of `propose`, and the state is rolled
    back. A rollback takes as long as reading the whole state, and may call `apply` again for earlier
    commands.

    If members run different programs, a command takes effect only if it succeeds at a majority of the voters,
    and `propose` waits until that is decided. A member whose state then differs stops serving
    (raft.StateDiverged) until it has fetched a voter's state. If no majority has independently reached a
    different state, the member keeps its state, and `NodeStatus.state_problem` asks the operator to choose.
    Meanwhile it serves reads only if a majority shares that state.

    `state` is the initial state of a new cluster, a dict or a list. A member that joins gets the cluster's
    state instead. Besides JSON's types, keys and values may be tuple, set, frozenset, bytes, deque, Counter,
    OrderedDict, defaultdict (of one of these types), Decimal, Fraction, UUID, date, timedelta, and time or
    datetime (naive, or with a fixed offset). While the state contains anything else it cannot be saved, and
    `NodeStatus.state_problem` says so.

    `version`, from 1 to 65535, is the version of `apply`. Commands carry their proposer's version. A member
    with a lower version, or none, stops serving at such a command until it is upgraded
    (raft.UpgradeRequired). A learner refuses to propose a command that no majority of the voters can apply
    (raft.ProposalDropped).

    `command_version(command)` returns the version that introduced a command, or 0 if the program had it
    before it had a version. The command then carries that version, so members with a lower version keep
    serving until a new command is used. A command is refused if its proposer's version is too old for it.
    """

    def __init__(
        self,
        apply: Callable[[S, Any], object],
        state: S,
        *,
        version: int | None = None,
        command_version: Callable[[Any], int] | None = None,
    ) -> None:
        if type(state) not in (dict, list):
            raise TypeError("the state must be a dict or a list, so that apply can change it")
        if inspect.iscoroutinefunction(apply):
            raise TypeError("apply must not be async: a command must take effect atomically")
        if version is not None and (type(version) is not int or not 1 <= version <= VERSION_MAX):
            raise ValueError(f"version must be a whole number from 1 to {VERSION_MAX}, not {version!r}")
        if command_version is not None and version is None:
            raise ValueError("command_version needs a version")
        self._replica = Replica(apply, state, version or 0, command_version)

    @property
    def state(self) -> S:
        """The state as of `applied_index`. Treat it as read-only, and do not keep it across an await: it may
        be replaced by another object. Keys that a lookup adds to a defaultdict are removed again."""
        self._replica.defaultdicts.before_read(self._replica.state)
        return self._replica.state

    @property
    def applied_index(self) -> LogIndex:
        return self._replica.applied_index

    @property
    def is_lost(self) -> bool:
        """Whether `state` is invalid and must be replaced by another member's state."""
        return self._replica.rebuild is not None

    def digest(self) -> str:
        """Return a hash of the state. Members at the same `applied_index` have the same one. Raises
        StateMachineError if the state cannot be saved."""
        return self._replica.digest()

    def use_directory(self, path: str) -> None:
        """Load the state that an earlier process saved in this directory."""
        self._replica.load(path)

    def apply(self, commands: Sequence[Command], applied_index: LogIndex) -> Sequence[object]:
        return self._replica.apply(commands, applied_index)

    def flush_wanted(self) -> bool:
        return self._replica.flush_wanted()

    def flush(self) -> LogIndex:
        return self._replica.flush()

    def close(self) -> None:
        pass

    def open_snapshot(self) -> ImageSource:
        if not self._replica.agrees_with_vote(self._replica.outcomes):
            raise StateMachineError("the state may have diverged, so it is not sent to other members")
        image = self._replica.take_image()
        if image.applied_index != self.applied_index:
            raise UnsupportedState(self._replica.save_error)
        return ImageSource(image)

    def begin_restore(self) -> ImageSink:
        return ImageSink(self._replica.files, self._replica.check_snapshot, self._replica.back_up)

    def restore(self, sink: SnapshotSink, index: LogIndex) -> None:
        assert isinstance(sink, ImageSink) and sink.image.applied_index == index
        self._replica.use_copy(sink.image)

    def make_check(self, components: Components) -> StateCheck:
        self.follow_log()
        components.applier.on_switch = self.apply_switch
        return Comparison(self._replica, components)

    def follow_log(self) -> None:
        self._replica.follows_log = True

    def apply_switch(self) -> None:
        self._replica.is_switched = True

    def discard_initial_state(self, *, is_new: bool = True) -> None:
        self._replica.discard_initial_state(is_new=is_new)

    @property
    def lost_reason(self) -> str:
        return self._replica.files.image_error or ""
