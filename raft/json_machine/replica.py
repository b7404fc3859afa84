"""One member's replica of a JsonMachine's state.

The state is held in memory. Its *image* (a checkpoint) serves as the file on disk, as the snapshot for other
members, and as the rollback point when a command fails halfway.

A state that cannot be encoded does not stop the member, because all members would stop at once, and again
after each restart. The last image and the log after it are kept until a command removes the bad value.
"""

import copy
import logging
from collections.abc import Callable, Sequence
from contextlib import suppress
from threading import Lock
from typing import Any, Final

from raft.common.origin import ROLLBACK_LEVEL
from raft.core.errors import Refused
from raft.core.types import LogIndex
from raft.json_machine.defaultdicts import Defaultdicts
from raft.json_machine.digest import digest_steps
from raft.json_machine.images import Image, ImageFiles
from raft.replicas.digest_history import DigestHistory
from raft.replicas.encoding import SCALARS, UnsupportedState, encode_state
from raft.replicas.outcomes import Outcomes
from raft.replicas.replica import Replica, Steps
from raft.runtime.json_commands import decode_command
from raft.runtime.state_machine import Command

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


class JsonReplica[S](Replica[ImageFiles]):
    """One member's state, with its checkpoint and the commands applied since."""

    switch_level = ROLLBACK_LEVEL

    def __init__(
        self,
        apply: Callable[[S, Any], object],
        state: S,
        version: int,
        command_version: Callable[[Any], int] | None,
    ) -> None:
        super().__init__(version, command_version)
        self._function = apply
        self.files = ImageFiles("")
        self._lock = Lock()
        """Held while the state is changed, or written as JSON by the thread of `flush`."""
        self._initial_image = Image(Outcomes(), encode_state(state))
        self._flush_after_bytes = 1
        self._unflushed_rollbacks = 0
        self._rolled_back_bytes = 0
        """How much state the rollbacks of the current batch have decoded."""
        self.defaultdicts = Defaultdicts()
        self.use(self._initial_image)

    def _load_state(self) -> None:
        self.use(self.files.read_image() or self._initial_image)

    def use(self, image: Image) -> None:
        """Switch to an image that is already on disk."""
        self.state: S = image.state.decode()
        self._start_from(image.outcomes, image.version)
        self.is_switched = image.is_switched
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
        self.save_error = None
        self._search_defaultdicts()

    def _search_defaultdicts(self) -> None:
        self.defaultdicts.search(self.state if self._image.state.is_tagged else None)

    @property
    def image_bytes(self) -> int:
        return len(self._image.state.text)

    # Commands

    def apply_some(self, commands: Sequence[Command], applied_index: LogIndex) -> Sequence[object]:
        with self._lock, self.defaultdicts.applying():
            self._rolled_back_bytes = 0
            if commands:
                self._digest = None
            return super().apply_some(commands, applied_index)

    def _must_pause(self) -> bool:
        return self._rolled_back_bytes > max(0, ROLLBACK_BYTES_MAX - self.image_bytes)

    @property
    def _keeps_refusals(self) -> bool:
        return self.follows_log and not self.is_switched

    def _run(self, command: object, *, has_succeeded: bool) -> object:
        return self._function(self.state, command)

    def _keep(self, command: Command, result: object) -> object:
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

    def _roll_back(self, index: LogIndex) -> None:
        self._rolled_back_bytes += self.image_bytes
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
        with self._lock:
            super().adopt_outcomes(index)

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
            self._check_complete()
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

    def _save_initial_state(self) -> None:
        self.files.write_image(self._initial_image)

    def _back_up(self) -> None:
        self.files.back_up(self.take_image(), self.backup_kind)
