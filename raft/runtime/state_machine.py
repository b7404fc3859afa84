"""The interface that applications implement to replicate a state machine."""

from collections.abc import Iterator, Sequence
from typing import ClassVar, Final, NamedTuple, Protocol

from raft.core.types import LogIndex, Term
from raft.transport.interface import SNAPSHOT_CHUNK_BYTES_MAX as SNAPSHOT_CHUNK_BYTES_MAX
from raft.transport.interface import SNAPSHOT_POSITION_BYTES_MAX as SNAPSHOT_POSITION_BYTES_MAX

SNAPSHOT_CHUNK_BYTES: Final = 256 * 1024
"""The target size of a snapshot chunk. A larger record gets its own chunk."""


class _CommandFields(NamedTuple):
    index: LogIndex  # type: ignore[assignment] # shadows tuple.index
    term: Term
    data: bytes
    """The bytes passed to `propose`."""


class Command(_CommandFields):
    """One committed command."""

    __slots__ = ()

    is_awaited: ClassVar[bool] = True
    """Whether a caller at this node waits for the result. If not, `apply` may return None for it, which saves
    memory: results are kept until the whole batch is applied. The command's effect must not depend on this.
    """


class UnawaitedCommand(Command):
    """A command that another node proposed, or this node before its last restart."""

    __slots__ = ()

    is_awaited = False


class VersionedCommand(Command):
    """A command that needs at least this version of the program: see JsonMachine."""

    version: int

    @classmethod
    def of(cls, command: Command, version: int) -> VersionedCommand:
        versioned = cls(*command)
        vars(versioned).update(version=version, is_awaited=command.is_awaited)
        return versioned


class StateMachine(Protocol):
    """A deterministic state machine, driven by the log. All methods are called on the event loop's thread,
    except `flush`, which runs in a separate thread, one call at a time."""

    @property
    def applied_index(self) -> LogIndex:
        """The index of the last entry in the state. Startup replays the log after this index, so it must be
        stored atomically with the state (known bug 18; etcd #13766)."""

    def apply(self, commands: Sequence[Command], applied_index: LogIndex) -> Sequence[object]:
        """Apply `commands` in order and bring the state to `applied_index`, atomically.

        `applied_index` may exceed the last command's index, since the library has entries of its own, and
        `commands` may be empty. Returns one result for each command. `propose` returns it on the node that
        proposed the command; if it is an Exception instance, `propose` raises it. The effect must depend on
        nothing but the state and the commands: each member batches them differently. An exception raised *by*
        apply stops the node, because its state would no longer equal the others'.
        """

    # Optional, for machines that keep their state in files:
    #
    # def use_directory(self, path: str) -> None
    #     Called once, before anything else: `path` is a directory of the machine's own, beside the log and
    #     under its lock. After this, `applied_index` is that of the state found there.
    #
    # Optional, for machines with slow commands:
    #
    # def apply_sliced(self, commands, applied_index) -> Generator[float | None, None, Sequence[object]]
    #     Called in place of `apply`: a generator that yields wherever the event loop may run, and returns
    #     the results. It yields None, or a delay in seconds as backpressure while its disk is behind, so that
    #     the next write does not block the loop. The loop runs between two steps, and may call any other
    #     method but the next `apply_sliced`. No part of a command may be visible before all of it is. If the
    #     node stops at a yield, the generator is closed, and its commands are applied at the next start.
    #
    # Optional, for machines whose `apply_sliced` may yield delays until a flush ends:
    #
    # def blocking_flush_progress(self) -> object
    #     Called at each tick during a flush, while `apply_sliced` yields delays. Returns None if these will
    #     end without the flush, and otherwise a value that changes whenever the flush advances. A value that
    #     stays the same counts like a write of the log that hangs: see `log_stall_exit_s` of NodeConfig.
    #
    # Optional, for machines that buffer changes in memory, where `flush` cannot reach them:
    #
    # def finish_write(self) -> None
    #     Called on the loop before each `flush`, to write those changes out.
    #
    # Optional, for machines whose `apply` reads from a disk:
    #
    # def prefetch_commands(self, commands: Iterable[bytes]) -> None
    #     Called on the loop with commands that are being appended to the log, so that those reads can begin
    #     early. The commands may never be committed: it must neither change the state nor block.

    def flush_wanted(self) -> bool:
        """Return True when so much was applied since the last flush that a restart would be slow."""

    def flush(self) -> LogIndex:
        """Make the state durable, and return an applied index known to be durable. The log before that index
        may be compacted. This includes the state found at startup, which a killed process may have written
        without a sync.

        This may block, and runs concurrently with `apply`. It is called when `flush_wanted` returns True,
        before the log is compacted, and at shutdown.
        """

    def close(self) -> None:
        """Release everything. Called last, after the log is closed."""


class SnapshotChunk(NamedTuple):
    """One chunk of a snapshot."""

    data: bytes
    """The data for the receiver's sink, at most SNAPSHOT_CHUNK_BYTES_MAX. An empty chunk only yields to the
    event loop."""
    position: bytes
    """Passing this to `SnapshotSource.chunks` resumes after this chunk. Opaque to the library. At most
    SNAPSHOT_POSITION_BYTES_MAX."""


class SnapshotSource(Protocol):
    """A snapshot: the state at one applied index, unaffected by later commands. Its methods are called on the
    event loop's thread. If one raises, the transfer is retried after a backoff."""

    @property
    def index(self) -> LogIndex:
        """The applied index of this state."""

    def chunks(self, after: bytes | None) -> Iterator[SnapshotChunk]:
        """Yield the state from its beginning, or resume after the position `after`. Each step should take a
        few milliseconds at most. The chunks must be deterministic: the same in every call, wherever it
        starts."""

    def close(self) -> None:
        """Release the snapshot, even in the middle of `chunks`. Must be idempotent."""


class SnapshotSink(Protocol):
    """An incoming snapshot, which is built beside the current state. Its methods may block, and are called
    one at a time in a separate thread. If any of them except `discard` raises, the snapshot is abandoned.

    Optional attribute `index`: after `finish`, the applied index of the incoming state. If it differs from
    the announced index, the state is discarded; without the attribute, `restore` would find out too late.

    Optional method `give_up()`: the snapshot is no longer needed. Called on the event loop's thread, possibly
    while another method runs. A long `finish` should then raise soon, or shutdown has to wait for it.
    """

    def write(self, data: bytes) -> None:
        """Take the next chunk. Raises ValueError if it cannot be part of a state."""

    def finish(self) -> None:
        """Verify the complete state and make it durable, without putting it in use."""

    def commit(self) -> None:
        """Atomically and durably make this the state that the next startup finds. Called after `finish`,
        while nothing is being applied or flushed. `SnapshotMachine.restore` follows, unless the process
        exits.

        The new state must contain everything applied locally. If it does not, a member returned with an older
        disk, and a different history has overwritten acknowledged writes. The library cannot detect this once
        the sender's log is compacted. A machine that can detect it should exit the process instead of
        committing."""

    def discard(self) -> None:
        """Remove the partial state. Never called after `commit`, and must not raise."""


class SnapshotMachine(StateMachine, Protocol):
    """A state machine that supports snapshots. Only with such a machine is the log ever compacted.

    Optional attribute `is_lost: bool`: True at startup if the state does not match `applied_index`, for
    example because it was found corrupt. Then nothing is applied until a snapshot from another member is
    restored. The same holds if `applied_index` is older than the beginning of the log.

    Optional attribute `lost_reason: str`: which file of the saved state is missing or damaged. The node
    includes it when it reports a lost state.

    Optional method `answer_query(query: bytes) -> bytes`: replies to `Node.query_member` of another member.
    Called on the event loop's thread. It must be quick, must not change the state, and returns 1 to
    SNAPSHOT_CHUNK_BYTES_MAX bytes.

    Optional method `open_checkpoint() -> SnapshotSource`: like `open_snapshot`, in a form that is cheaper but
    that a receiver may refuse, such as the state's files. It is tried first. If it raises or is refused,
    that member gets `open_snapshot` instead. A new member also gets it in place of a long log.
    """

    def open_snapshot(self) -> SnapshotSource:
        """Return a snapshot of the current state, at `applied_index`. Must be fast. Several may be open at
        once."""

    def begin_restore(self) -> SnapshotSink:
        """Start building a state from a snapshot alongside the current state, and remove leftovers of earlier
        attempts. May block. Called in the sinks' thread, for one restore at a time."""

    def restore(self, sink: SnapshotSink, index: LogIndex) -> None:
        """Switch to the state that `sink` has committed, whose applied index is `index`. Quick, on the event
        loop's thread. Reads in progress may finish on the old state. Raises if the state is not at `index`,
        which is fatal."""


def check_machine(machine: StateMachine) -> None:
    """Raise TypeError now if a method is missing, rather than at the first command or at shutdown."""
    apply = "apply_sliced" if hasattr(machine, "apply_sliced") else "apply"
    missing = [name for name in (apply, "flush_wanted", "flush", "close") if not hasattr(machine, name)]
    if missing:
        raise TypeError(f"{type(machine).__name__} is not a raft.StateMachine: it lacks {', '.join(missing)}")


def use_directory(machine: StateMachine, path: str) -> None:
    use = getattr(machine, "use_directory", None)
    if use is not None:
        use(path)


def can_snapshot(machine: StateMachine) -> bool:
    return all(hasattr(machine, name) for name in ("open_snapshot", "begin_restore", "restore"))


def has_checkpoints(machine: StateMachine) -> bool:
    return hasattr(machine, "open_checkpoint")


def finish_write(machine: StateMachine) -> None:
    """Let the machine write out its in-memory buffers before a flush."""
    finish = getattr(machine, "finish_write", None)
    if finish is not None:
        finish()
