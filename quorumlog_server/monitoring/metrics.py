"""A member's Prometheus metrics, under the names that etcd's dashboards and alerts use.

They add no per-request cost: the counters exist anyway, and are read only on a scrape. A metric that does not
apply, such as an unset quota, is omitted so that alerts on it stay silent.

The ack policy's counters are named after MySQL's Rpl_semi_sync_source_* status variables.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from itertools import accumulate
from typing import TYPE_CHECKING, Any, Final

from prometheus_client import ProcessCollector, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, Metric
from prometheus_client.registry import Collector

from kvstore.errors import Code
from kvstore.mvcc.leases import TTL_EXPONENT_MAX, LeaseCounts
from kvstore.server import ApiContext
from kvstore.server.ports.grpc_server import GrpcServer
from kvstore.server.requests.version import etcd_version
from kvstore.server.services import ack_status
from kvstore.store import Store
from quorumlog._standard_error import lost_lines
from quorumlog_server.compiled import MISSING_METRIC, missing_modules
from raft import AckState, Node, OutsiderKind
from raft.internal import BOUNDS_S, WAIT_BUCKETS_MS, AckStats, Durations, TransportStats

if TYPE_CHECKING:
    from kvstore.server.ports.gate import Calls
    from quorumlog_server.monitoring.health import CheckId, Health

_BOUNDS: Final = (*map(str, BOUNDS_S), "+Inf")
_CALL_LABELS: Final = ("grpc_type", "grpc_service", "grpc_method")
_CODES: Final = {code: code.name.title().replace("_", "") for code in Code} | {Code.CANCELLED: "Canceled"}
"""grpc-go's names for the status codes."""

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


class Metrics:
    """The metrics of one member and its process."""

    def __init__(
        self, node: Node, context: ApiContext, health: Health, servers: Sequence[GrpcServer]
    ) -> None:
        self._node = node
        self._context = context
        self._health = health
        self._servers = servers
        self._process = ProcessCollector(registry=None)

    def read(self, checked: Mapping[CheckId, bool]) -> Sequence[Metric]:
        """Return the current metrics, given the health check results. Call this on the event loop."""
        return [
            *_raft(self._node, etcd_version(self._context)),
            *_disks(self._node, self._context.store),
            *_watches(self._context),
            *_leases(self._context.store.lease_counts),
            *_space(self._context),
            *_network(self._node),
            _unreachable_voters(self._node),
            *outsider_metrics(self._node.transport_stats),
            *_calls([server.calls for server in self._servers]),
            *_traffic(self._servers),
            gauge(
                "etcd_server_health_success", "Number of successful /health checks.", self._health.successes
            ),
            gauge("etcd_server_health_failures", "Number of failed /health checks.", self._health.failures),
            *_health_checks(self._health, checked),
            gauge(MISSING_METRIC, "Compiled modules missing on this member.", len(missing_modules())),
            gauge(
                "quorumlog_last_backup_timestamp_seconds",
                "Unix time of the newest complete backup that this member has sent since it started, or 0.",
                self._context.last_backup_unix_s,
            ),
            gauge(
                "quorumlog_last_archived_timestamp_seconds",
                "Unix time when a continuous backup last reported being up to date to this member, or 0.",
                self._context.last_archived_unix_s,
            ),
            lost_log_lines(),
            *self._process.collect(),
        ]


def lost_log_lines() -> Metric:
    text = "Log lines that were lost because standard error was not read in time or could not be written."
    return counter("quorumlog_log_lines_lost", text, lost_lines())


class _StaticCollector(Collector):
    def __init__(self, metrics: Sequence[Metric]) -> None:
        self._metrics = metrics

    def collect(self) -> Sequence[Metric]:
        return self._metrics


def as_text(metrics: Sequence[Metric]) -> str:
    """Format the metrics. This takes ten milliseconds or more."""
    return generate_latest(_StaticCollector(metrics)).decode()


def _raft(node: Node, version: str) -> Iterator[Metric]:
    status, stats = node.status(), node.stats
    prefix = "etcd_server_"
    yield gauge(prefix + "has_leader", "Whether this member has a leader.", status.leader != 0)
    yield gauge(prefix + "is_leader", "Whether this member is the leader.", status.leader == status.node_id)
    yield gauge(
        prefix + "is_learner", "Whether this member is a learner (a non-voting member).", node.is_learner
    )
    yield gauge("quorumlog_raft_term", "The current Raft term of this member.", status.term)
    yield _info(prefix + "id", "server_id", f"{status.node_id:x}")
    yield _info(prefix + "version", "server_version", version)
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
    yield _histogram(
        "quorumlog_write_committed_seconds",
        "Commit latency: time until a majority has a write on disk. Sampled every half second.",
        times.committed,
    )
    yield _histogram(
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
    yield gauge("quorumlog_target_voters", "--target-voters of this member.", node.config.target_voters)
    total, last_unix_s = node.dead_member_removals
    yield counter("quorumlog_dead_members_removed", "Dead members that this one removed as leader.", total)
    yield gauge("quorumlog_dead_member_removed_timestamp_seconds", "Time of the last removal.", last_unix_s)


def _disks(node: Node, store: Store) -> Iterator[Metric]:
    yield _histogram(
        "etcd_disk_wal_fsync_duration_seconds", "Latency of fsync on the write-ahead log.", node.log_syncs
    )
    yield gauge(
        "etcd_disk_wal_write_bytes_total", "Bytes written to the write-ahead log.", node.log_synced_bytes
    )
    yield _histogram(
        "etcd_disk_backend_commit_duration_seconds",
        "Latency of batch writes to LevelDB. It rises when the disk falls behind.",
        store.commits,
    )
    size = store.size_bytes()
    yield gauge("etcd_mvcc_db_total_size_in_bytes", "Size of the state on disk.", size)
    yield gauge(
        "etcd_mvcc_db_total_size_in_use_in_bytes",
        "Size of the state on disk, excluding garbage. The quota applies to this.",
        min(store.usage().in_use_bytes, size),
    )
    yield gauge("etcd_debugging_mvcc_current_revision", "Current revision of the store.", store.revision)
    yield gauge(
        "etcd_debugging_mvcc_compact_revision", "Revision of the last compaction.", store.compact_revision
    )
    damage = store.damage
    yield gauge("quorumlog_state_damaged_values", "Damaged values not yet repaired.", len(damage.values))
    yield gauge(
        "quorumlog_state_corrupt", "1 if the scrub has found a corrupt table.", bool(damage.table_corruption)
    )
    yield counter("quorumlog_state_repaired_values", "Values repaired from other members.", damage.repaired)
    yield gauge(
        "quorumlog_state_last_scrub_timestamp_seconds",
        "When the scrub last finished reading the whole state; 0 if it has not since startup.",
        damage.scrubbed_unix_s,
    )


def _watches(context: ApiContext) -> Iterator[Metric]:
    watches = context.watches
    prefix = "etcd_debugging_mvcc_"
    yield gauge(prefix + "watch_stream_total", "Open watch streams.", len(watches.streams))
    yield gauge(prefix + "watcher_total", "Active watchers.", watches.watcher_count)
    yield gauge(
        prefix + "slow_watcher_total",
        "Slow watchers, which are catching up from history.",
        watches.slow_watcher_count,
    )
    yield counter(prefix + "events", "Events sent to watchers.", watches.event_count)


def _leases(counts: LeaseCounts) -> Iterator[Metric]:
    prefix = "etcd_debugging_"
    yield counter(prefix + "lease_granted", "Leases granted in the whole cluster.", counts.granted)
    yield counter(prefix + "lease_renewed", "Lease renewals in the whole cluster.", counts.renewed)
    yield counter(prefix + "lease_revoked", "Leases revoked or expired in the whole cluster.", counts.revoked)
    yield counter(
        prefix + "server_lease_expired",
        "Leases expired in the whole cluster.",
        counts.expired,
    )
    bounds = (*(str(2**exponent) for exponent in range(TTL_EXPONENT_MAX + 1)), "+Inf")
    yield HistogramMetricFamily(
        prefix + "lease_ttl_total",
        "TTLs of granted leases, in seconds.",
        buckets=list(zip(bounds, accumulate(counts.granted_by_ttl), strict=True)),
        sum_value=counts.granted_s,
    )


def _space(context: ApiContext) -> Iterator[Metric]:
    yield gauge(
        "quorumlog_no_space",
        "Members that are out of space. While there are any, new writes are refused.",
        len(context.shortages),
    )
    yield gauge(
        "etcd_server_quota_backend_bytes",
        "Storage quota in bytes; +Inf if there is none.",
        context.settings.quota_backend_bytes or math.inf,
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


def _calls(servers: Sequence[Mapping[str, Calls]]) -> Iterator[Metric]:
    """Yield the gRPC call counters, with a series for every status code even if it is still zero. If a series
    appeared only with its first failure, monitors would miss that increase."""
    started = Metric("grpc_server_started", "Client RPCs started.", "counter")
    handled = Metric("grpc_server_handled", "Client RPCs completed, successfully or not.", "counter")
    for path in servers[0] if servers else ():
        calls = [server[path] for server in servers]
        service, _, method = path[1:].rpartition("/")
        labels = dict(zip(_CALL_LABELS, (calls[0].kind, service, method), strict=True))
        started.add_sample("grpc_server_started_total", labels, sum(call.started for call in calls))
        failed = sum((Counter(call.failed) for call in calls), Counter[Code]())
        ended = {"OK": sum(call.succeeded for call in calls)} | {_CODES[code]: failed[code] for code in Code}
        for code, count in ended.items():
            handled.add_sample("grpc_server_handled_total", {**labels, "grpc_code": code}, count)
    yield started
    yield handled


def _traffic(servers: Sequence[GrpcServer]) -> Iterator[Metric]:
    counts = [server.traffic_bytes for server in servers]
    measured = [traffic for traffic in counts if traffic is not None]
    if measured:
        received, sent = map(sum, zip(*measured, strict=True))
        yield counter("etcd_network_client_grpc_received_bytes", "Bytes received from clients.", received)
        yield counter("etcd_network_client_grpc_sent_bytes", "Bytes sent to clients.", sent)


def _health_checks(health: Health, checked: Mapping[CheckId, bool]) -> Iterator[Metric]:
    labels = ("type", "name")
    passes = GaugeMetricFamily("etcd_server_healthcheck", "Whether this check passes now.", labels=labels)
    performed = CounterMetricFamily(
        "etcd_server_healthchecks", "Health checks performed, by result.", labels=(*labels, "status")
    )
    for check, is_healthy in checked.items():
        passes.add_metric(check, is_healthy)
        performed.add_metric((*check, "success"), health.passed[check])
        performed.add_metric((*check, "error"), health.failed[check])
    yield passes
    yield performed


def gauge(name: str, text: str, value: float) -> Metric:
    return GaugeMetricFamily(name, text, value=value)


def gauges(name: str, text: str, labels: Sequence[str], series: Mapping[Any, float]) -> Metric:
    """Return a gauge with labels. `series` maps each tuple of label values to its value."""
    family = GaugeMetricFamily(name, text, labels=labels)
    for values, value in series.items():
        family.add_metric(values, value)
    return family


def _info(name: str, label: str, value: str) -> Metric:
    return gauges(name, f"1 for the {label} of this member.", [label], {(value,): 1})


def counter(name: str, text: str, value: float) -> Metric:
    """Return a counter. `name` omits _total, which the format adds."""
    metric = Metric(name, text, "counter")
    metric.add_sample(name + "_total", {}, value)
    return metric


def _histogram(name: str, text: str, durations: Durations) -> Metric:
    return HistogramMetricFamily(name, text, buckets=_buckets(durations), sum_value=durations.total_s)


def _buckets(durations: Durations) -> list[tuple[str, float]]:
    return list(zip(_BOUNDS, accumulate(durations.counts), strict=True))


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


def ack_metrics(context: ApiContext) -> Iterator[Metric]:
    stats, names = context.replica.ack_stats, ack_status.member_names(context)
    yield gauge(_ACK_PREFIX + "policy_enabled", "Whether an ack policy is on.", stats.status is not None)
    yield gauge(
        _ACK_PREFIX + "policy_suspended",
        "Whether a recovery has suspended the ack policy, pending an operator's decision.",
        bool(ack_status.suspended_policy(context)),
    )
    if stats.status is not None:
        yield from _ack_policy(stats, names)
    yield from _ack_waits(stats)
    if context.replica.leader == context.replica.node_id:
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
