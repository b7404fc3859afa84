"""Detects that a data directory was rolled back to an older copy, for example from a backup.

Such a member has forgotten votes and acknowledgements, and cannot detect that on its own. So each start has
an id, which is written to starts.json before any peer sees it. The other members store the last id that they
have seen, and send it back in every handshake. A member that does not find this id in its own file was rolled
back. It must not vote before it has caught up.

    normal --another member remembers a start that is not here--> rolled back --caught up--> normal

An id consists of a number, one higher than that of the previous start, and 32 random bits. A member that was
rolled back reuses numbers, so only whole ids are compared. After it has caught up, all numbers that may have
been lost are *settled*, which means ignored from then on: a member that was offline may remember one of them
for years, and that is then no sign of another rollback. So that its own start is above these, a member that
learns of a rollback takes a new id at once. Otherwise, if it is a copy that has stood in for the original
(raft/transport/copies.py), the original could ignore that id when it returns.

What each crash leaves: an id that no peer has seen; or a member that is rolled back, and remains so.
"""

from __future__ import annotations

from typing import Any, NamedTuple

from raft.core.types import NodeId
from raft.storage.disk import Disk
from raft.storage.errors import CorruptIdentity
from raft.storage.json_file import read_json, write_json

STARTS_NAME = "starts.json"
STARTS_KEPT_MAX = 1024
"""Older starts are forgotten. A peer that reports one of them proves nothing."""

_RANDOM_BITS = 32
LOST_STARTS_MAX = 1 << 16
"""An upper bound on the starts that a stale copy can have lost after the last one that a peer remembers."""
_NUMBER_MAX = 1 << 31
"""No start has a higher number. One that follows a corrupted id would not fit into 64 bits."""


class _Content(NamedTuple):
    starts: tuple[int, ...] = ()
    """The last starts, the newest at the end."""
    settled: int = 0
    """An unknown start up to this number proves nothing."""
    lost: int = 0
    """The highest number of a forgotten start if this member was rolled back, else 0."""
    inodes: tuple[int, ...] = ()
    """The inode numbers of the directory and two of its files, or of the original if this is a copy. Empty if
    unknown."""
    others: tuple[tuple[NodeId, int], ...] = ()
    """The last known start of each other member."""

    def with_start(self, start: int) -> _Content:
        settled = self.settled
        if len(self.starts) >= STARTS_KEPT_MAX:
            settled = max(settled, self.starts[0] >> _RANDOM_BITS)
        return self._replace(starts=(*self.starts, start)[-STARTS_KEPT_MAX:], settled=settled)


class Starts:
    """The content of starts.json."""

    def __init__(self, disk: Disk, directory: str, known: _Content) -> None:
        self._disk = disk
        self._directory = directory
        self._known = known
        self._inodes: tuple[int, ...] = ()
        self.is_copied = False
        """Whether this start found different inode numbers than before, which means that the directory is a
        copy."""

    @classmethod
    def read(cls, disk: Disk, directory: str) -> Starts:
        """Load starts.json. Raises CorruptIdentity, FormatTooNew, OSError."""
        try:
            content = read_json(disk, directory, STARTS_NAME)
        except FileNotFoundError:
            return cls(disk, directory, _Content())
        try:
            return cls(disk, directory, _decode(content))
        except (KeyError, TypeError, ValueError, AttributeError) as error:
            path = f"{directory}/{STARTS_NAME}"
            raise CorruptIdentity(path, f"a field is missing or wrong ({error})") from None

    @property
    def own(self) -> int:
        """The id of the current start, or 0 before `begin`."""
        return self._known.starts[-1] if self._known.starts else 0

    @property
    def previous(self) -> int:
        """The id of the start before that, or 0."""
        return self._known.starts[-2] if len(self._known.starts) > 1 else 0

    @property
    def is_rolled_back(self) -> bool:
        return self._known.lost > 0

    def begin(self, random_bits: int, inodes: tuple[int, ...] = ()) -> None:
        """Persist a new start id, with 32 random bits. `inodes` are numbers that differ in every copy of the
        directory. A copy keeps `is_copied` set, also across restarts, until `trust_copy`. Blocks. Raises
        OSError."""
        known = self._known
        self._inodes = inodes
        self.is_copied = bool(known.inodes and inodes and known.inodes != inodes)
        last = known.starts[-1] >> _RANDOM_BITS if known.starts else 0
        start = max(last, known.settled) + 1 << _RANDOM_BITS | random_bits
        known = known.with_start(start)
        self._write(known if self.is_copied else known._replace(inodes=inodes))

    def trust_copy(self) -> None:
        """Accept a copied directory: members that know a later start had time to say so. Blocks. Raises
        OSError."""
        self._write(self._known._replace(inodes=self._inodes))
        self.is_copied = False

    def peer_remembers(self, start: int) -> bool:
        """Check `start`, the last start id of this member that a peer has seen. Return whether it is the
        first proof that the directory was rolled back. If so, blocks to persist that. Raises OSError."""
        known = self._known
        number = start >> _RANDOM_BITS
        if not max(known.settled, known.lost) < number <= _NUMBER_MAX or start in known.starts:
            return False
        above_lost = number + LOST_STARTS_MAX + 1 << _RANDOM_BITS | self.own % (1 << _RANDOM_BITS)
        self._write(known._replace(lost=number).with_start(above_lost))
        return not known.lost

    def lost_since_start(self) -> None:
        """Record that data written since the current start was lost. Blocks. Raises OSError."""
        if not self._known.lost:
            self._write(self._known._replace(lost=self.own >> _RANDOM_BITS))

    def caught_up(self) -> None:
        """Record that this member has caught up. Blocks. Raises OSError."""
        known = self._known
        if known.lost:
            self._write(known._replace(lost=0, settled=known.lost + LOST_STARTS_MAX))

    def last_start_of(self, node_id: NodeId) -> int:
        """Return the last known start of another member, or 0."""
        return dict(self._known.others).get(node_id, 0)

    def remember(self, node_id: NodeId, start: int) -> None:
        """Persist the current start id of a peer. Blocks if it is new. Raises OSError."""
        if self.last_start_of(node_id) != start:
            others = {**dict(self._known.others), node_id: start}
            self._write(self._known._replace(others=tuple(sorted(others.items()))))

    def _write(self, known: _Content) -> None:
        content = {
            "starts": [f"{start:x}" for start in known.starts],
            "settled": known.settled,
            "lost": known.lost,
            "place": list(known.inodes),
            "others": {f"{node_id:x}": f"{start:x}" for node_id, start in known.others},
        }
        write_json(self._disk, self._directory, STARTS_NAME, content)
        self._known = known


def _decode(content: dict[str, Any]) -> _Content:
    numbers = (content["settled"], content["lost"], *content["place"])
    if not all(isinstance(number, int) and number >= 0 for number in numbers):
        raise ValueError("a number is invalid")
    starts = tuple(int(start, 16) for start in content["starts"])
    others = tuple((int(node_id, 16), int(start, 16)) for node_id, start in content["others"].items())
    return _Content(starts, content["settled"], content["lost"], tuple(content["place"]), others)
