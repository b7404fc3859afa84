"""The Prometheus metrics of a `Node`, under the names that etcd's dashboards and alerts use.

They add no per-request cost: the counters exist anyway, and are read only on a scrape. A metric that does not
apply is omitted, so that alerts on it stay silent.

The ack policy's counters are named after MySQL's Rpl_semi_sync_source_* status variables.
"""

import asyncio
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import Future
from itertools import accumulate
from threading import get_ident
from typing import Any, Final

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, Metric
from prometheus_client.registry import Collector

from raft.core.acks.types import AckState
from raft.runtime.node import Node
from raft.semisync.stats import WAIT_BUCKETS_MS, AckStats
from raft.storage.durations import BOUNDS_S, Durations
from raft.transport.interface import TransportStats
from raft.transport.outsiders import OutsiderKind

SCRAPE_TIMEOUT_S: Final = 5.0
"""How long a scrape waits for the node's event loop. Prometheus itself gives up after ten seconds."""

_BOUNDS: Final = (*map(str, BOUNDS_S), "+Inf")
OUTSIDER: Final = "quorumlog_peer_outsider"
OUTSIDER_LABELS: Final = ("kind", "member_id", "address")

_ACK_PREFIX: Final = "quorumlog_ack_"
_ACK_COUNTERS: Final = {
    "yes_tx": "Writes that met the ack policy or their requested level. Batched writes count once.",
    "no_tx": "Writes that did not meet the ack policy or their requested level.",
    "policy_failed_tx": "Applied writes whose clients got an error for lack of acknowledgements.",
    "tx_waits": "Writes that had to wait for acknowledgements after they were applied.",
    "net_waits": "Replication progress reports received while a write was waiting.",
    "wait_timeouts": "Waits for acknowledgements that timed out.",
    "wait_pos_backtraverse": "Acknowledgements that arrived out of order.",
    "timefunc_failures": "Times that the monotonic clock went backwards.",
}


class NodeCollector(Collector):
    """The metrics of a node, for a registry of prometheus_client. Create it on the node's event loop.

        prometheus_client.REGISTRY.register(NodeCollector(node))

    Any thread may scrape it. The scrape fails with TimeoutError if that loop is blocked, and finds no metrics
    once the loop is closed.
    """

    def __init__(self, node: Node) -> None:
        self._node, self._loop, self._thread = node, asyncio.get_running_loop(), get_ident()

    def collect(self) -> Sequence[Metric]:
        if get_ident() == self._thread:
            return self._read()
        read: Future[Sequence[Metric]] = Future()
        try:
            self._loop.call_soon_threadsafe(lambda: read.set_result(self._read()))
        except RuntimeError:  # the loop is closed
            return []
        return read.result(SCRAPE_TIMEOUT_S)

    def _read(self) -> Sequence[Metric]:
        node = self._node
        names = {node_id: f"{node_id:x}" for node_id in node.members}
        is_leader = node.status().leader == node.node_id
        serving = gauge(
            "quorumlog_serving", "Whether this member runs, with a usable state.", node.is_serving
        )
        return [serving, *node_metrics(node), *policy_metrics(node.ack_stats, names, is_leader=is_leader)]


def node_metrics(node: Node) -> Iterator[Metric]:
    """Yield the metrics of elections, the log and the network. Call this on the node's event loop."""
    yield from _raft(node)
    yield from _network(node)
    yield _unreachable_voters(node)
    yield from outsider_metrics(node.transport_stats)


def _raft(node: Node) -> Iterator[Metric]:
    status, stats = node.status(), node.stats
    prefix = "etcd_server_"
    yield gauge(prefix + "has_leader", "Whether this member has a leader.", status.leader != 0)
    yield gauge(prefix + "is_leader", "Whether this member is the leader.", status.leader == status.node_id)
    yield gauge(
        prefix + "is_learner", "Whether this member is a learner (a non-voting member).", node.is_learner
    )
    yield gauge("quorumlog_raft_term", "The current Raft term of this member.", status.term)
    yield info(prefix + "id", "server_id", f"{status.node_id:x}")
    yield counter(
        prefix + "leader_changes_seen",
        "Leader changes that this member has seen.",
        stats.leader_changes,
    )
    # In etcd these are gauges, although their names end in _total.
    yield gauge(
        prefix + "proposals_committed_total", "Index of the last committed entry.", status.commit_index
    )
    yield gauge(prefix + "proposals_applied_total", "Index of the last applied entry.", status.applied_index)
    yield gauge(prefix + "proposals_pending", "Proposals without a result yet.", node.proposals_pending)
    yield counter(
        prefix + "proposals_failed",
        "Writes that timed out with an unknown outcome. Batched writes count once.",
        stats.proposals_expired,
    )
    yield counter(prefix + "read_indexes_failed", "Reads that timed out.", stats.reads_expired)
    times = node.write_times
    yield histogram(
        "quorumlog_write_committed_seconds",
        "Commit latency: time until a majority has a write on disk. Sampled every half second.",
        times.committed,
    )
    yield histogram(
        "quorumlog_write_applied_seconds",
        "Time from the commit of a write until it is applied. Sampled every half second.",
        times.applied,
    )
    yield gauge("quorumlog_log_stalled", "Whether a log or state write is stalled.", status.is_log_stalled)
    yield gauge(
        "quorumlog_recovering",
        "Whether this member lost data and cannot vote until it has caught up.",
        status.is_recovering,
    )
    member = node.members.get(status.node_id)
    yield gauge(
        "quorumlog_moved",
        "Whether the member list has outdated peer URLs for this member.",
        member is not None and set(member.peer_urls) != set(node.config.own_peer_urls),
    )
    yield gauge(
        "quorumlog_target_voters", "The number of voters that this member aims at.", node.config.target_voters
    )
    total, last_unix_s = node.dead_member_removals
    yield counter("quorumlog_dead_members_removed", "Dead members that this one removed as leader.", total)
    yield gauge("quorumlog_dead_member_removed_timestamp_seconds", "Time of the last removal.", last_unix_s)
    yield histogram(
        "etcd_disk_wal_fsync_duration_seconds", "Latency of fsync on the write-ahead log.", node.log_syncs
    )
    yield gauge(
        "etcd_disk_wal_write_bytes_total", "Bytes written to the write-ahead log.", node.log_synced_bytes
    )


def _network(node: Node) -> Iterator[Metric]:
    stats = node.transport_stats
    lost = stats.dropped_no_stream + stats.dropped_overflow + stats.dropped_disconnect
    yield counter("etcd_network_peer_sent_bytes", "Bytes sent to peers.", stats.bytes_sent)
    yield counter("etcd_network_peer_received_bytes", "Bytes received from peers.", stats.bytes_received)
    yield counter("etcd_network_peer_sent_failures", "Messages to peers that were dropped unsent.", lost)
    delays = HistogramMetricFamily(
        "etcd_network_peer_round_trip_time_seconds",
        "Time until the leader learns that a peer has a write on disk. Sampled every half second.",
        labels=["To"],
    )
    for member, durations in node.write_times.members.items():
        if member != node.node_id:
            delays.add_metric([f"{member:x}"], _buckets(durations), durations.total_s)
    yield delays


def _unreachable_voters(node: Node) -> Metric:
    status = node.status()
    family = GaugeMetricFamily(
        "quorumlog_voter_unreachable", "Whether this member cannot reach the voter.", labels=["member_id"]
    )
    for peer, member in node.members.items():
        if peer != node.node_id and not member.is_learner:
            family.add_metric([f"{peer:x}"], peer not in status.connected or peer in status.unreached)
    return family


def outsider_metrics(stats: TransportStats) -> Iterator[Metric]:
    recent = GaugeMetricFamily(
        OUTSIDER,
        "A duplicate member, or a member of another cluster, recently seen by this member.",
        labels=OUTSIDER_LABELS,
    )
    for outsider in stats.outsiders.recent():
        recent.add_metric([outsider.kind.value, f"{outsider.node_id:x}", outsider.address], 1)
    yield recent
    handshakes = CounterMetricFamily(
        "quorumlog_peer_outsider_handshakes",
        "Handshakes with duplicate members and members of other clusters.",
        labels=["kind"],
    )
    for kind in OutsiderKind:
        handshakes.add_metric([kind.value], stats.outsiders.handshakes[kind])
    yield handshakes


def policy_metrics(stats: AckStats, names: Mapping[int, str], *, is_leader: bool) -> Iterator[Metric]:
    """Yield the metrics of the ack policy. `names` has each member's name by its id."""
    yield gauge(_ACK_PREFIX + "policy_enabled", "Whether an ack policy is on.", stats.status is not None)
    if stats.status is not None:
        yield from _ack_policy(stats, names)
    yield from _ack_waits(stats)
    if is_leader:
        yield from _lags(stats, names)


def _ack_policy(stats: AckStats, names: Mapping[int, str]) -> Iterator[Metric]:
    states = {(state.value,): state is stats.status for state in AckState}
    yield gauges(_ACK_PREFIX + "policy_state", "1 for the ack policy's state.", ["state"], states)
    health = stats.health
    if health.is_met is None:
        return
    yield gauge(_ACK_PREFIX + "policy_met", "Whether a write would meet the ack policy now.", health.is_met)
    yield gauge(_ACK_PREFIX + "clients", "Replicas that are up and count towards the policy.", stats.clients)
    blocks = {member: member in health.absent | health.slow for member in names}
    yield _by_member(
        _ACK_PREFIX + "policy_blocked", "Whether a member is blocking the policy.", blocks, names
    )


def _ack_waits(stats: AckStats) -> Iterator[Metric]:
    counters = stats.counters
    for name, text in _ACK_COUNTERS.items():
        yield counter(_ACK_PREFIX + name, text, getattr(counters, name))
    yield counter(_ACK_PREFIX + "no_times", "Times that the ack policy has degraded.", stats.no_times)
    yield counter(
        _ACK_PREFIX + "net_wait_seconds",
        "Time spent waiting for replication progress reports.",
        counters.net_wait_time_us / 1e6,
    )
    yield gauge(_ACK_PREFIX + "wait_sessions", "Applied writes that are waiting now.", stats.wait_sessions)
    bounds = (*(str(bound_ms / 1000) for bound_ms in WAIT_BUCKETS_MS), "+Inf")
    yield HistogramMetricFamily(
        _ACK_PREFIX + "tx_wait_seconds",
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
    yield _by_member(prefix + "seconds", "A member's write delay behind the majority.", delays, names)


def _by_member(name: str, text: str, values: Mapping[int, float], names: Mapping[int, str]) -> Metric:
    """Return a gauge for each member. The id distinguishes the series if two members have the same name."""
    series = {(names.get(member, f"{member:x}"), f"{member:x}"): value for member, value in values.items()}
    return gauges(name, text, ["member", "member_id"], series)


def gauge(name: str, text: str, value: float) -> Metric:
    return GaugeMetricFamily(name, text, value=value)


def gauges(name: str, text: str, labels: Sequence[str], series: Mapping[Any, float]) -> Metric:
    """Return a gauge with labels. `series` maps each tuple of label values to its value."""
    family = GaugeMetricFamily(name, text, labels=labels)
    for values, value in series.items():
        family.add_metric(values, value)
    return family


def info(name: str, label: str, value: str) -> Metric:
    return gauges(name, f"1 for the {label} of this member.", [label], {(value,): 1})


def counter(name: str, text: str, value: float) -> Metric:
    """Return a counter. `name` omits _total, which the format adds."""
    metric = Metric(name, text, "counter")
    metric.add_sample(name + "_total", {}, value)
    return metric


def histogram(name: str, text: str, durations: Durations) -> Metric:
    return HistogramMetricFamily(name, text, buckets=_buckets(durations), sum_value=durations.total_s)


def _buckets(durations: Durations) -> list[tuple[str, float]]:
    return list(zip(_BOUNDS, accumulate(durations.counts), strict=True))
