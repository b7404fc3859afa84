"""Detects that a data directory was rolled back to an older copy, for example from a backup.

Such a member has forgotten votes and acknowledgements, and cannot detect that on its own. Each start of the
process therefore gets a *start id*, which is written to starts.json before any peer sees it. Peers store the
last id that they have seen, and send it back in every handshake. If a member does not find that id in its own
file, it was rolled back, and must not vote until it has caught up.

    normal --a peer reports an unknown start id--> rolled back --caught up--> normal

A start id consists of a sequence number and 32 random bits. A rolled-back member reuses sequence numbers, so
the random bits are compared too. Once the member has caught up, it ignores all sequence numbers that it may
have lost, which are then called *settled*. Otherwise a long-offline peer could report one of them, and
trigger a false alarm. On learning of a rollback, a member immediately switches to an id above that range. It
may be a copy that is standing in for the original (raft/transport/copies.py), and the original must not
ignore the copy's id when it returns.

A crash is harmless: it leaves an id that no peer has seen, and a rolled-back member stays marked as such.
"""

from typing import Any, NamedTuple

from raft.core.types import NodeId
from raft.storage.disk import Disk
from raft.storage.errors import CorruptIdentity
from raft.storage.json_file import read_json, write_json

STARTS_NAME = "starts.json"
START_HISTORY_MAX = 1024
"""Older start ids are forgotten, and ignored if a peer reports them."""

_RANDOM_BITS = 32
LOST_STARTS_MAX = 1 << 16
"""An upper bound on how many more times a member may have started after the last start that a peer knows
of."""
_NUMBER_MAX = 1 << 31
"""The highest valid start number. Incrementing a corrupt id could overflow 64 bits."""


class _StartsState(NamedTuple):
    starts: tuple[int, ...] = ()
    """The most recent start ids, oldest first."""
    settled: int = 0
    """Unknown start ids up to this number are ignored."""
    lost: int = 0
    """If this member was rolled back, the highest sequence number that it is known to have lost. Otherwise
    0."""
    inodes: tuple[int, ...] = ()
    """The inode numbers of the directory and two of its files, or of the original if this is a copy. Empty if
    unknown."""
    others: tuple[tuple[NodeId, int], ...] = ()
    """The last known start of each other member."""

    def with_start(self, start: int) -> _StartsState:
        settled = self.settled
        if len(self.starts) >= START_HISTORY_MAX:
            settled = max(settled, self.starts[0] >> _RANDOM_BITS)
        return self._replace(starts=(*self.starts, start)[-START_HISTORY_MAX:], settled=settled)


class Starts:
    """The content of starts.json."""

    def __init__(self, disk: Disk, directory: str, state: _StartsState) -> None:
        self._disk = disk
        self._directory = directory
        self._state = state
        self._inodes: tuple[int, ...] = ()
        self.is_copied = False
        """Whether the inode numbers have changed, which means that the directory is a copy."""

    @classmethod
    def read(cls, disk: Disk, directory: str) -> Starts:
        """Load starts.json. Raises CorruptIdentity, FormatTooNew, OSError."""
        try:
            content = read_json(disk, directory, STARTS_NAME)
        except FileNotFoundError:
            return cls(disk, directory, _StartsState())
        try:
            return cls(disk, directory, _decode(content))
        except (KeyError, TypeError, ValueError, AttributeError) as error:
            path = f"{directory}/{STARTS_NAME}"
            raise CorruptIdentity(path, f"a field is missing or invalid ({error})") from None

    @property
    def own(self) -> int:
        """The id of the current start, or 0 before `begin`."""
        return self._state.starts[-1] if self._state.starts else 0

    @property
    def previous(self) -> int:
        """The id of the previous start, or 0."""
        return self._state.starts[-2] if len(self._state.starts) > 1 else 0

    @property
    def is_rolled_back(self) -> bool:
        return self._state.lost > 0

    def begin(self, random_bits: int, inodes: tuple[int, ...] = ()) -> None:
        """Persist a new start id, with 32 random bits. `inodes` are numbers that differ in every copy of the
        directory. A copy keeps `is_copied` set, also across restarts, until `trust_copy`. Blocks. Raises
        OSError."""
        state = self._state
        self._inodes = inodes
        self.is_copied = bool(state.inodes and inodes and state.inodes != inodes)
        last = state.starts[-1] >> _RANDOM_BITS if state.starts else 0
        start = max(last, state.settled) + 1 << _RANDOM_BITS | random_bits
        state = state.with_start(start)
        self._write(state if self.is_copied else state._replace(inodes=inodes))

    def trust_copy(self) -> None:
        """Treat a copied directory as the original from now on. Call this once the peers have had time to
        report a later start. Blocks. Raises OSError."""
        self._write(self._state._replace(inodes=self._inodes))
        self.is_copied = False

    def check_reported_start(self, start: int) -> bool:
        """Check `start`, the last start id of this member that a peer has seen. Return True if it reveals a
        rollback that was not known yet. Blocks while a rollback is recorded. Raises OSError."""
        state = self._state
        number = start >> _RANDOM_BITS
        if not max(state.settled, state.lost) < number <= _NUMBER_MAX or start in state.starts:
            return False
        above_lost = number + LOST_STARTS_MAX + 1 << _RANDOM_BITS | self.own % (1 << _RANDOM_BITS)
        self._write(state._replace(lost=number).with_start(above_lost))
        return not state.lost

    def record_rollback(self) -> None:
        """Record that data written since the current start was lost. Blocks. Raises OSError."""
        if not self._state.lost:
            self._write(self._state._replace(lost=self.own >> _RANDOM_BITS))

    def record_recovered(self) -> None:
        """Record that this member has caught up. Blocks. Raises OSError."""
        state = self._state
        if state.lost:
            self._write(state._replace(lost=0, settled=state.lost + LOST_STARTS_MAX))

    def last_known_start(self, node_id: NodeId) -> int:
        """Return the last known start of another member, or 0."""
        return dict(self._state.others).get(node_id, 0)

    def remember(self, node_id: NodeId, start: int) -> None:
        """Persist the current start id of a peer. Blocks if it is new. Raises OSError."""
        if self.last_known_start(node_id) != start:
            others = {**dict(self._state.others), node_id: start}
            self._write(self._state._replace(others=tuple(sorted(others.items()))))

    def _write(self, state: _StartsState) -> None:
        content = {
            "starts": [f"{start:x}" for start in state.starts],
            "settled": state.settled,
            "lost": state.lost,
            "place": list(state.inodes),
            "others": {f"{node_id:x}": f"{start:x}" for node_id, start in state.others},
        }
        write_json(self._disk, self._directory, STARTS_NAME, content)
        self._state = state


def _decode(content: dict[str, Any]) -> _StartsState:
    numbers = (content["settled"], content["lost"], *content["place"])
    if not all(isinstance(number, int) and number >= 0 for number in numbers):
        raise ValueError("a number is invalid")
    starts = tuple(int(start, 16) for start in content["starts"])
    others = tuple((int(node_id, 16), int(start, 16)) for node_id, start in content["others"].items())
    return _StartsState(starts, content["settled"], content["lost"], tuple(content["place"]), others)
