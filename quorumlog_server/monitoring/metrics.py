"""A member's Prometheus metrics, under the names that etcd's dashboards and alerts use.

They add no per-request cost: the counters exist anyway, and are read only on a scrape. A metric that does not
apply, such as an unset quota, is omitted so that alerts on it stay silent. The metrics of Raft itself
are in `raft.metrics`.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from itertools import accumulate
from typing import TYPE_CHECKING, Final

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
from quorumlog_server.monitoring import ARCHIVED_METRIC, ARCHIVER_REFUSED_METRIC
from raft import Node
from raft.metrics import counter, gauge, histogram, info, node_metrics, policy_metrics

if TYPE_CHECKING:
    from kvstore.server.ports.gate import Calls
    from quorumlog_server.monitoring.health import CheckId, Health

_CALL_LABELS: Final = ("grpc_type", "grpc_service", "grpc_method")
_CODES: Final = {code: code.name.title().replace("_", "") for code in Code} | {Code.CANCELLED: "Canceled"}
"""grpc-go's names for the status codes."""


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
            *node_metrics(self._node),
            info("etcd_server_version", "server_version", etcd_version(self._context)),
            *_disks(self._context.store),
            *_watches(self._context),
            *_leases(self._context.store.lease_counts),
            *_space(self._context),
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
                ARCHIVED_METRIC,
                "Unix time when a continuous backup last reported being up to date to this member, or 0.",
                self._context.last_archived_unix_s,
            ),
            gauge(
                ARCHIVER_REFUSED_METRIC,
                "Unix time when an archiver last told this member that it refuses this cluster, or 0.",
                self._context.archiver_refused_unix_s,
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


def _disks(store: Store) -> Iterator[Metric]:
    yield histogram(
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


def ack_metrics(context: ApiContext) -> Iterator[Metric]:
    replica, names = context.replica, ack_status.member_names(context)
    yield from policy_metrics(replica.ack_stats, names, is_leader=replica.leader == replica.node_id)
    yield gauge(
        "quorumlog_ack_policy_suspended",
        "Whether a recovery has suspended the ack policy, pending an operator's decision.",
        bool(ack_status.suspended_policy(context)),
    )
