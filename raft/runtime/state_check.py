"""The interface for state machines whose members compare their states, as the ready-made ones do.

Raft ensures that all members apply the same commands, but not that the commands have the same effect
everywhere. A state machine that verifies this supplies a StateCheck, which can take a diverged member out of
service. The methods of CheckedMachine are called only by the runtime.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Set
from typing import TYPE_CHECKING

from raft.common.origin import SWITCH_LEVEL
from raft.common.plugins import Plugin
from raft.core.errors import Stopping
from raft.core.messages import Message, StateReport, StateRequest
from raft.core.types import LogIndex, NodeId

if TYPE_CHECKING:
    from raft.runtime.components import Components
    from raft.runtime.parts import Parts
    from raft.runtime.snapshots.snapshots import Snapshots

STATE_MESSAGES = (StateRequest, StateReport)
"""Messages about the state machine, which bypass the core."""


class StateCheck(Plugin):
    """The default check, which trusts the local state and only responds to other members."""

    is_active = False
    mismatched: Set[NodeId] = frozenset()
    """The members whose state differed from this one's when they were last compared."""
    refusal: Callable[[], Stopping] | None = None
    """Creates the error for calls while this member is not serving."""

    def __init__(self, parts: Parts, snapshots: Snapshots | None) -> None:
        self._parts = parts
        self._donor = snapshots

    @property
    def problem(self) -> str | None:
        """Why this member does not serve, or cannot save its state; None if it is healthy."""
        return None

    def on_message(self, message: Message) -> None:
        """Handle one of STATE_MESSAGES."""
        core = self._parts.core.view
        if isinstance(message, StateRequest) and self._donor is not None:
            self._donor.state_requested(message)
        elif isinstance(message, StateReport) and message.vote:
            # The sender compares states, and must not wait for this member's vote.
            head = core.node_id, message.sender, core.term, core.applied_index
            reply = StateReport(*head, 0, "", 0, switch_level=SWITCH_LEVEL)
            self._parts.transport.send([reply])


class CheckedMachine(ABC):
    """A state machine that supplies its own StateCheck. Its callers wait until other members have applied
    their commands."""

    remembers_proposals = False
    """Whether it applies a command with a proposal id only once (raft/common/proposal_ids.py)."""

    @abstractmethod
    def make_check(self, components: Components) -> StateCheck:
        """Return the check for the node that runs this machine."""

    @abstractmethod
    def follow_log(self) -> None:
        """Prepare to replay a log, which may start before the SWITCH marker (raft/common/origin.py)."""

    @abstractmethod
    def apply_switch(self) -> None:
        """Apply the SWITCH marker, which must be the next entry."""

    @abstractmethod
    def use_copy_of(self, source: str, path: str) -> None:
        """Copy a stopped member's state directory to `path`, and use that. Raises OSError, StorageError."""

    @abstractmethod
    def begin_history(self, index: LogIndex) -> None:
        """Make the state that of a new cluster, whose log begins after `index` (recovery.py)."""

    @abstractmethod
    def discard_initial_state(self, *, is_new: bool = True) -> None:
        """Prepare a joining member to fetch another member's state, unless it has a saved state. `is_new` is
        True if its log is empty."""
