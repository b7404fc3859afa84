"""Value types shared by all layers of the library.

Types that are created for each log entry are named tuples, since a frozen dataclass takes five times as long
to create. The others are frozen dataclasses.

Source: Ongaro and Ousterhout, "In Search of an Understandable Consensus Algorithm (extended
version)", Figure 2; Ongaro's dissertation, chapters 3 to 6.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from enum import IntEnum
from typing import NamedTuple, Protocol
from zlib import crc32

from raft.core.acks.types import NO_ACKS, AckPolicy, AckSettings

NodeId = int
"""Identifies a member permanently. Never 0, never used twice (known bug 47). 1 .. 2**64 - 1."""

type Labels = tuple[tuple[str, str], ...]
"""Labels of a member, e.g. (("zone", "dr"),): sorted by name, each name once."""

Term = int
"""A period with at most one leader. 0 before the first election."""

LogIndex = int
"""Position in the log. The first entry has index 1; 0 is the position before it."""

NO_NODE: NodeId = 0
"""Used where there is no node: no vote was given, no leader is known."""


class EntryKind(IntEnum):
    """What an entry is for. The values are on disk and on the wire: never renumber."""

    COMMAND = 0
    """A command of the user's state machine."""
    NOOP = 1
    """An empty entry, with which a new leader commits the entries of earlier terms (paper 5.4.2, 8). The
    first one of a term contains the id of the leader's run."""
    MEMBERSHIP = 2
    """A change of the configuration (dissertation chapter 4)."""
    CONTROL = 3
    """Reserved for the library's own settings. Ack policies never delay it."""


class Entry(NamedTuple):
    """One entry of the replicated log. Immutable: it is encoded once, and all layers share it."""

    index: LogIndex  # type: ignore[assignment] # shadows tuple.index, which nobody calls
    term: Term
    kind: int
    """An EntryKind, as a plain int, because enum members are slow to create."""
    data: bytes


ENTRY_OVERHEAD_BYTES = 32
"""The per-entry overhead counted by all byte limits, for the header on the wire and on disk."""


def entry_bytes(entry: Entry) -> int:
    """Return the size of `entry` as counted by byte limits."""
    return len(entry.data) + ENTRY_OVERHEAD_BYTES


def entries_bytes(entries: Sequence[Entry]) -> int:
    """Return the sum of `entry_bytes`, inlined because each entry is counted about ten times on its way
    through three members."""
    size = ENTRY_OVERHEAD_BYTES * len(entries)
    for entry in entries:
        size += len(entry[3])
    return size


def entry_checksum(entry: Entry) -> int:
    """Return 32 bits that almost certainly differ if term, kind or data differ."""
    return crc32(entry[3], (entry[1] << 2 | entry[2]) & 0xFFFF_FFFF)


class LogPosition(NamedTuple):
    """A log position, ordered by term first, then index (paper 5.4.1, "up-to-date")."""

    term: Term
    index: LogIndex  # type: ignore[assignment]


class HardState(NamedTuple):
    """What must survive a crash besides the log (paper Figure 2, persistent state).

    `commit_index` is a hint that saves waiting after a restart. It need not be synced, and is limited to the
    log's end when it is read back (known bug 17).
    """

    term: Term = 0
    voted_for: NodeId = NO_NODE
    commit_index: LogIndex = 0


def _majority_index(voters: frozenset[NodeId], acked: Mapping[NodeId, int]) -> int:
    # Sorted here, not by the caller: elsewhere, unsorted progress led to commits without a quorum (known bug
    # 8, openraft #1802).
    indexes = sorted([acked.get(voter, 0) for voter in voters])
    return indexes[(len(indexes) - 1) // 2]


@dataclass(frozen=True, slots=True)
class Membership:
    """A configuration (dissertation 4.3). It is joint while `voters_outgoing` is not empty.

    Invariants: `voters` is not empty once the cluster has been bootstrapped; voters and learners are
    disjoint; `learners_next` is a subset of `voters_outgoing` and has no voters; no member is among
    `removed`.
    """

    voters: frozenset[NodeId] = frozenset()
    learners: frozenset[NodeId] = frozenset()
    voters_outgoing: frozenset[NodeId] = frozenset()
    learners_next: frozenset[NodeId] = frozenset()
    auto_leave: bool = False
    details: tuple[tuple[NodeId, bytes], ...] = ()
    """The runtime's data about each member, such as addresses, by id. Opaque to the core."""
    removed: tuple[NodeId, ...] = ()
    """Ids of removed members, in the order of their removal. They are never used again (known bug 47)."""
    labels: tuple[tuple[NodeId, Labels], ...] = ()
    """By id, the labels of members that have any. The rules of ack policies refer to them."""
    ack: AckSettings = NO_ACKS
    command_kinds: tuple[int, ...] = ()
    """The allowed command kinds beyond those of the application's first release, in ascending order. The
    application chooses the numbers, and a kind is never removed."""

    def __post_init__(self) -> None:
        if self.learners & (self.voters | self.voters_outgoing):
            raise ValueError("a learner cannot also be a voter")
        if not self.learners_next <= self.voters_outgoing - self.voters:
            raise ValueError("learners_next must be outgoing voters that do not stay")
        if self.auto_leave and not self.voters_outgoing:
            raise ValueError("auto_leave requires a joint configuration")
        if NO_NODE in self.members:
            raise ValueError("0 is not a node id")
        if not self.members.isdisjoint(self.removed):
            raise ValueError("a removed id cannot be a member")

    @property
    def is_joint(self) -> bool:
        return bool(self.voters_outgoing)

    @property
    def members(self) -> frozenset[NodeId]:
        """All nodes that receive the log."""
        return self.voters | self.voters_outgoing | self.learners

    def is_voter(self, node_id: NodeId) -> bool:
        return node_id in self.voters or node_id in self.voters_outgoing

    def quorum_index(self, acked: Mapping[NodeId, int]) -> int:
        """Return the highest number that a quorum has acknowledged, such as a log index; 0 if none has.

        `acked` gives the highest number that each member has acknowledged. A joint configuration decides only
        when both of its halves do (dissertation 4.3).
        """
        if not self.voters:
            return 0
        index = _majority_index(self.voters, acked)
        if self.voters_outgoing:
            index = min(index, _majority_index(self.voters_outgoing, acked))
        return index

    def has_quorum(self, members: Iterable[NodeId]) -> bool:
        """Whether `members` include a quorum."""
        return self.quorum_index(dict.fromkeys(members, 1)) == 1

    def details_of(self, node_id: NodeId) -> bytes:
        """Return the details of a member, b"" if there are none."""
        return next((data for member, data in self.details if member == node_id), b"")


@dataclass(frozen=True, slots=True)
class MembershipChange:
    """A requested configuration change, applied atomically. Members that it does not name are unchanged.

    A learner among `voters` is promoted, a voter among `learners` is demoted. If `leaves` is set, the change
    must contain nothing else: it ends a joint configuration that has no `auto_leave`.
    """

    voters: frozenset[NodeId] = frozenset()
    learners: frozenset[NodeId] = frozenset()
    removes: frozenset[NodeId] = frozenset()
    details: tuple[tuple[NodeId, bytes], ...] = ()
    """Details of members that are added, or new details of members that stay. If other members have details,
    a new member needs some too, or the change is refused as UNKNOWN_MEMBER."""
    labels: tuple[tuple[NodeId, Labels], ...] = ()
    """The new labels of these members, which replace all former ones. They affect no quorum."""
    ack: AckPolicy | None = None
    """The new ack policy; None keeps the current one. The state resets to SYNC unless only timings change.
    Cannot be combined with other changes."""
    ack_before: AckPolicy | None = None
    """With `ack`: the policy from which it was derived. If the policy has changed meanwhile, the change is
    refused as ACKS_CHANGED. This prevents lost updates between concurrent edits."""
    command_kinds: tuple[int, ...] = ()
    """Additional command kinds to allow in the log. Cannot be combined with other changes."""
    auto_leave: bool = True
    """Whether to leave a joint configuration automatically once it is committed."""
    leaves: bool = False
    is_strict: bool = True
    """Refuse the change if the recently active voters would not form a majority after it."""
    retires: frozenset[NodeId] = frozenset()
    """Ids of non-members to record as removed."""


@dataclass(frozen=True, slots=True)
class SnapshotMeta:
    """The part of the log that a snapshot replaces: everything through `index`, whose entry had `term`."""

    index: LogIndex
    term: Term
    membership: Membership
    """The configuration at `index`, not the newest one (known bug 22)."""


class LogReader(Protocol):
    """The core's view of the *stable* log: everything that was durable at the last publish.

    Reads are synchronous, and may go to the disk: the core itself keeps recent entries in memory. The core
    cannot write through this interface: writing is an effect, a `StorageAppend`. Etcd's Storage interface is
    divided in the same way.
    """

    @property
    def first_index(self) -> LogIndex:
        """Index of the first entry kept; last_index + 1 if none is."""

    @property
    def last_index(self) -> LogIndex:
        """Index of the last stable entry; first_index - 1 if none is."""

    def term(self, index: LogIndex) -> Term:
        """Return the term of the entry at `index`, valid on [first_index - 1, last_index].

        Raises Compacted below, Unavailable above.
        """

    def entries(self, low: LogIndex, high: LogIndex, bytes_max: int) -> Sequence[Entry]:
        """Return entries [low, high), limited to `bytes_max` (by `entry_bytes`) but at least one.

        Raises Compacted if low < first_index, Unavailable if high > last_index + 1.
        """


class StoredLog(LogReader, Protocol):
    """A log from which a core can start."""

    def memberships(self) -> Sequence[tuple[LogIndex, Membership]]:
        """Return the configurations that the log knows, oldest first: the one at first_index - 1, if dropped
        entries or a snapshot contained one, and that of each MEMBERSHIP entry. This is called once, at
        startup."""
