"""One node's view of the Raft cluster, for operators.

The coordinator sees the store only as keys and values, so the host process supplies this view through an
`Observer`. The view needs no quorum, because operators use it to diagnose quorum loss.
"""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Literal


@dataclass(frozen=True, slots=True, kw_only=True)
class Member:
    """A member of the cluster. The field names in this module are also the JSON keys of `GET /v1/cluster`."""

    name: str
    role: Literal["leader", "voter", "learner"]
    is_reachable: bool | None
    """Whether the member responds to the leader or, without a leader's report, is connected to this node.
    None for an etcd member that this process does not query."""
    lag_entries: int | None = None
    """How many log entries the member is behind the leader; None without a leader's report."""
    problems: Sequence[str] = ()
    """Known problems with the member, such as the last connection error."""
    labels: Mapping[str, str] = field(default_factory=dict)
    coordinator_urls: Sequence[str] = ()
    """The URLs at which the member serves the API and the web page."""


@dataclass(frozen=True, slots=True, kw_only=True)
class AckPolicy:
    """What a write needs beyond a majority (semi-sync)."""

    state: Literal["sync", "degraded", "recovering"]
    replicas: int
    rules: Sequence[str]
    """Rules on labels, such as `zone=dr:1`."""
    on_timeout: Literal["fail", "degrade"]
    is_satisfiable: bool | None
    """Whether the reachable members are enough to meet the policy; None without a leader's report."""
    is_met: bool | None = None
    """Whether a write started now would meet the policy in time; None if unknown."""
    blocked_by: Sequence[str] = ()
    """The members that block the policy."""
    reason: str = ""
    """Why those members block the policy."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Fault:
    """A fault that was injected into one direction of a link of this node."""

    source: str
    target: str
    is_cut: bool
    delay_ms: int
    loss_percent: float


@dataclass(frozen=True, slots=True, kw_only=True)
class Cluster:
    node: str
    """The member whose view this is. With etcd, the name of the coordinator process, which is not a
    member."""
    leader: str | None
    term: int
    commit_index: int
    members: Sequence[Member]
    ack_policy: AckPolicy | None = None
    """None if a majority is enough."""
    suspended_ack_policy: str | None = None
    """The policy that force-new-cluster has suspended, as flags of `quorumlog ack set`."""
    faults: Sequence[Fault] = ()
    store: Literal["quorumlog", "etcd"] = "quorumlog"
    """The store that these members belong to. For etcd, the view is built from the members' own reports."""


type Observer = Callable[[], Awaitable[Cluster]]
"""Returns the current view within about a second, even without a quorum."""
