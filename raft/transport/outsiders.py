"""Records outsiders seen in handshakes: copies of members, and members of another cluster or an incompatible
release. They are refused and harmless to this member, but operators must know because clients may reach them.
"""

import logging
import time
from collections import Counter
from collections.abc import Callable, Mapping
from enum import Enum
from typing import Final, NamedTuple

from raft.core.types import NodeId

logger = logging.getLogger(__name__)

OUTSIDERS_MAX: Final = 16
"""Maximum outsiders listed and logged at a time. Anyone who reaches the peer port can forge more."""


class OutsiderKind(Enum):
    """Why a process does not belong to this cluster."""

    COPY = "copy"
    """It runs with a copy of a member's data directory."""
    OTHER_CLUSTER = "other_cluster"
    """Its cluster has a different id."""
    OTHER_FOUNDING = "other_founding"
    """Its cluster has the same id, but was bootstrapped separately."""
    OTHER_RELEASE = "other_release"
    """Its release is too far from this member's."""

    @property
    def description(self) -> str:
        return _DESCRIPTIONS[self]


_DESCRIPTIONS: Final[Mapping[OutsiderKind, str]] = {
    OutsiderKind.COPY: "runs with a copy of that member's data directory",
    OutsiderKind.OTHER_CLUSTER: "belongs to another cluster",
    OutsiderKind.OTHER_FOUNDING: "belongs to another cluster, which was founded with the same settings",
    OutsiderKind.OTHER_RELEASE: "runs a release that is too far from this one",
}

LISTED_S: Final[Mapping[OutsiderKind, float]] = {
    OutsiderKind.COPY: 600.0,
    OutsiderKind.OTHER_CLUSTER: 10.0,
    OutsiderKind.OTHER_FOUNDING: 10.0,
    OutsiderKind.OTHER_RELEASE: 10.0,
}
"""How long an outsider stays listed after its last handshake. Members redial every second, but a copy exits
immediately."""


class Outsider(NamedTuple):
    """A process that this member has refused, or was refused by."""

    kind: OutsiderKind
    node_id: NodeId
    address: str
    """Its host:port, or "" if it has named none."""

    def __str__(self) -> str:
        at = self.address and f" at {self.address}"
        return f"the process{at} with the member id {self.node_id:x} {self.kind.description}"


class Outsiders:
    """The outsiders that one member has seen."""

    def __init__(self, clock_s: Callable[[], float] = time.monotonic) -> None:
        self._clock_s = clock_s
        self._listed_until_s: dict[Outsider, float] = {}
        self.handshakes: Counter[OutsiderKind] = Counter()
        """The number of handshakes with outsiders since the start."""

    def recent(self) -> list[Outsider]:
        now_s = self._clock_s()
        self._listed_until_s = {key: end_s for key, end_s in self._listed_until_s.items() if end_s > now_s}
        return list(self._listed_until_s)

    def record(self, kind: OutsiderKind, node_id: NodeId, address: str) -> None:
        """Record a handshake, and log it if the outsider is new."""
        self.handshakes[kind] += 1
        outsider, recent = Outsider(kind, node_id, address), self.recent()
        if outsider not in recent:
            if len(recent) >= OUTSIDERS_MAX:
                return
            logger.warning("%s: not communicating with it", outsider)
        self._listed_until_s[outsider] = self._clock_s() + LISTED_S[kind]
