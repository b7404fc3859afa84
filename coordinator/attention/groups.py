"""Groups the transactions that need attention by cause, in memory, so that counting them reads no record."""

from collections import Counter
from collections.abc import Mapping
from typing import NamedTuple

from coordinator.attention.causes import Cause, Kind
from coordinator.scope import Scope
from coordinator.transaction import Transaction


class Group(NamedTuple):
    cause: Cause
    """With the earliest time of any member."""
    counts: Mapping[str, int]
    """The number of members of each model."""
    example: str
    """The id of the member that has been stuck longest."""


class _Key(NamedTuple):
    name: str
    kind: Kind
    service: str
    model: str


class Groups:
    def __init__(self) -> None:
        self._keys: dict[str, _Key] = {}
        self._members: dict[_Key, dict[str, int]] = {}
        """The ids under each key, with the Unix time since which each has been stuck."""

    def __len__(self) -> int:
        return len(self._keys)

    def __contains__(self, gid: str) -> bool:
        return gid in self._keys

    def add(self, transaction: Transaction, cause: Cause) -> None:
        gid = transaction.gid
        self.discard(gid)
        key = self._keys[gid] = _Key(cause.name, cause.kind, transaction.service, transaction.model)
        self._members.setdefault(key, {})[gid] = cause.since_unix_ms

    def discard(self, gid: str) -> None:
        if key := self._keys.pop(gid, None):
            del self._members[key][gid]
            if not self._members[key]:
                del self._members[key]

    def gids(self) -> list[str]:
        return [*self._keys]

    def may_have_cause(self, gid: str, name: str) -> bool:
        """Return False only if a transaction is known to have another cause."""
        key = self._keys.get(gid)
        return key is None or key.name == name

    def within(self, scope: Scope) -> list[Group]:
        """Return the groups of the transactions that a token may see, largest first."""
        counts: dict[tuple[str, Kind], Counter[str]] = {}
        oldest: dict[tuple[str, Kind], tuple[int, str]] = {}
        for key, members in self._members.items():
            if scope.reaches(key.service):
                cause, gid = (key.name, key.kind), min(members, key=members.__getitem__)
                counts.setdefault(cause, Counter())[key.model] += len(members)
                oldest[cause] = min(oldest.get(cause, (members[gid], gid)), (members[gid], gid))
        ordered = sorted(counts, key=lambda cause: (-counts[cause].total(), cause))
        return [Group(Cause(*cause, oldest[cause][0]), counts[cause], oldest[cause][1]) for cause in ordered]
