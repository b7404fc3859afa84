"""The Raft cluster as one node sees it, for operators.

The coordinator knows the store only as keys and values. So whoever runs it supplies this view, as an
`Observer`. It needs no majority: it is what an operator looks at when there is none.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Literal, TypeAlias


@dataclass(frozen=True, slots=True, kw_only=True)
class Member:
    """A member of the cluster. These fields, and those below, are also the JSON of `GET /v1/cluster`."""

    name: str
    role: Literal["leader", "voter", "learner"]
    is_reachable: bool | None
    """Whether it answers the leader. Without a leader's report: whether this node is connected to it. None
    for a member of etcd that this process does not ask."""
    lag_entries: int | None = None
    """How many entries of the leader's log it lacks; None without a leader's report."""
    problems: Sequence[str] = ()
    """What this node knows to be wrong with it, such as the error of the last attempt to connect."""
    labels: Mapping[str, str] = field(default_factory=dict)
    coordinator_urls: Sequence[str] = ()
    """Where it serves the API and the web page."""


@dataclass(frozen=True, slots=True, kw_only=True)
class AckPolicy:
    """What a write needs beyond a majority (semi-sync)."""

    state: Literal["sync", "degraded", "recovering"]
    replicas: int
    rules: Sequence[str]
    """Rules on labels, such as `zone=dr:1`."""
    on_timeout: Literal["fail", "degrade"]
    is_satisfiable: bool | None
    """Whether the reachable members are enough to meet it; None without a leader's report."""
    is_met: bool | None = None
    """Whether a write that began now would meet it in time; None if that is unknown."""
    blocked_by: Sequence[str] = ()
    """The members that keep it from being met."""
    reason: str = ""
    """What is wrong with them."""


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
    """The member whose view this is. With etcd, the name of the coordinator's process, which is no member."""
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
    """Whose members these are. With etcd, all of this is what they have told the process directly."""


Observer: TypeAlias = Callable[[], Awaitable[Cluster]]
"""Returns the current view within about a second, also without a majority."""
