"""One member's replica of a RowMachine's state.

A command changes private copies of the rows that it touches, which are written only if it succeeds. The
digest is the sum of the rows' hashes, so it is always at hand.
"""

from collections.abc import Callable, Sequence
from hashlib import sha256
from typing import Any, Final

from raft.common.proposal_ids import detach_id
from raft.core.types import LogIndex
from raft.replicas.digest_history import DigestHistory
from raft.replicas.outcomes import Outcomes
from raft.replicas.replica import Replica, Steps
from raft.row_machine import proposals, refusals
from raft.row_machine.database import Database, Header
from raft.row_machine.files import RowFiles
from raft.row_machine.rows import Change, Rows, run_command
from raft.runtime.state_machine import Command

UNSAVED_BYTES_MAX: Final = 16 * 1024 * 1024
"""A flush is due after this many bytes of writes, with the overhead of each: about 14,000 small rows. A
higher limit would write fewer pages, but each commit would block the event loop for longer."""
UNSAVED_ENTRIES_MAX: Final = 20_000
"""A flush is also due after this many log entries, so that commands without writes replay quickly too."""

BATCH_BYTES_MAX: Final = 1024 * 1024
"""A batch of commands yields to the event loop after this many bytes of writes, with their overhead."""


class RowReplica(Replica[RowFiles]):
    """One member's rows."""

    is_switched = True

    def __init__(
        self, apply: Callable[[Rows, Any], object], version: int, command_version: Callable[[Any], int] | None
    ) -> None:
        super().__init__(version, command_version)
        self._function = apply
        self.files = RowFiles("")
        self._changes: list[Change] = []
        """What the current command has changed."""
        self._pause_bytes = 0
        self._is_flushing = False
        self._open()

    def _open(self) -> None:
        self.database = Database(self.files.rows_path)
        header = self.database.open_for_commands()
        self.files.state_error = None if header else f"{self.files.rows_path} is missing or empty"
        self._start_from(*header or Header())

    def _load_state(self) -> None:
        self.database.close()
        self.files.prepare_rows()
        self._open()

    def use_copy(self) -> None:
        """Switch to the state that `install_incoming` has put in place."""
        self.database.close()
        self._open()
        self.history = DigestHistory()

    def check_storage(self) -> None:
        self.database.raise_fault()

    def digest(self) -> str:
        tables = (self.database.rows, self.database.proposals)
        return sha256(b" ".join(b"%x" % table.hash_sum for table in tables)).hexdigest()

    def digest_steps(self) -> Steps[str]:
        yield from ()
        return self.digest()

    # Commands

    def body_of(self, data: bytes) -> bytes:
        return detach_id(data)[1]

    def apply_some(self, commands: Sequence[Command], applied_index: LogIndex) -> Sequence[object]:
        self.check_storage()
        if not self._is_flushing:
            self.database.resume_after_checkpoint()
        self._pause_bytes = self.database.uncommitted_bytes + BATCH_BYTES_MAX
        return super().apply_some(commands, applied_index)

    def _must_pause(self) -> bool:
        return self.database.uncommitted_bytes >= self._pause_bytes

    def _apply_one(self, command: Command, data: bytes, version: int) -> object:
        proposal_id, data = detach_id(data)
        if proposal_id is None:
            return super()._apply_one(command, data, version)
        if repetition := proposals.find_repetition(self.database, proposal_id, data, command.index):
            self._failures.append(command.index)
            return repetition
        result = super()._apply_one(command, data, version)
        proposals.remember(self.database, proposal_id, data, result)
        return result

    def _run(self, command: object) -> object:
        result, self._changes = run_command(self._function, self.database.rows, command)
        return result

    def _keep(self, command: Command, result: object) -> object:
        self.check_storage()  # `apply` may have caught the error
        for change in self._changes:
            self.database.rows.replace(*change)
        self._changes = []
        return result

    def _roll_back(self, index: LogIndex) -> None:
        self.check_storage()  # a fault of the disk is not the command's outcome
        self._changes = []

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
        return refusals.has_failed(self.database.refusals, index)

    def adopt_outcomes(self, index: LogIndex) -> None:
        if not self.outcomes.covers(self.suspect_index):  # the archive may have the wrong outcome
            for key in self.database.refusals.keys():  # noqa: SIM118 - a table is not a dict
                self.database.refusals.put(key, None)
        super().adopt_outcomes(index)

    # Durability

    def flush_wanted(self) -> bool:
        is_due = (
            self.database.uncommitted_bytes >= UNSAVED_BYTES_MAX
            or self.applied_index - self.database.committed_index >= UNSAVED_ENTRIES_MAX
        )
        return is_due and self._may_save

    def is_flush_behind(self) -> bool:
        return self.database.uncommitted_bytes >= UNSAVED_BYTES_MAX

    @property
    def _may_save(self) -> bool:
        """False for a suspect state, so that the correct program can replay the log on the saved one."""
        return self.applied_index > 0 and self.rebuild is None and self.agrees_with_vote(self.outcomes)

    def commit(self) -> None:
        self._check_complete()
        self.database.commit(Header(self.outcomes, self.state_version))
        self.files.state_error = None

    def begin_flush(self) -> None:
        if self._may_save:
            self.commit()
            self.database.expect_checkpoint()
            self._is_flushing = True

    def flush(self) -> LogIndex:
        if not self.files.path or self.rebuild is not None:
            self._is_flushing = False
            return 0
        index = self.database.checkpoint()
        self._is_flushing = False
        return index

    # Replacing the state

    def _save_initial_state(self) -> None:
        self.commit()
        self.database.checkpoint()

    def _back_up(self) -> None:
        """Save the state in place. It is moved away when a snapshot replaces it."""
        self.commit()
        self.database.checkpoint()

    def install_incoming(self) -> None:
        """Make the received snapshot the state that the next startup finds. Raises OSError, StorageError."""
        self.back_up()
        name = f"{self.applied_index}-{self.digest()[:8]}" if self.applied_index else None
        self.files.install_incoming(self.backup_kind, name)
