"""RowMachine: a state machine made of one function and rows of plain data on disk."""

from collections.abc import Callable
from typing import Any, Final

from raft.core.types import LogIndex
from raft.replicas.machine import ReadyMadeMachine, check_program
from raft.row_machine.files import RowFiles
from raft.row_machine.replica import RowReplica
from raft.row_machine.rows import Rows
from raft.row_machine.snapshots import RowSink, RowSource
from raft.row_machine.state import ReadOnlyRows
from raft.runtime.state_machine import SnapshotSink

CACHE_BYTES: Final = 96 * 1024 * 1024
CACHE_BYTES_MIN: Final = 1024 * 1024


class RowMachine(ReadyMadeMachine[RowReplica]):
    """A ready-made raft.SnapshotMachine whose state is on disk: it calls `apply(rows, command)` for each
    command. A command costs as much as the rows that it touches, however many others there are.

    `rows` (raft.Rows) is like a dict with string keys, and is empty in a new cluster. Its keys are ordered,
    and `rows.scan(prefix, after=key)` yields some of its items. Values may be changed in place. They may have
    the types that raft.JsonMachine lists, and a row may take up to 256 KiB as JSON. Two rows may not share a
    mutable object. A command may touch rows that take 192 MiB of memory: over 200,000 small ones. A command
    that breaks these rules is refused.

    `apply` must be deterministic: it may depend only on its two arguments. Its return value is the result of
    `propose`. To refuse a command, it raises raft.Refused. Any exception that it raises or returns reaches
    the caller of `propose`, and the command changes nothing.

    A proposal with an id is applied only once: see `Node.new_proposal_id`. `version`, `command_version` and
    the handling of members that run different programs are those of raft.JsonMachine.

    `cache_bytes` limits the memory for rows between commands. It may differ between members.
    """

    remembers_proposals = True

    def __init__(
        self,
        apply: Callable[[Rows, Any], object],
        *,
        version: int | None = None,
        command_version: Callable[[Any], int] | None = None,
        cache_bytes: int = CACHE_BYTES,
    ) -> None:
        check_program(apply, version, command_version)
        if type(cache_bytes) is not int or cache_bytes < CACHE_BYTES_MIN:
            raise ValueError(
                f"cache_bytes must be a whole number from {CACHE_BYTES_MIN}, not {cache_bytes!r}"
            )
        self._replica = RowReplica(apply, version or 0, command_version, cache_bytes)

    @property
    def state(self) -> ReadOnlyRows:
        """The rows as of `applied_index`: a read-only mapping that also has `scan`. Its values are copies.

        Any thread may read it. Each lookup, and each of `scan`, `items` and `values`, shows whole commands,
        but there may be commands between two of them, except on the event loop without an await. Raises
        StorageError once the node has stopped.
        """
        return ReadOnlyRows(self._replica.readers)

    def digest(self) -> str:
        """Return a hash of the state, in constant time. Members at one `applied_index` have the same."""
        return self._replica.digest()

    def use_directory(self, path: str) -> None:
        """Open the state that an earlier process saved in this directory."""
        self._replica.load(RowFiles(path))

    def finish_write(self) -> None:
        self._replica.begin_flush()

    def close(self) -> None:
        self._replica.database.close()

    def open_snapshot(self) -> RowSource:
        self._check_sendable()
        return self._replica.open_snapshot()

    def begin_restore(self) -> RowSink:
        return RowSink(self._replica.files, self._replica.check_snapshot, self._replica.install_incoming)

    def restore(self, sink: SnapshotSink, index: LogIndex) -> None:
        self._replica.use_copy()
