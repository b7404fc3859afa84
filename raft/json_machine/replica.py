"""One member's replica of a JsonMachine's state.

The state is held in memory. Its *image* (a checkpoint) serves as the file on disk, as the snapshot for other
members, and as the rollback point when a command fails halfway.

Once a member has recorded whether a command succeeded (its *vote*, see votes.py), a replay must have the same
outcome, even if the program has changed. A recorded failure can be enforced by a rollback, but a success
cannot. If such a command now fails, the state is *suspect*, and is neither saved nor sent until comparison.py
resolves the mismatch.

A state that cannot be encoded does not stop the member, because all members would stop at once, and again
after each restart. The last image and the log after it are kept until a command removes the bad value.
"""

from __future__ import annotations

import copy
import logging
from collections.abc import Callable, Sequence
from contextlib import suppress
from threading import Lock
from typing import Any, Final

from raft.core.errors import Refused, StorageError, UpgradeRequired
from raft.core.types import LogIndex
from raft.json_machine.defaultdicts import Defaultdicts
from raft.json_machine.digest import Steps, digest_steps
from raft.json_machine.digest_history import DigestHistory
from raft.json_machine.encoding import SCALARS, UnsupportedState, encode_state
from raft.json_machine.files import Files, Image, Rebuild
from raft.json_machine.outcomes import Outcomes
from raft.json_machine.votes import Vote
from raft.runtime.applier import StateMachineError
from raft.runtime.json_commands import decode_command
from raft.runtime.state_machine import Command, VersionedCommand
from raft.storage.errors import os_reason

logger = logging.getLogger(__name__)


COMMAND_OVERHEAD_BYTES: Final = 256
"""The fixed cost of a command in memory and replay time, expressed in bytes."""

REDO_BYTES_MAX: Final = 1024 * 1024
"""The limit for commands kept since the last image: at least 4,000 small ones. They are replayed at startup,
and after a command fails. If the state is larger, the limit is twice the state's size, to amortize the cost
of images."""

ROLLBACK_BYTES_MAX: Final = 1024 * 1024
"""How much state the rollbacks in one `apply` may decode (about 10 ms) before yielding to the event loop, so
that a burst of refusals does not delay heartbeats."""

ROLLBACKS_PER_FLUSH_MAX: Final = 256
"""A restart repeats all rollbacks since the last flush, so their number is limited even for small
commands."""

NEW_MEMBER: Final = Rebuild("this member is new")


class Replica[S]:
    """One member's state, with its checkpoint and the commands applied since. The arguments are those of
    JsonMachine, except that `version` is 0 if there is none."""

    rebuild: Rebuild | None
    """Set while the state must be replaced by another member's."""

    def __init__(
        self,
        apply: Callable[[S, Any], object],
        state: S,
        version: int,
        command_version: Callable[[Any], int] | None,
    ) -> None:
        self._function = apply
        self.version = version
        self._command_version = command_version
        self.files = Files("")
        self._lock = Lock()
        """Held while the state is changed, or written as JSON by the thread of `flush`."""
        self._is_interrupted = False
        """Whether `apply` was interrupted, for example by a MemoryError. The state then corresponds to no
        index, and a `flush` that has waited for the lock must not write it."""
        self._initial_image = Image(Outcomes(), encode_state(state))
        self._flush_after_bytes = 1
        self._unflushed_rollbacks = 0
        self.defaultdicts = Defaultdicts()
        self.history = DigestHistory()
        self.is_history_lost = False
        """Whether the saved history was corrupt at startup."""
        self.vote = Vote()
        self.has_complete_vote = False
        """False if failures.json is missing or has no `last_index`."""
        self.unrecorded_index: LogIndex = 0
        """If the vote is incomplete, commands up to this index may have been applied but not recorded."""
        self.follows_log = False
        """Whether commands come from a log. If so, refusals are rolled back only after SWITCH (switch.py)."""
        self.use(self._initial_image)

    def load(self, path: str) -> None:
        """Load the image, the vote and the markers from a directory. Raises StorageError, UpgradeRequired."""
        self.files = files = Files(path)
        try:
            image = files.read_image() or self._initial_image
            self.vote, self.has_complete_vote = files.read_vote(image.outcomes)
            rebuild, history = files.read_rebuild(), files.read_history()
            files.revoke_trust()
        except OSError as error:
            raise StorageError(f"the state cannot be read: {os_reason(error, path)}") from error
        self._require_version(image.version)
        self.use(image)
        self.history, self.is_history_lost = history or DigestHistory(), history is None
        if rebuild is not None:
            files.mark_discarded(rebuild)  # rebuild.json may exist without the `discarded` marker
        # If a new member has an image, it crashed just after receiving it.
        self.rebuild = rebuild if rebuild and (rebuild.applied_index or not image.applied_index) else None
        if not self.has_complete_vote:
            # The failures in an incomplete vote may belong to a state that has diverged or was replaced.
            self.vote = Vote() if self.rebuild else Vote(image.outcomes.continued_by(self.vote.outcomes))

    def use(self, image: Image) -> None:
        """Switch to an image that is already on disk."""
        self.state: S = image.state.decode()
        self.outcomes = image.outcomes
        self._failures: list[LogIndex] = []
        """The failed commands of the batch that is being applied, not yet in `outcomes`."""
        self.state_version = image.version
        """The highest command version applied so far."""
        self.is_switched = image.is_switched
        self.needed_version = 0
        """The version of a snapshot that was too new for this member."""
        self.rebuild = None
        self._digest: str | None = None
        self._set_image(image)

    def use_copy(self, image: Image) -> None:
        """Switch to an image that another member has sent."""
        self.use(image)
        self.history = DigestHistory()

    def _set_image(self, image: Image) -> None:
        self._image = image
        self._redo_log: list[bytes] = []
        """The commands since the image that were not rolled back."""
        self._redo_bytes = self._retry_after_bytes = self._replayed_bytes = 0
        self.save_error: str | None = None
        self._search_defaultdicts()

    def _search_defaultdicts(self) -> None:
        self.defaultdicts.search(self.state if self._image.state.is_tagged else None)

    @property
    def applied_index(self) -> LogIndex:
        return self.outcomes.last_index

    @property
    def suspect_index(self) -> LogIndex:
        """The first command whose outcome in this state contradicts the vote; 0 if there is none."""
        return self.outcomes.compare(self.vote.outcomes).different_index

    @property
    def image_bytes(self) -> int:
        return len(self._image.state.text)

    @property
    def batch_commands_max(self) -> int:
        return max(1, ROLLBACK_BYTES_MAX // self.image_bytes)

    def agrees_with_vote(self, outcomes: Outcomes) -> bool:
        """Whether `outcomes` match the vote. False if the vote is too far ahead to list these commands."""
        voted = self.vote.outcomes
        return outcomes.last_index >= voted.listed_after and not outcomes.compare(voted).different_index

    # Commands

    def version_of(self, data: bytes) -> int:
        """Return the version that members need in order to apply a command proposed here."""
        if self._command_version is None:
            return self.version
        version = self._command_version(decode_command(data))
        if type(version) is not int or not 0 <= version <= self.version:
            raise ValueError(
                f"command_version must return a whole number from 1 to {self.version}, or 0 for a command "
                "that the program had before it had a version"
            )
        return version

    def _require_version(self, version: int) -> None:
        if version > self.version:
            raise UpgradeRequired(f"the state needs version {version} of the program. What to do: upgrade it")

    def apply(self, commands: Sequence[Command], applied_index: LogIndex) -> Sequence[object]:
        with self._lock, self.defaultdicts.applying():
            self._is_interrupted = True
            results = [self._apply_one(command) for command in commands]
            self.outcomes, self._failures = self.outcomes.followed_by(self._failures, applied_index), []
            if commands:
                self._digest = None
            self._is_interrupted = False
        return results

    def _apply_one(self, command: Command) -> object:
        version = command.version if type(command) is VersionedCommand else 0
        if version > self.state_version:
            self._require_version(version)
            self.state_version = version
        try:
            decoded = decode_command(command.data)
        except ValueError as error:
            return error
        voted = self.vote.outcomes
        must_fail = voted.has_failed(command.index)
        may_have_succeeded = not must_fail and command.index <= max(voted.last_index, self.unrecorded_index)
        if 0 < version < self.version and not may_have_succeeded and self._is_newer(decoded, version):
            self._failures.append(command.index)
            return Refused(f"the command is unknown to version {version}, which proposed it")
        try:
            result = self._function(self.state, decoded)
        except MemoryError:
            raise  # the other members may have had more memory
        except Refused as refusal:
            result = refusal
        except Exception as error:
            self._roll_back(command.index)
            return error
        if isinstance(result, Exception):
            if self.is_switched or not self.follows_log:
                self._roll_back(command.index)
                return result
            self._failures.append(command.index)
        elif must_fail:
            self._roll_back(command.index)
            return Refused("the command failed when it was first applied, by a different program")
        # Before SWITCH, a refused command keeps its changes, so it is logged for replay too. Otherwise a
        # later rollback would undo those changes, but only at members whose image predates the command.
        self._redo_log.append(command.data)
        self._redo_bytes += len(command.data) + COMMAND_OVERHEAD_BYTES
        if type(result) in SCALARS or isinstance(result, Exception) or not command.is_awaited:
            return result
        try:
            return copy.deepcopy(result)  # it may be a part of the state, which the next command changes
        except Exception:  # never fatal: the other members do not copy this result, and keep running
            kind = type(result).__name__
            return TypeError(f"the command was applied, but its result, a {kind}, cannot be copied")

    def _is_newer(self, command: object, version: int) -> bool:
        try:
            return self._command_version is not None and self._command_version(command) > version
        except Exception:
            return False  # a malformed command, which is left for `apply` to reject

    def _roll_back(self, index: LogIndex) -> None:
        """Record that the command at `index` failed, and undo whatever it has changed."""
        self._failures.append(index)
        self.state = self._image.state.decode()
        for data in self._redo_log:
            with suppress(Refused):
                self._function(self.state, decode_command(data))
        self._unflushed_rollbacks += 1
        self._replayed_bytes += self._redo_bytes
        if self._replayed_bytes > self.image_bytes and self._redo_bytes > self._retry_after_bytes:
            self._refresh_image(self.outcomes.followed_by(self._failures, index))  # speeds up later rollbacks
        else:
            self._search_defaultdicts()

    # Digests

    def digest(self) -> str:
        """Hash the state without yielding. Raises UnsupportedState."""
        steps = digest_steps(self.state, self.defaultdicts)
        try:
            while True:
                next(steps)
        except StopIteration as done:
            return str(done.value)

    def digest_steps(self) -> Steps[str]:
        """Hash the state in steps, or return the cached digest. No command may be applied meanwhile. The
        result is empty if the state cannot be hashed."""
        state = self.state
        try:
            digest = self._digest or (yield from digest_steps(state, self.defaultdicts))
        except UnsupportedState as error:
            self._record_unsupported(error)
            return ""
        except RuntimeError:
            logger.error("the state has changed outside of `apply`. Treat `state` as read-only")
            return ""
        if self.state is state:  # a snapshot may have replaced the state between steps
            self._digest, self.save_error = digest, None
        return digest

    def adopt_outcomes(self, index: LogIndex) -> None:
        """Adopt the vote's outcomes up to `index`, where the state has been confirmed as correct."""
        with self._lock:
            self.outcomes = self.vote.outcomes.through(index).continued_by(self.outcomes)

    # Durability

    def flush_wanted(self) -> bool:
        bytes_max = max(self._flush_after_bytes, 2 * self.image_bytes, self._retry_after_bytes)
        is_due = self._redo_bytes >= bytes_max or self._unflushed_rollbacks >= ROLLBACKS_PER_FLUSH_MAX
        return is_due and not self.suspect_index

    def flush(self) -> LogIndex:
        self._unflushed_rollbacks = 0
        if not self.files.path or self.rebuild is not None:
            return 0
        image = self.take_image()
        if not self.agrees_with_vote(image.outcomes):
            return 0  # keep the saved image, so that the correct program can replay the log on it
        if not image.applied_index:
            return 0  # the initial state must not take the place of an image that is missing or damaged
        # Flush early at first, to detect quickly if the state cannot be saved.
        self._flush_after_bytes = min(4 * self._flush_after_bytes, REDO_BYTES_MAX)
        self.files.write_image(image)
        return image.applied_index

    def take_image(self) -> Image:
        """Return an image of the current state, or the last one if the state cannot be encoded."""
        with self._lock:
            if self._is_interrupted:
                raise StateMachineError("the state corresponds to no log index: a command was interrupted")
            if self._image.outcomes != self.outcomes:
                self._refresh_image(self.outcomes)
            return self._image

    def _refresh_image(self, outcomes: Outcomes) -> None:
        try:
            state = encode_state(self.state, self.defaultdicts)
            self._set_image(Image(outcomes, state, self.state_version, self.is_switched))
        except UnsupportedState as error:
            self._retry_after_bytes = self._redo_bytes + max(self._redo_bytes // 4, self._flush_after_bytes)
            self._record_unsupported(error)

    def _record_unsupported(self, error: UnsupportedState) -> None:
        message = f"{error}, so it cannot be saved. The log and memory use grow until a command fixes it"
        if message != self.save_error:
            self.save_error = message
            logger.error("%s", message)

    # Replacing the state

    def discard(self, rebuild: Rebuild) -> None:
        """Durably record that the state must come from another member. Raises StorageError."""
        self.rebuild = rebuild
        self.files.write_rebuild(rebuild)

    def discard_initial_state(self, *, is_new: bool) -> None:
        """On a joined member without an image, wait for the cluster's state, since the cluster may have
        started from a different initial state."""
        if is_new and not self.applied_index:
            self.discard(NEW_MEMBER)
        elif self.files.image_error and self.rebuild is None:
            self.rebuild = Rebuild(self.files.image_error)

    def keep_initial_state(self) -> None:
        """Undo `discard_initial_state`."""
        self.files.write_image(self._initial_image)
        self.files.remove_rebuild()
        self.rebuild = None

    def check_snapshot(self, image: Image) -> None:
        """Raise UpgradeRequired if this member cannot use a state that it has received."""
        if image.version > self.version:
            self.needed_version = image.version
        self._require_version(image.version)

    def back_up(self) -> None:
        """Back up the state before it is replaced. Even a state that merely lags may be the last copy in
        which a command had the correct effect. Blocks. Raises StorageError."""
        if self.files.path and self.applied_index:
            differs = self.rebuild is not None or self.suspect_index or self.history.disputers
            try:
                self.files.back_up(self.take_image(), "diverged" if differs else "replaced")
            except OSError as error:
                raise StorageError(f"state backup failed: {os_reason(error, self.files.path)}") from error
