"""The observations that `quorumlog doctor` collects from a running cluster, and the parsing of metrics."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from prometheus_client.parser import text_string_to_metric_families
from prometheus_client.samples import Sample

from kvstore.client import AckStatus, Member, MemberStatus
from quorumlog_server.monitoring.unready import Cause
from raft import OutsiderKind

CLIENTS = "clients"
PEERS = "other members"


@dataclass(frozen=True, slots=True)
class UnservedFunction:
    """A workflow function that no live worker defines, with the number of its workflows."""

    service: str
    function: str
    queued: int
    unfinished: int


@dataclass(frozen=True, slots=True)
class Authority:
    """A CA on which a member's connections depend."""

    name: str
    audience: str
    """The other end of these connections, such as CLIENTS or PEERS."""
    is_trusted: bool
    """Whether the member verifies the other end against it. Otherwise it is in the member's own chain."""


@dataclass(frozen=True, slots=True)
class Observation:
    """The status and metrics of one endpoint, or the error with which it failed to respond."""

    endpoint: str
    status: MemberStatus | None = None
    problem: str = ""
    """The error, if the endpoint did not respond."""
    metrics: Mapping[str, float] = field(default_factory=dict)
    clock_ahead_s: float | None = None
    """How far its clock is ahead of this machine's."""
    certificates_left_s: Mapping[str, float] = field(default_factory=dict)
    """The time until each of its certificates expires, by audience."""
    unreadable: Mapping[str, str] = field(default_factory=dict)
    """The records that its coordinator has failed to read, as in `ClusterState`."""
    unserved: Sequence[UnservedFunction] | None = None
    """The functions without a worker; None if the member runs no coordinator."""
    stop_cause: Cause | None = None
    """Why it has stopped serving, if it has. It then has no status."""
    outsiders: Mapping[OutsiderKind, Sequence[str]] = field(default_factory=dict)
    """The addresses of the copies, and of the members of other clusters, that have recently connected."""
    authorities_left_s: Mapping[Authority, float] = field(default_factory=dict)
    space_left_s: Mapping[str, float] = field(default_factory=dict)
    """The time until its disk, or its quota, is full."""
    read_failure: str | None = None
    """Why a linearizable read failed there, although it knows a leader."""


@dataclass(frozen=True, slots=True)
class FailingService:
    """A service that distributed transactions cannot call: an address, or a single route."""

    address: str
    for_s: float
    waiting: int
    """How many transactions wait for it."""
    reason: str


@dataclass(frozen=True, slots=True)
class ClusterState:
    """The observations of all endpoints, with the cluster's members and the state of its coordinator."""

    observations: Sequence[Observation]
    members: Sequence[Member] = ()
    """The member list, according to a member that responded."""
    attention: int = 0
    """The number of distributed transactions whose own calls keep failing. The metrics of members that run a
    coordinator also count those that wait for a failing service."""
    is_paused: bool = False
    """Whether distributed transactions wait because they came from a backup."""
    failing: Sequence[FailingService] = ()
    unreadable: Mapping[str, str] = field(default_factory=dict)
    """The keys of the coordinator's damaged records, with their problems."""
    may_read_records: bool = True
    """False if the user lacks the permission to read the coordinator's records."""
    acks: AckStatus | None = None
    """The ack policy, according to the leader if that has answered. None for etcd."""

    @property
    def names(self) -> dict[int, str]:
        """The name of each member by its id. A member without a name goes by its id in hexadecimal."""
        return {member.member_id: member.name or f"{member.member_id:x}" for member in self.members}

    @property
    def statuses(self) -> list[MemberStatus]:
        return [each.status for each in self.observations if each.status is not None]


def samples(metrics: str, name: str, *labels: str) -> list[Sample]:
    """Return the series of one metric that have these labels. Ignore the rest: a proxy may have answered."""
    lines = [line for line in metrics.splitlines() if line.startswith(name + "{")]
    try:
        found = [
            each for family in text_string_to_metric_families("\n".join(lines)) for each in family.samples
        ]
    except ValueError:
        return []
    return [each for each in found if each.labels.keys() >= {*labels}]
