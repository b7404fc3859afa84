"""One member's replica of a state: its versions, its outcomes and its vote, however the state is stored.

Once a member has recorded whether a command succeeded (its *vote*, see votes.py), a replay must have the same
outcome, even if the program has changed. A recorded failure can be enforced by a rollback, but a success
cannot. If such a command now fails, the state is *suspect*, and is neither saved nor sent until comparison.py
resolves the mismatch.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Generator, Sequence
from typing import Any, ClassVar, Final

from raft.core.errors import Refused, StorageError, UpgradeRequired
from raft.core.types import LogIndex
from raft.replicas.digest_history import DigestHistory
from raft.replicas.files import BackupKind, Files, Rebuild
from raft.replicas.outcomes import LISTED_FAILURES_MAX, Outcomes
from raft.replicas.votes import Vote
from raft.runtime.applier import SLICE_ENTRIES_MAX, StateMachineError
from raft.runtime.json_commands import decode_command
from raft.runtime.state_machine import Command, VersionedCommand
from raft.storage.errors import os_reason

type Steps[T] = Generator[None, None, T]
"""Work that yields where the event loop may run."""

NEW_MEMBER: Final = Rebuild("this member is new")

UNSAVED_FAILURES_MAX: Final = LISTED_FAILURES_MAX - 2 * SLICE_ENTRIES_MAX
"""A replay can enforce only the failures that the vote lists. So commands wait for a flush before there are
more since the saved state, and the flush begins at three quarters of that."""


class Replica[F: Files](ABC):
    """One member's state. `version` is that of the program, or 0 if it has none."""

    files: F
    rebuild: Rebuild | None
    """Set while the state must be replaced by another member's."""
    is_switched: bool
    """Whether the SWITCH entry has been applied (switch.py)."""
    switch_level: ClassVar[int]
    """What all members must support before that entry is proposed."""
    save_error: str | None = None
    """Why the state cannot be saved, although the member keeps serving."""

    def __init__(self, version: int, command_version: Callable[[Any], int] | None) -> None:
        self.version = version
        self._command_version = command_version
        self._is_interrupted = False
        """Whether `apply` was interrupted, for example by a MemoryError. The state then corresponds to no
        index, and must not be saved."""
        self.history = DigestHistory()
        self.is_history_lost = False
        """Whether the saved history was corrupt at startup."""
        self.vote = Vote()
        self.has_complete_vote = False
        """False if failures.json is missing or has no `last_index`."""
        self.unrecorded_index: LogIndex = 0
        """If the vote is incomplete, commands up to this index may have been applied but not recorded."""
        self.follows_log = False
        """Whether commands come from a log. If so, some rules hold only after SWITCH (switch.py)."""

    def load(self, files: F) -> None:
        """Load the state, the vote and the markers from a directory. Raises StorageError, UpgradeRequired."""
        self.files = files
        try:
            files.check_kind()
            self._load_state()
            self.vote, self.has_complete_vote = files.read_vote(self.outcomes)
            rebuild, history = files.read_rebuild(), files.read_history()
            files.revoke_trust()
        except OSError as error:
            raise StorageError(f"the state cannot be read: {os_reason(error, files.path)}") from error
        self._require_version(self.state_version)
        self.history, self.is_history_lost = history or DigestHistory(), history is None
        if rebuild is not None:
            files.mark_discarded(rebuild)  # rebuild.json may exist without the `discarded` marker
        # If a new member has a state, it crashed just after receiving it.
        self.rebuild = rebuild if rebuild and (rebuild.applied_index or not self.applied_index) else None
        if not self.has_complete_vote:
            # The failures in an incomplete vote may belong to a state that has diverged or was replaced.
            self.vote = Vote() if self.rebuild else Vote(self.outcomes.continued_by(self.vote.outcomes))

    @abstractmethod
    def _load_state(self) -> None:
        """Switch to the state in `files`, or else to the initial one. Raises OSError, StorageError."""

    def _start_from(self, outcomes: Outcomes, state_version: int) -> None:
        """Record that another state has taken the place of the current one."""
        self.outcomes = outcomes
        self.flushed_index = outcomes.last_index
        """The index of the saved state, from which a restart would replay the log."""
        self._failures: list[LogIndex] = []
        """The failed commands of the batch that is being applied, not yet in `outcomes`."""
        self.state_version = state_version
        """The highest command version applied so far."""
        self.needed_version = 0
        """The version of a snapshot that was too new for this member."""
        self.rebuild = None

    @property
    def applied_index(self) -> LogIndex:
        return self.outcomes.last_index

    @property
    def suspect_index(self) -> LogIndex:
        """The first command whose outcome in this state contradicts the vote; 0 if there is none."""
        return self.outcomes.compare(self.vote.outcomes).different_index

    def agrees_with_vote(self, outcomes: Outcomes) -> bool:
        """Whether `outcomes` match the vote. False if the vote is too far ahead to list these commands."""
        voted = self.vote.outcomes
        return outcomes.last_index >= voted.listed_after and not outcomes.compare(voted).different_index

    def is_refused(self, command: Command) -> bool | None:
        """Whether an applied command has failed in this state. None if that is no longer known."""
        try:
            decode_command(command.data)
        except ValueError:
            return True  # at every member, so it is not part of the vote
        return self._has_failed(command.index)

    def is_repetition(self, command: Command) -> bool:
        """Whether an applied command has only repeated a proposal id."""
        return False

    def _has_failed(self, index: LogIndex) -> bool | None:
        return self.outcomes.has_failed(index) if self.outcomes.covers(index) else None

    def adopt_outcomes(self, index: LogIndex) -> None:
        """Adopt the vote's outcomes up to `index`, where the state has been confirmed as correct."""
        self.outcomes = self.vote.outcomes.through(index).continued_by(self.outcomes)

    @abstractmethod
    def digest_steps(self) -> Steps[str]:
        """Hash the state. No command may be applied meanwhile. The result is empty if it cannot be hashed."""

    # Commands

    def body_of(self, data: bytes) -> bytes:
        """Return a logged command as its caller has passed it to `propose`."""
        return data

    def version_of(self, data: bytes) -> int:
        """Return the version that members need in order to apply a command proposed here."""
        if self._command_version is None:
            return self.version
        version = self._command_version(decode_command(self.body_of(data)))
        if type(version) is not int or not 0 <= version <= self.version:
            raise ValueError(
                f"command_version must return a whole number from 1 to {self.version}, or 0 for a command "
                "that the program had before it had a version"
            )
        return version

    def _require_version(self, version: int) -> None:
        if version > self.version:
            raise UpgradeRequired(f"the state needs version {version} of the program. What to do: upgrade it")

    def apply_some(self, commands: Sequence[Command], applied_index: LogIndex) -> Sequence[object]:
        """Like StateMachine.apply, but it may stop after a slow command, and return fewer results."""
        self._is_interrupted = True
        results: list[object] = []
        for command in commands:
            if results and self._must_pause():
                applied_index = command.index - 1
                break
            version = command.version if type(command) is VersionedCommand else 0
            if version > self.state_version:
                self._require_version(version)
                self.state_version = version
            results.append(self._apply_one(command, command.data, version))
        self._record_outcomes(self.outcomes.followed_by(self._failures, applied_index))
        self._failures, self._is_interrupted = [], False
        return results

    def _record_outcomes(self, outcomes: Outcomes) -> None:
        self.outcomes = outcomes

    def _apply_one(self, command: Command, data: bytes, version: int) -> object:
        try:
            decoded = decode_command(data)
        except ValueError as error:
            return error
        voted = self.vote.outcomes
        was_voted = command.index <= voted.last_index
        must_fail = was_voted and voted.has_failed(command.index)
        may_have_succeeded = not must_fail and (was_voted or command.index <= self.unrecorded_index)
        if 0 < version < self.version and not may_have_succeeded and self._is_newer(decoded, version):
            self._failures.append(command.index)
            return Refused(f"the command is unknown to version {version}, which proposed it")
        try:
            result = self._run(decoded, has_succeeded=not must_fail and voted.covers(command.index))
        except MemoryError:
            raise  # the other members may have had more memory
        except Refused as refusal:
            result = refusal
        except Exception as error:
            return self._fail(command.index, error)
        if isinstance(result, Exception):
            if isinstance(result, MemoryError):
                raise result
            if not self._keeps_refusals:
                return self._fail(command.index, result)
            self._failures.append(command.index)
        elif must_fail:
            message = "the command failed when it was first applied, by a different program"
            return self._fail(command.index, Refused(message))
        return self._keep(command, result)

    @property
    def _keeps_refusals(self) -> bool:
        """Whether the changes of a refused command stay."""
        return False

    def _is_newer(self, command: object, version: int) -> bool:
        try:
            return self._command_version is not None and self._command_version(command) > version
        except MemoryError:
            raise
        except Exception:
            return False  # a malformed command, which is left for `apply` to reject

    def _fail(self, index: LogIndex, error: Exception) -> Exception:
        self._failures.append(index)
        self._roll_back(index)
        return error

    @abstractmethod
    def _run(self, command: object, *, has_succeeded: bool) -> object:
        """Call the user's `apply`. `_keep` or `_roll_back` follows. `has_succeeded` is what the vote says."""

    @abstractmethod
    def _keep(self, command: Command, result: object) -> object:
        """Keep what the command has changed, and return the result for its caller."""

    @abstractmethod
    def _roll_back(self, index: LogIndex) -> None:
        """Undo what the command at `index` has changed."""

    @abstractmethod
    def _must_pause(self) -> bool:
        """Whether this call of `apply_some` has blocked the event loop for long enough."""

    # Durability

    @abstractmethod
    def flush_wanted(self) -> bool: ...

    @abstractmethod
    def flush(self) -> LogIndex: ...

    def is_flush_behind(self) -> bool:
        """Whether commands must wait for the flush in progress."""
        return self.outcomes.failures_after(self.flushed_index) >= UNSAVED_FAILURES_MAX

    def _has_many_failures(self, *, after: LogIndex) -> bool:
        return self.outcomes.failures_after(after) >= UNSAVED_FAILURES_MAX * 3 // 4

    def check_storage(self) -> None:  # noqa: B027 - a state in memory has no faults
        """Raise StorageError if the state could not be read or written."""

    def _check_complete(self) -> None:
        if self._is_interrupted:
            raise StateMachineError("the state corresponds to no log index: a command was interrupted")

    # Replacing the state

    def begin_history(self, index: LogIndex) -> None:
        """Make this the state of a new cluster, whose log begins after `index`."""
        self.is_switched = True
        self.apply_some([], index)

    def discard(self, rebuild: Rebuild) -> None:
        """Durably record that the state must come from another member. Raises StorageError."""
        self.rebuild = rebuild
        self.files.write_rebuild(rebuild)

    def discard_initial_state(self, *, is_new: bool) -> None:
        """On a joined member without a saved state, wait for the cluster's state, since the cluster may have
        started from a different initial state."""
        if is_new and not self.applied_index:
            self.discard(NEW_MEMBER)
        elif self.files.state_error and self.rebuild is None:
            self.rebuild = Rebuild(self.files.state_error)

    def keep_initial_state(self) -> None:
        """Undo `discard_initial_state`."""
        self._save_initial_state()
        self.files.remove_rebuild()
        self.rebuild = None

    @abstractmethod
    def _save_initial_state(self) -> None: ...

    def check_snapshot(self, version: int) -> None:
        """Raise UpgradeRequired if this member cannot use a state of this version that it has received."""
        if version > self.version:
            self.needed_version = version
        self._require_version(version)

    @property
    def backup_kind(self) -> BackupKind:
        differs = self.rebuild is not None or self.suspect_index or self.history.disputers
        return "diverged" if differs else "replaced"

    def back_up(self) -> None:
        """Save the state before it is replaced. Even a state that merely lags may be the last copy in which a
        command had the correct effect. Blocks. Raises StorageError."""
        if self.files.path and self.applied_index:
            try:
                self._back_up()
            except OSError as error:
                raise StorageError(f"state backup failed: {os_reason(error, self.files.path)}") from error

    @abstractmethod
    def _back_up(self) -> None: ...
