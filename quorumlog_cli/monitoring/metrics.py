"""Metrics of a member in the format of Prometheus, under the names that etcd's dashboards and alerts read.

They cost a request nothing: the counters exist anyway, and are read when somebody asks. A metric that does
not apply, such as that of a quota that is not set, is left out, so that alerts on it stay silent.

transactions.py has the metrics of distributed transactions, and monitor.py puts all together.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from itertools import accumulate
from typing import TYPE_CHECKING, Final

from prometheus_client import ProcessCollector, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, Metric
from prometheus_client.registry import Collector

from kvstore import ApiContext, GrpcServer, Store
from kvstore.errors import Code
from kvstore.mvcc.leases import TTL_EXPONENT_MAX, LeaseCounts
from kvstore.server.maintenance import ETCD_VERSION
from raft import BOUNDS_S, Durations, Node, PeerTls

if TYPE_CHECKING:
    from kvstore.server.grpc_server import Calls
    from quorumlog_cli.monitoring.health import CheckId, Health

_BOUNDS: Final = (*map(str, BOUNDS_S), "+Inf")
_CALL_LABELS: Final = ("grpc_type", "grpc_service", "grpc_method")
_CODES: Final = {code: code.name.title().replace("_", "") for code in Code} | {Code.CANCELLED: "Canceled"}
"""The names that grpc-go gives them."""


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
        """Return their current values. Call it on the member's event loop. `checked`: which health checks
        pass."""
        return [
            *_raft(self._node),
            *_disks(self._node, self._context.store),
            *_watches(self._context),
            *_leases(self._context.store.lease_counts),
            *_space(self._context),
            *_network(self._node),
            *_calls([server.calls for server in self._servers]),
            *_traffic(self._servers),
            gauge("etcd_server_health_success", "Answers of /health: true.", self._health.successes),
            gauge("etcd_server_health_failures", "Answers of /health: false.", self._health.failures),
            *_health_checks(self._health, checked),
            *self._process.collect(),
        ]


class _Read(Collector):
    def __init__(self, metrics: Sequence[Metric]) -> None:
        self._metrics = metrics

    def collect(self) -> Sequence[Metric]:
        return self._metrics


def as_text(metrics: Sequence[Metric]) -> str:
    """Format the metrics. This takes ten milliseconds or more."""
    return generate_latest(_Read(metrics)).decode()


def _raft(node: Node) -> Iterator[Metric]:
    status, stats = node.status(), node.stats
    prefix = "etcd_server_"
    yield gauge(prefix + "has_leader", "Whether a leader is known here.", status.leader != 0)
    yield gauge(prefix + "is_leader", "Whether this member leads.", status.leader == status.node_id)
    yield gauge(prefix + "is_learner", "Whether this member has no vote.", node.is_learner)
    yield _info(prefix + "id", "server_id", f"{status.node_id:x}")
    yield _info(prefix + "version", "server_version", ETCD_VERSION)
    yield counter(
        prefix + "leader_changes_seen",
        "Changes of the leader that this member has seen.",
        stats.leader_changes,
    )
    # In etcd these are gauges, although their names end like those of counters.
    yield gauge(
        prefix + "proposals_committed_total", "Index of the last committed entry.", status.commit_index
    )
    yield gauge(prefix + "proposals_applied_total", "Index of the last applied entry.", status.applied_index)
    yield gauge(prefix + "proposals_pending", "Proposals without a result yet.", node.proposals_pending)
    yield counter(
        prefix + "proposals_failed",
        "Writes that timed out with an unknown outcome. Those that shared an entry count once.",
        stats.proposals_expired,
    )
    yield counter(prefix + "read_indexes_failed", "Reads that timed out.", stats.reads_expired)
    times = node.write_times
    yield _histogram(
        "quorumlog_write_committed_seconds",
        "Time until a majority has a write. Sampled every half second.",
        times.committed,
    )
    yield _histogram(
        "quorumlog_write_applied_seconds",
        "Time from the commit of a write until it is applied. Sampled every half second.",
        times.applied,
    )
    yield gauge("quorumlog_log_stalled", "Whether a write of the log hangs.", status.is_log_stalled)
    yield gauge(
        "quorumlog_recovering",
        "Whether this member lost data, and has no vote until it has caught up.",
        status.is_recovering,
    )
    own = node.members.get(status.node_id)
    yield gauge(
        "quorumlog_moved",
        "Whether the member list has outdated peer URLs of this member.",
        own is not None and set(own.peer_urls) != set(node.config.own_peer_urls),
    )


def _disks(node: Node, store: Store) -> Iterator[Metric]:
    yield _histogram("etcd_disk_wal_fsync_duration_seconds", "Syncs of the log.", node.log_syncs)
    yield gauge("etcd_disk_wal_write_bytes_total", "Bytes written to the log.", node.log_synced_bytes)
    yield _histogram(
        "etcd_disk_backend_commit_duration_seconds",
        "Batches that LevelDB takes. Long if the disk falls behind.",
        store.commits,
    )
    size = store.size_bytes()
    yield gauge("etcd_mvcc_db_total_size_in_bytes", "Size of the state on disk.", size)
    yield gauge(
        "etcd_mvcc_db_total_size_in_use_in_bytes",
        "Size of the state on disk, since there are no free pages.",
        size,
    )
    yield gauge("etcd_debugging_mvcc_current_revision", "Revision of the state.", store.revision)
    yield gauge(
        "etcd_debugging_mvcc_compact_revision", "Revision of the last compaction.", store.compact_revision
    )


def _watches(context: ApiContext) -> Iterator[Metric]:
    watches = context.watches
    prefix = "etcd_debugging_mvcc_"
    yield gauge(prefix + "watch_stream_total", "Calls that carry watches.", len(watches.streams))
    yield gauge(prefix + "watcher_total", "Watches of clients.", watches.watcher_count)
    yield gauge(prefix + "slow_watcher_total", "Watches that read history.", watches.slow_watcher_count)
    yield counter(prefix + "events", "Events sent to watches.", watches.event_count)


def _leases(counts: LeaseCounts) -> Iterator[Metric]:
    prefix = "etcd_debugging_"
    yield counter(
        prefix + "lease_granted", "Leases that were granted. Each member counts all.", counts.granted
    )
    yield counter(prefix + "lease_renewed", "Renewals of leases. Each member counts all.", counts.renewed)
    yield counter(prefix + "lease_revoked", "Leases that have ended. Each member counts all.", counts.revoked)
    yield counter(
        prefix + "server_lease_expired",
        "Leases that nobody renewed in time. Each member counts all.",
        counts.expired,
    )
    bounds = (*(str(2**exponent) for exponent in range(TTL_EXPONENT_MAX + 1)), "+Inf")
    yield HistogramMetricFamily(
        prefix + "lease_ttl_total",
        "Seconds for which leases were granted.",
        buckets=list(zip(bounds, accumulate(counts.granted_by_ttl), strict=True)),
        sum_value=counts.granted_s,
    )


def _space(context: ApiContext) -> Iterator[Metric]:
    yield gauge(
        "quorumlog_no_space", "Members without space, for which writes are refused.", len(context.shortages)
    )
    if context.settings.quota_backend_bytes:
        yield gauge(
            "etcd_server_quota_backend_bytes",
            "How large the state may become.",
            context.settings.quota_backend_bytes,
        )


def peer_certificate(tls: PeerTls) -> Metric:
    """Takes too long for the event loop."""
    return gauge(
        "quorumlog_peer_certificate_expiry_timestamp_seconds",
        "When the certificate for other members expires; 0 if they refuse it.",
        tls.examine().expires_s,
    )


def _network(node: Node) -> Iterator[Metric]:
    stats = node.transport_stats
    lost = stats.dropped_no_stream + stats.dropped_overflow + stats.dropped_disconnect
    yield counter("etcd_network_peer_sent_bytes", "Bytes sent to members.", stats.bytes_sent)
    yield counter("etcd_network_peer_received_bytes", "Bytes received from members.", stats.bytes_received)
    yield counter("etcd_network_peer_sent_failures", "Messages to members that were not sent.", lost)
    delays = HistogramMetricFamily(
        "etcd_network_peer_round_trip_time_seconds",
        "At the leader, for one write every half second: time until it knows that a member has it on disk.",
        labels=["To"],
    )
    for member, durations in node.write_times.members.items():
        if member != node.node_id:
            delays.add_metric([f"{member:x}"], _buckets(durations), durations.total_s)
    yield delays


def _calls(servers: Sequence[Mapping[str, Calls]]) -> Iterator[Metric]:
    """Yield counters for every code from the start: if a series began with its first failure, no monitor
    would see an increase."""
    started = Metric("grpc_server_started", "Calls of clients that began.", "counter")
    handled = Metric("grpc_server_handled", "Calls of clients that ended.", "counter")
    for path in servers[0] if servers else ():
        calls = [server[path] for server in servers]
        service, _, method = path[1:].rpartition("/")
        labels = dict(zip(_CALL_LABELS, (calls[0].kind, service, method), strict=True))
        started.add_sample("grpc_server_started_total", labels, sum(one.started for one in calls))
        failed = sum((Counter(one.failed) for one in calls), Counter[Code]())
        ended = {"OK": sum(one.succeeded for one in calls)} | {_CODES[code]: failed[code] for code in Code}
        for code, count in ended.items():
            handled.add_sample("grpc_server_handled_total", {**labels, "grpc_code": code}, count)
    yield started
    yield handled


def _traffic(servers: Sequence[GrpcServer]) -> Iterator[Metric]:
    known = [server.traffic_bytes for server in servers]
    told = [traffic for traffic in known if traffic is not None]
    if told:
        received, sent = map(sum, zip(*told, strict=True))
        yield counter("etcd_network_client_grpc_received_bytes", "Bytes received from clients.", received)
        yield counter("etcd_network_client_grpc_sent_bytes", "Bytes sent to clients.", sent)


def _health_checks(health: Health, checked: Mapping[CheckId, bool]) -> Iterator[Metric]:
    labels = ("type", "name")
    passes = GaugeMetricFamily("etcd_server_healthcheck", "Whether this check passes now.", labels=labels)
    made = CounterMetricFamily(
        "etcd_server_healthchecks", "Checks that were made.", labels=(*labels, "status")
    )
    for check, is_well in checked.items():
        passes.add_metric(check, is_well)
        made.add_metric((*check, "success"), health.passed[check])
        made.add_metric((*check, "error"), health.failed[check])
    yield passes
    yield made


def gauge(name: str, text: str, value: float) -> Metric:
    return GaugeMetricFamily(name, text, value=value)


def _info(name: str, label: str, value: str) -> Metric:
    family = GaugeMetricFamily(name, f"1 for the {label} of this member.", labels=[label])
    family.add_metric([value], 1)
    return family


def counter(name: str, text: str, value: float) -> Metric:
    """`name` comes without _total, which the format adds."""
    metric = Metric(name, text, "counter")
    metric.add_sample(name + "_total", {}, value)
    return metric


def _histogram(name: str, text: str, durations: Durations) -> Metric:
    return HistogramMetricFamily(name, text, buckets=_buckets(durations), sum_value=durations.total_s)


def _buckets(durations: Durations) -> list[tuple[str, float]]:
    return list(zip(_BOUNDS, accumulate(durations.counts), strict=True))
