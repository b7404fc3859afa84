"""JsonMachine: a state machine made of one function and a small state of plain data."""

from collections.abc import Callable
from typing import Any

from raft.core.types import LogIndex
from raft.json_machine.images import ImageFiles, ImageSink, ImageSource
from raft.json_machine.replica import JsonReplica
from raft.replicas.encoding import UnsupportedState
from raft.replicas.machine import ReadyMadeMachine, check_program
from raft.runtime.state_machine import SnapshotSink


class JsonMachine[S](ReadyMadeMachine[JsonReplica[S]]):
    """A ready-made raft.SnapshotMachine for a state of up to about a megabyte: it calls
    `apply(state, command)` for each command, and handles persistence and snapshots itself. For a larger
    state, use raft.RowMachine.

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
        check_program(apply, version, command_version)
        self._replica = JsonReplica(apply, state, version or 0, command_version)

    @property
    def state(self) -> S:
        """The state as of `applied_index`. Treat it as read-only, and do not keep it across an await: it may
        be replaced by another object. Keys that a lookup adds to a defaultdict are removed again."""
        self._replica.defaultdicts.before_read(self._replica.state)
        return self._replica.state

    def digest(self) -> str:
        """Return a hash of the state. Members at the same `applied_index` have the same one. Raises
        StateMachineError if the state cannot be saved."""
        return self._replica.digest()

    def use_directory(self, path: str) -> None:
        """Load the state that an earlier process saved in this directory."""
        self._replica.load(ImageFiles(path))

    def close(self) -> None:
        pass

    def open_snapshot(self) -> ImageSource:
        self._check_sendable()
        image = self._replica.take_image()
        if image.applied_index != self.applied_index:
            raise UnsupportedState(self._replica.save_error)
        return ImageSource(image)

    def begin_restore(self) -> ImageSink:
        return ImageSink(self._replica.files, self._replica.check_snapshot, self._replica.back_up)

    def restore(self, sink: SnapshotSink, index: LogIndex) -> None:
        assert isinstance(sink, ImageSink) and sink.image.applied_index == index
        self._replica.use_copy(sink.image)
