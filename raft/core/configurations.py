"""Tracks the configuration in force at each index. A configuration takes effect as soon as it is appended.

    base ---- entry ---- entry ---- entry
              ^committed            ^newest: decides votes, commits, reads and the quorum check

The newest entry in the log decides (dissertation 4.1). If another leader replaces that entry, the previous
configuration is in force again (known bug 42). The base represents the compacted part of the log. In an
uncompacted log it is the bootstrap configuration, at index 0.

After a crash all of this is read from the log again (known bug 21).
"""

from collections.abc import Sequence
from typing import NamedTuple

from raft.core.types import LogIndex, Membership, NodeId


class Configuration(NamedTuple):
    """A Membership, and the index of its entry, or of the base."""

    index: LogIndex  # type: ignore[assignment] # shadows tuple.index, which nobody calls
    membership: Membership


class Configurations:
    """The configurations of one log. Never empty, and ordered by index.

    Invariant: `committed` is the last one at or before the commit index given to `commit_to`. Earlier ones
    are dropped as soon as the log drops their entries.

    `initial` is in force at index 0. `known` comes from a StoredLog that begins at `first_index`.
    """

    __slots__ = ("_committed_position", "_history", "committed", "newest")

    newest: Configuration
    """Decides votes, commits, reads and the quorum check, although it may still be rolled back."""
    committed: Configuration
    """The last committed configuration. Identical to `newest` unless a change is in progress."""

    def __init__(
        self,
        initial: Membership,
        known: Sequence[tuple[LogIndex, Membership]],
        first_index: LogIndex,
        commit_index: LogIndex,
    ) -> None:
        self._history = [Configuration(*pair) for pair in known]
        if not self._history or self._history[0].index >= first_index:
            self._history.insert(0, Configuration(0, initial))
        self._committed_position = 0
        self._refresh()
        self.commit_to(commit_index)

    def _refresh(self) -> None:
        self.newest = self._history[-1]
        self.committed = self._history[self._committed_position]

    @property
    def possible(self) -> Sequence[Configuration]:
        """The committed configuration and all later ones, any of which may end up in force."""
        return self._history[self._committed_position :]

    def may_elect(self, node_id: NodeId) -> bool:
        """Whether `node_id` votes in the newest configuration, or in one that a truncation may restore. Until
        the newest is committed, the vote of a member that it removes may be needed, and that member may have
        the longest log."""
        return any(configuration.membership.is_voter(node_id) for configuration in self.possible)

    def at(self, index: LogIndex) -> Configuration:
        """Return the configuration at `index`, which a snapshot there must contain (known bug 22)."""
        for configuration in reversed(self._history):
            if configuration.index <= index:
                return configuration
        return self._history[0]

    def append(self, index: LogIndex, membership: Membership) -> None:
        """Record the MEMBERSHIP entry at `index`. The caller has already truncated from `index` on."""
        self.newest = Configuration(index, membership)
        self._history.append(self.newest)

    def truncate(self, first: LogIndex) -> bool:
        """Record a truncation from `first` on. Return whether it removed a configuration."""
        if self._history[-1].index < first:
            return False
        # The base stays: committed entries are never truncated.
        while len(self._history) > 1 and self._history[-1].index >= first:
            self._history.pop()
        self._refresh()
        return True

    def restore(self, index: LogIndex, membership: Membership) -> None:
        """Reset to `membership`, because a snapshot at `index` replaces the whole log."""
        self._history = [Configuration(index, membership)]
        self._committed_position = 0
        self._refresh()

    def commit_to(self, commit_index: LogIndex) -> bool:
        """Advance to `commit_index`. Return whether the committed configuration changed."""
        position = self._committed_position
        last = len(self._history) - 1
        while position < last and self._history[position + 1].index <= commit_index:
            position += 1
        if position == self._committed_position:
            return False
        self._committed_position = position
        self.committed = self._history[position]
        return True

    def forget(self, first_index: LogIndex) -> None:
        """Drop the configurations that are obsolete now that the log begins at `first_index`."""
        kept = 0
        while kept < self._committed_position and self._history[kept + 1].index < first_index:
            kept += 1
        if kept:
            del self._history[:kept]
            self._committed_position -= kept
