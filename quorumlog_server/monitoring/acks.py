"""Metrics of the ack policy (semi-sync), and each replica's lag. The counters are named after MySQL's
Rpl_semi_sync_source_* status variables."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from itertools import accumulate
from typing import Final

from prometheus_client.core import GaugeMetricFamily, HistogramMetricFamily, Metric

from kvstore.server import ApiContext
from kvstore.server.services import ack_status
from quorumlog_server.monitoring.metrics import counter, gauge
from raft import AckState
from raft.internal import WAIT_BUCKETS_MS, AckStats

_PREFIX: Final = "quorumlog_ack_"
_COUNTERS: Final = {
    "yes_tx": "Writes that met the ack policy, or their own request. Those that shared an entry count once.",
    "no_tx": "Writes that did not meet the ack policy, or their own request.",
    "policy_failed_tx": "Applied writes whose clients got an error for lack of acknowledgements.",
    "tx_waits": "Writes that had to wait for acknowledgements after they were applied.",
    "net_waits": "Reports of the members' progress that arrived while a write waited.",
    "wait_timeouts": "Waits for acknowledgements that timed out.",
    "wait_pos_backtraverse": "Acknowledgements that arrived out of order.",
    "timefunc_failures": "Times that the monotonic clock went backwards.",
}


def ack_metrics(context: ApiContext) -> Iterator[Metric]:
    stats, names = context.replica.ack_stats, ack_status.member_names(context)
    yield gauge(_PREFIX + "policy_enabled", "Whether an ack policy is on.", stats.status is not None)
    yield gauge(
        _PREFIX + "policy_suspended",
        "Whether a recovery has suspended the ack policy, and no operator has decided on it since.",
        bool(ack_status.suspended_policy(context)),
    )
    if stats.status is not None:
        yield from _policy(stats, names)
    yield from _waits(stats)
    if context.replica.leader == context.replica.node_id:
        yield from _lags(stats, names)


def _policy(stats: AckStats, names: Mapping[int, str]) -> Iterator[Metric]:
    states = GaugeMetricFamily(_PREFIX + "policy_state", "1 for the ack policy's state.", labels=["state"])
    for state in AckState:
        states.add_metric([state.value], state is stats.status)
    yield states
    health = stats.health
    if health.is_met is None:
        return
    yield gauge(_PREFIX + "policy_met", "Whether a write would meet the ack policy now.", health.is_met)
    yield gauge(_PREFIX + "clients", "Replicas that are up, and count towards the policy.", stats.clients)
    blocks = {member: member in health.absent | health.slow for member in names}
    yield _by_member(_PREFIX + "policy_blocked", "Whether a member keeps the policy unmet.", blocks, names)


def _waits(stats: AckStats) -> Iterator[Metric]:
    counters = stats.counters
    for name, text in _COUNTERS.items():
        yield counter(_PREFIX + name, text, getattr(counters, name))
    yield counter(_PREFIX + "no_times", "Times that the ack policy has degraded.", stats.no_times)
    yield counter(
        _PREFIX + "net_wait_seconds",
        "Time spent waiting for reports of the members' progress.",
        counters.net_wait_time_us / 1e6,
    )
    yield gauge(_PREFIX + "wait_sessions", "Applied writes that are waiting now.", stats.wait_sessions)
    bounds = (*(str(bound_ms / 1000) for bound_ms in WAIT_BUCKETS_MS), "+Inf")
    yield HistogramMetricFamily(
        _PREFIX + "tx_wait_seconds",
        "Time that writes waited for acknowledgements after they were applied.",
        buckets=list(zip(bounds, accumulate(counters.wait_histogram), strict=True)),
        sum_value=counters.tx_wait_time_us / 1e6,
    )


def _lags(stats: AckStats, names: Mapping[int, str]) -> Iterator[Metric]:
    prefix, lags = "quorumlog_replica_lag_", stats.members
    entries = {member: lag.match_lag_entries for member, lag in lags.items()}
    sizes = {member: lag.match_lag_bytes or 0 for member, lag in lags.items()}
    delays = {member: delay_s for member, delay_s in stats.health.delays_s.items() if member in lags}
    yield _by_member(prefix + "entries", "Entries of the leader's log that a member lacks.", entries, names)
    yield _by_member(prefix + "bytes", "Bytes of the leader's log that a member lacks.", sizes, names)
    yield _by_member(prefix + "seconds", "How long after a majority a member has a write.", delays, names)


def _by_member(name: str, text: str, values: Mapping[int, float], names: Mapping[int, str]) -> Metric:
    """The id keeps the series apart if two members have the same name."""
    family = GaugeMetricFamily(name, text, labels=["member", "member_id"])
    for member, value in values.items():
        family.add_metric([names.get(member, f"{member:x}"), f"{member:x}"], value)
    return family
