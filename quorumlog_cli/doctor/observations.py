"""The observations that `quorumlog doctor` collects from a running cluster, and a metrics parser."""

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
    """Who is at the other end of these connections, such as CLIENTS or PEERS."""
    is_trusted: bool
    """True if the member verifies the other end against this CA; False if it is in the member's own chain."""


@dataclass(frozen=True, slots=True)
class Observation:
    """The status and metrics of one endpoint, or the error if it did not respond."""

    endpoint: str
    status: MemberStatus | None = None
    problem: str = ""
    """The error, if the endpoint did not respond."""
    metrics: Mapping[str, float] = field(default_factory=dict)
    clock_ahead_s: float | None = None
    """How far the member's clock is ahead of this machine's."""
    certificates_left_s: Mapping[str, float] = field(default_factory=dict)
    """The time until each of the member's certificates expires, by audience."""
    unreadable: Mapping[str, str] = field(default_factory=dict)
    """The records that the member's coordinator failed to read, as in `ClusterState`."""
    unserved: Sequence[UnservedFunction] | None = None
    """The functions without a worker; None if the member runs no coordinator."""
    stop_cause: Cause | None = None
    """The reason it stopped serving, if it did. `status` is then None."""
    outsiders: Mapping[OutsiderKind, Sequence[str]] = field(default_factory=dict)
    """The addresses of recently connected outsiders, such as copies or members of other clusters."""
    authorities_left_s: Mapping[Authority, float] = field(default_factory=dict)
    space_left_s: Mapping[str, float] = field(default_factory=dict)
    """The time until the member's disk or quota is full."""
    read_failure: str | None = None
    """The error from a linearizable read that failed although the member has a leader."""


@dataclass(frozen=True, slots=True)
class FailingService:
    """A service that distributed transactions cannot call: an address, or a single route."""

    address: str
    duration_s: float
    waiting: int
    """The number of transactions waiting for the service."""
    reason: str


@dataclass(frozen=True, slots=True)
class ClusterState:
    """The observations of all endpoints, with the cluster's members and the state of its coordinator."""

    observations: Sequence[Observation]
    members: Sequence[Member] = ()
    """The member list, according to a member that responded."""
    attention: int = 0
    """The number of distributed transactions whose own calls keep failing. The metrics of members that run a
    coordinator also count transactions waiting for a failing service."""
    is_paused: bool = False
    """Whether distributed transactions are paused because they were restored from a backup."""
    failing: Sequence[FailingService] = ()
    unreadable: Mapping[str, str] = field(default_factory=dict)
    """The keys of the coordinator's damaged records, with their problems."""
    may_read_records: bool = True
    """False if the user has no permission to read the coordinator's records."""
    acks: AckStatus | None = None
    """The ack policy, according to the leader if it responded. None for etcd."""

    @property
    def names(self) -> dict[int, str]:
        """The member names by id. An unnamed member is shown as its hexadecimal id."""
        return {member.member_id: member.name or f"{member.member_id:x}" for member in self.members}

    @property
    def statuses(self) -> list[MemberStatus]:
        return [observed.status for observed in self.observations if observed.status is not None]


def samples(metrics: str, name: str, *labels: str) -> list[Sample]:
    """Return the series of one metric that have these labels. Other text, as from a proxy, is ignored."""
    lines = [line for line in metrics.splitlines() if line.startswith(name + "{")]
    try:
        series = [
            sample for family in text_string_to_metric_families("\n".join(lines)) for sample in family.samples
        ]
    except ValueError:
        return []
    return [sample for sample in series if sample.labels.keys() >= {*labels}]
