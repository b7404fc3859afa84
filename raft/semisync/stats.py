"""Ack policy counters, named after MySQL's semi-sync status variables. They also count wait timeouts and
state changes, which MySQL does not."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Sequence
from copy import deepcopy
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

from raft.core.acks.policy import AckView
from raft.core.acks.types import AckState
from raft.core.changes import counting
from raft.core.raw_node import RawNode
from raft.core.status import Status
from raft.core.types import LogIndex, NodeId
from raft.semisync.health import AckHealth
from raft.storage.compaction import SegmentSpan

if TYPE_CHECKING:
    from raft.semisync.waits import AckWaits

WAIT_BUCKETS_MS: Final = (1, 2, 5, 10, 20, 50, 100, 200, 500, 1000, 2000, 5000, 10_000)
"""Upper bounds of the buckets of `wait_histogram`. Its last bucket counts everything above them."""


def _empty_histogram() -> list[int]:
    return [0] * (len(WAIT_BUCKETS_MS) + 1)


@dataclass(slots=True)
class AckCounters:
    """Semi-sync counters since the node started, for writes proposed at this node. They never decrease."""

    yes_tx: int = 0
    """Writes that met the policy or their caller's request."""
    no_tx: int = 0
    """Writes that did not, or whose outcome is unknown."""
    policy_failed_tx: int = 0
    """The subset of `no_tx` that returned an error. All of these writes are committed."""
    tx_waits: int = 0
    """Writes that had to wait after they were applied here."""
    tx_wait_time_us: int = 0
    net_waits: int = 0
    """Progress reports received while a write was waiting."""
    net_wait_time_us: int = 0
    """Total time to each such report, from the previous report or the start of the wait."""
    wait_timeouts: int = 0
    """Waits that timed out."""
    wait_pos_backtraverse: int = 0
    """Reordered or forged reports, older than a member's known progress."""
    timefunc_failures: int = 0
    """Times that the monotonic clock went back."""
    wait_histogram: list[int] = field(default_factory=_empty_histogram)
    """How long writes waited, including those that did not have to: see WAIT_BUCKETS_MS."""
    leader_acked_tx: int = 0
    """Writes acknowledged by the leader alone."""
    leader_ack_lost: int = 0
    """Leader-acknowledged writes known to be lost."""
    leader_ack_unknown: int = 0
    """Leader-acknowledged writes whose outcome is unknown, because the log was compacted past them."""

    def record_wait(self, wait_s: float) -> None:
        """Record how long a write waited for acknowledgements."""
        self.wait_histogram[bisect_left(WAIT_BUCKETS_MS, wait_s * 1000.0)] += 1
        self.tx_wait_time_us += int(wait_s * 1e6)


@dataclass(frozen=True, slots=True)
class MemberLag:
    """How far a member is behind the leader, as far as is known here."""

    match_lag_entries: int
    match_lag_bytes: int | None
    """None except on the leader."""
    last_ack_age_ms: int | None
    """The time since the member last made progress, or None if it has made none."""
    is_heard: bool


@dataclass(frozen=True, slots=True)
class AckStats:
    """A copy of one node's semi-sync counters, the policy's state, and each member's lag."""

    counters: AckCounters
    status: AckState | None
    """The ack policy's state, or None if it is off."""
    clients: int
    """Members other than the leader that count toward the policy and are active."""
    wait_sessions: int
    """Writes that are currently waiting."""
    no_times: int
    """Committed transitions to DEGRADED that this node has seen."""
    state_changes_total: int
    """All committed state transitions that this node has seen."""
    members: dict[NodeId, MemberLag]
    health: AckHealth = field(default_factory=AckHealth)

    @property
    def tx_avg_wait_time_us(self) -> int:
        return self.counters.tx_wait_time_us // max(self.counters.tx_waits, 1)

    @property
    def net_avg_wait_time_us(self) -> int:
        return self.counters.net_wait_time_us // max(self.counters.net_waits, 1)


def collect_stats(
    core: RawNode,
    waits: AckWaits,
    health: AckHealth,
    log_spans: Sequence[SegmentSpan],
    tick_ms: float,
) -> AckStats:
    """Return a copy of the counters, and each member's lag. `log_spans` are the log's segments."""
    view, settings, counts = core.acks.view, waits.settings, core.acks.counts
    counters = deepcopy(waits.counters)
    counters.wait_pos_backtraverse += counts.late_acks
    eligible_ids = counting(settings.policy.requirement, view.membership) - {view.leader}
    return AckStats(
        counters=counters,
        status=settings.state if waits.is_on else None,
        clients=sum(view.members[i].is_heard for i in eligible_ids if i in view.members),
        wait_sessions=waits.count,
        no_times=counts.degrades,
        state_changes_total=counts.state_changes,
        members=_lags(core.view.status(), view, waits, log_spans, tick_ms),
        health=health,
    )


def _lags(
    status: Status, view: AckView, waits: AckWaits, log_spans: Sequence[SegmentSpan], tick_ms: float
) -> dict[NodeId, MemberLag]:
    """Return how far each member is behind the leader. The leader knows it even if no policy is on."""
    if status.peers:
        return {
            peer.node_id: MemberLag(
                match_lag_entries=status.last_index - peer.match_index,
                match_lag_bytes=_bytes_between(log_spans, peer.match_index, status.last_index),
                last_ack_age_ms=None if peer.heard_ago_ticks is None else int(peer.heard_ago_ticks * tick_ms),
                is_heard=peer.is_heard,
            )
            for peer in status.peers
            if peer.node_id != status.node_id
        }
    leader_acks = view.members.get(view.leader)
    end_index = leader_acks.persisted_index if leader_acks is not None else 0
    return {
        node_id: MemberLag(
            match_lag_entries=max(end_index - member.persisted_index, 0),
            match_lag_bytes=None,
            last_ack_age_ms=waits.seen_ago_ms(node_id),
            is_heard=member.is_heard,
        )
        for node_id, member in view.members.items()
        if node_id != view.leader
    }


def _bytes_between(spans: Sequence[SegmentSpan], low: LogIndex, high: LogIndex) -> int:
    """Estimate the size of the entries (low, high], prorating each segment. Compacted entries count as 0."""
    total = 0.0
    for span in spans:
        count = span.last_index - span.first_index + 1
        inside = min(high, span.last_index) - max(low, span.first_index - 1)
        if count > 0 and inside > 0:
            total += span.bytes * inside / count
    return int(total)
