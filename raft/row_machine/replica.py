"""One member's replica of a RowMachine's state.

A command changes private copies of the rows that it touches, which are written only if it succeeds. The
digest is the sum of the rows' hashes, so it is always at hand.
"""

from collections.abc import Callable, Sequence
from hashlib import sha256
from threading import get_ident
from typing import Any, Final

from raft.common.origin import ROW_LIMIT_LEVEL
from raft.common.proposal_ids import detach_id
from raft.core.types import LogIndex
from raft.replicas.digest_history import DigestHistory
from raft.replicas.outcomes import Outcomes
from raft.replicas.replica import Replica, Steps
from raft.row_machine import proposals, refusals
from raft.row_machine.database import Database, Header
from raft.row_machine.files import RowFiles
from raft.row_machine.footprint import FOOTPRINT_BYTES_MAX
from raft.row_machine.rows import CommandRunner, Rows
from raft.row_machine.snapshots import RowSource
from raft.row_machine.state import Readers
from raft.runtime.state_machine import Command

UNSAVED_ENTRIES_MAX: Final = 100_000
UNSAVED_FOOTPRINT_BYTES_MAX: Final = 256 * 1024 * 1024
"""A flush is due after this many log entries, or commands with this footprint, so that a restart replays the
log within seconds."""

BATCH_BYTES_MAX: Final = 1024 * 1024
"""A batch of commands yields to the event loop at this footprint."""


class RowReplica(Replica[RowFiles]):
    """One member's rows. Half of `cache_bytes` is for recently used rows, a quarter for changed ones, and a
    quarter for those that a flush is storing."""

    switch_level = ROW_LIMIT_LEVEL

    def __init__(
        self,
        apply: Callable[[Rows, Any], object],
        version: int,
        command_version: Callable[[Any], int] | None,
        cache_bytes: int,
    ) -> None:
        super().__init__(version, command_version)
        self._runner = CommandRunner(apply)
        self._cache_bytes = cache_bytes
        self._unsealed_bytes_max = cache_bytes // 4
        self.files = RowFiles("")
        self.readers = Readers()
        self._pause_bytes = 0
        self._open()

    def _open(self) -> None:
        self.database = Database(self.files.rows_path, self.readers.lock, self._cache_bytes // 2)
        self.readers.use(self.database)
        header = self.database.open_for_commands()
        self.files.state_error = None if header else f"{self.files.rows_path} is missing or empty"
        outcomes, version, self.is_switched, self._recovered_index = header or Header()
        self._start_from(outcomes, version)
        self._sealed_index, self._sealed_touched_bytes = self.applied_index, self._runner.touched_bytes

    def _load_state(self) -> None:
        with self.readers.lock:
            self.database.close()
            self.files.prepare_rows()
            self._open()

    def use_copy(self) -> None:
        """Switch to the state that `install_incoming` has put in place."""
        with self.readers.lock:
            self.database.close()
            self._open()
        self.history = DigestHistory()

    def check_storage(self) -> None:
        self.database.raise_fault()

    def digest(self) -> str:
        with self.readers.lock:
            sums = self.database.rows.hash_sum, self.database.proposals.hash_sum
        return sha256(b"%x %x" % sums).hexdigest()

    def digest_steps(self) -> Steps[str]:
        yield from ()
        return self.digest()

    # Commands

    def body_of(self, data: bytes) -> bytes:
        return detach_id(data)[1]

    def apply_some(self, commands: Sequence[Command], applied_index: LogIndex) -> Sequence[object]:
        self.check_storage()
        database = self.database
        # A flush comes before this, unless the state may not be saved, or one command has written that much.
        bytes_max = (
            BATCH_BYTES_MAX if database.has_spilled else self._unsealed_bytes_max + 4 * BATCH_BYTES_MAX
        )
        if database.unsealed_bytes >= bytes_max:
            database.seal(None)
            database.store_sealed()
        self._pause_bytes = self._runner.touched_bytes + BATCH_BYTES_MAX
        with self.readers.lock:
            self.readers.writer_thread = get_ident()
            return super().apply_some(commands, applied_index)

    def _must_pause(self) -> bool:
        return self._runner.touched_bytes >= self._pause_bytes

    def _apply_one(self, command: Command, data: bytes, version: int) -> object:
        proposal_id, data = detach_id(data)
        if proposal_id is None:
            return super()._apply_one(command, data, version)
        database, index = self.database, command.index
        if repetition := proposals.find_repetition(database, proposal_id, data, index, self._recovered_index):
            self._failures.append(index)
            proposals.record_repetition(database, index)
            return repetition
        result = super()._apply_one(command, data, version)
        proposals.remember(database, proposal_id, data, result)
        return result

    def _run(self, command: object, *, has_succeeded: bool) -> object:
        # An older release may have accepted it, also after SWITCH.
        is_limited = (self.is_switched or not self.follows_log) and not has_succeeded
        return self._runner.run(self.database.rows, command, FOOTPRINT_BYTES_MAX if is_limited else None)

    def _keep(self, command: Command, result: object) -> object:
        database, changes, self._runner.changes = self.database, self._runner.changes, []
        database.raise_fault()  # `apply` may have caught the error
        try:
            if self.readers.iterations:
                self.readers.before_write(changes)
            for key, old, text in changes:
                database.rows.replace(key, old, text)
        except BaseException as error:  # readers must not see the half that was written
            database.fail(error)
        return result

    def _roll_back(self, index: LogIndex) -> None:
        self.check_storage()  # a fault of the disk is not the command's outcome

    # Outcomes

    def _record_outcomes(self, outcomes: Outcomes) -> None:
        before = self.outcomes
        if outcomes.listed_after > before.listed_after:
            failures = [*before.failures, *self._failures]
            refusals.archive(self.database.refusals, before.listed_after, outcomes.listed_after, failures)
        self.outcomes = outcomes

    def _has_failed(self, index: LogIndex) -> bool | None:
        if self.outcomes.covers(index):
            return self.outcomes.has_failed(index)
        with self.readers.lock:
            return refusals.has_failed(self.database.refusals, index)

    def is_repetition(self, command: Command) -> bool:
        if detach_id(command.data)[0] is None:
            return False
        with self.readers.lock:
            return proposals.is_repetition(self.database, command.index)

    def adopt_outcomes(self, index: LogIndex) -> None:
        if not self.outcomes.covers(self.suspect_index):  # the archive may have the wrong outcome
            with self.readers.lock:
                for key in self.database.refusals.keys():  # noqa: SIM118 - a table is not a dict
                    self.database.refusals.put(key, None)
        super().adopt_outcomes(index)

    # Durability

    def flush_wanted(self) -> bool:
        is_due = (
            self.database.unsealed_bytes >= self._unsealed_bytes_max
            or self.applied_index - self._sealed_index >= UNSAVED_ENTRIES_MAX
            or self._runner.touched_bytes - self._sealed_touched_bytes >= UNSAVED_FOOTPRINT_BYTES_MAX
            or self._has_many_failures(after=self._sealed_index)
        )
        return is_due and self._may_save

    def is_flush_behind(self) -> bool:
        return self.database.unsealed_bytes >= self._unsealed_bytes_max or super().is_flush_behind()

    @property
    def _may_save(self) -> bool:
        """False for a suspect state, so that the correct program can replay the log on the saved one."""
        return self.applied_index > 0 and self.rebuild is None and self.agrees_with_vote(self.outcomes)

    @property
    def _header(self) -> Header:
        self._check_complete()
        return Header(self.outcomes, self.state_version, self.is_switched, self._recovered_index)

    def _seal(self) -> None:
        self.database.seal(self._header)
        self._sealed_index, self._sealed_touched_bytes = self.applied_index, self._runner.touched_bytes
        self.files.state_error = None

    def begin_flush(self) -> None:
        if self._may_save:
            self._seal()

    def flush(self) -> LogIndex:
        index = self.database.checkpoint()
        return index if self.files.path and self.rebuild is None else 0

    def open_snapshot(self) -> RowSource:
        if self.database.has_spilled:  # another connection sees those rows only once they are committed
            self._seal()
            self.database.store_sealed()
        return RowSource(self.database, self._header)

    # Replacing the state

    def begin_history(self, index: LogIndex) -> None:
        self._recovered_index = index
        super().begin_history(index)

    def _save_initial_state(self) -> None:
        self._back_up()

    def _back_up(self) -> None:
        """Save the state in place. It is moved away when a snapshot replaces it."""
        self._seal()
        self.database.checkpoint()

    def install_incoming(self) -> None:
        """Make the received snapshot the state that the next startup finds. Raises OSError, StorageError."""
        self.back_up()
        name = f"{self.applied_index}-{self.digest()[:8]}" if self.applied_index else None
        self.files.install_incoming(self.backup_kind, name)
