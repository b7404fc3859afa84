"""The configurations of a log, read from its entries, and their quorums.

Only the encoding of MEMBERSHIP entries is shared with the code under test. The core's reported membership and
its quorum logic are not used.
"""

from bisect import bisect_right
from collections.abc import Callable, Sequence

from raft.core.membership_codec import decode_membership
from raft.core.types import Entry, EntryKind, LogIndex, Membership, NodeId

_MEMBERSHIP = int(EntryKind.MEMBERSHIP)


class ConfigurationHistory:
    """The configuration in effect at each index of a log that starts at index 0."""

    __slots__ = ("_indexes", "_memberships")

    def __init__(self, initial: Membership) -> None:
        self._indexes: list[LogIndex] = [0]
        self._memberships = [initial]

    @classmethod
    def of(cls, initial: Membership, log: Sequence[Entry]) -> ConfigurationHistory:
        history = cls(initial)
        history.extend(log)
        return history

    def extend(self, entries: Sequence[Entry]) -> list[Entry]:
        """Append entries, and return the MEMBERSHIP entries among them."""
        changes = [entry for entry in entries if entry[2] == _MEMBERSHIP]
        for entry in changes:
            self._indexes.append(entry.index)
            self._memberships.append(decode_membership(entry.data))
        return changes

    def cut(self, first: LogIndex) -> None:
        """Remove the entries from index `first` on."""
        while len(self._indexes) > 1 and self._indexes[-1] >= first:
            self._indexes.pop()
            self._memberships.pop()

    @property
    def newest(self) -> Membership:
        return self._memberships[-1]

    @property
    def newest_index(self) -> LogIndex:
        """Index of the entry with the newest configuration; 0 if it is the initial one."""
        return self._indexes[-1]

    def at(self, index: LogIndex) -> Membership:
        return self._memberships[bisect_right(self._indexes, index) - 1]

    def index_at(self, index: LogIndex) -> LogIndex:
        """Return the index of the entry whose configuration is in effect at `index`."""
        return self._indexes[bisect_right(self._indexes, index) - 1]

    def since(self, index: LogIndex) -> list[Membership]:
        """Return the configuration at `index`, and all that follow it."""
        return self._memberships[bisect_right(self._indexes, index) - 1 :]


def majority_value(voters: frozenset[NodeId], value: Callable[[NodeId], int]) -> int:
    """Return the highest value that a majority of `voters` has reached."""
    return sorted(map(value, voters), reverse=True)[len(voters) // 2]


def quorum_value(membership: Membership, value: Callable[[NodeId], int]) -> int:
    """Return the highest value that a quorum has reached: a majority of each half, if it is joint
    (dissertation 4.3)."""
    reached = majority_value(membership.voters, value)
    if membership.voters_outgoing:
        reached = min(reached, majority_value(membership.voters_outgoing, value))
    return reached


def described(membership: Membership) -> str:
    """Return a short form of `membership`: 1 2 3 > 1 2 4, learners 5, removed 6."""
    text = _ids(membership.voters)
    if membership.is_joint:
        text = f"{_ids(membership.voters_outgoing)} > {text}" + (
            "" if membership.auto_leave else " (no auto-leave)"
        )
    learners = membership.learners | membership.learners_next
    text += f", learners {_ids(learners)}" if learners else ""
    return text + (f", removed {_ids(membership.removed)}" if membership.removed else "")


def _ids(ids: frozenset[NodeId] | tuple[NodeId, ...]) -> str:
    return " ".join(map(str, sorted(ids)))
