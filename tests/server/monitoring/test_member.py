"""A running member answers HTTP on its client port and on its monitoring port, compared with a real etcd."""

import asyncio
from collections.abc import Mapping
from pathlib import Path
from urllib.request import urlopen

import pytest
from prometheus_client import Metric
from prometheus_client.parser import text_string_to_metric_families

import ngrpc
from kvstore.client import Client
from tests.support.members import config_for, running, served
from tests.support.ports import free_port

READ_BY_DASHBOARDS = {
    "etcd_server_has_leader",
    "etcd_server_leader_changes_seen",
    "etcd_server_proposals_committed_total",
    "etcd_server_proposals_applied_total",
    "etcd_server_proposals_pending",
    "etcd_server_proposals_failed",
    "etcd_disk_wal_fsync_duration_seconds",
    "etcd_disk_backend_commit_duration_seconds",
    "etcd_mvcc_db_total_size_in_bytes",
    "etcd_mvcc_db_total_size_in_use_in_bytes",
    "etcd_debugging_mvcc_watch_stream_total",
    "etcd_debugging_mvcc_watcher_total",
    "etcd_debugging_mvcc_slow_watcher_total",
    "etcd_debugging_mvcc_events",
    "etcd_debugging_lease_granted",
    "etcd_debugging_lease_revoked",
    "etcd_debugging_lease_renewed",
    "etcd_debugging_lease_ttl_total",
    "etcd_debugging_server_lease_expired",
    "etcd_network_peer_sent_bytes",
    "etcd_network_peer_received_bytes",
    "etcd_network_peer_sent_failures",
    "grpc_server_started",
    "grpc_server_handled",
    "process_resident_memory_bytes",
    "process_open_fds",
    "process_max_fds",
}
"""The names without _total, because the parser removes it from counters."""


def fetch(url: str) -> str:
    with urlopen(url, timeout=30) as answer:  # noqa: S310  # on loopback
        return answer.read().decode()


def parsed(text: str) -> Mapping[str, Metric]:
    return {metric.name: metric for metric in text_string_to_metric_families(text)}


def value(metrics: Mapping[str, Metric], name: str, **labels: str) -> float:
    """Return the value of the only sample with this name and these labels."""
    (found,) = (
        sample.value
        for metric in metrics.values()
        for sample in metric.samples
        if sample.name == name and labels.items() <= sample.labels.items()
    )
    return found


async def test_metrics_are_those_of_etcd(tmp_path: Path, etcd: str) -> None:
    port = free_port()
    config = config_for(tmp_path / "n1", "--listen-metrics-urls", f"http://127.0.0.1:{port}")
    async with running(config), Client(config.listen_client_urls) as client:
        await served(client)
        for _ in range(3):
            await client.put(b"k", b"v")
        lease_id = await client.lease_grant(60)
        await client.lease_keep_alive(lease_id)
        await client.lease_revoke(lease_id)
        text = await asyncio.to_thread(fetch, f"http://127.0.0.1:{port}/metrics")
        if ngrpc.WHY_GRPCIO is None:
            assert await asyncio.to_thread(fetch, config.listen_client_urls[0] + "/readyz") == "ok\n"
    ours = parsed(text)
    assert ours.keys() >= READ_BY_DASHBOARDS
    put = {"grpc_service": "etcdserverpb.KV", "grpc_method": "Put", "grpc_type": "unary"}
    assert value(ours, "grpc_server_started_total", **put) == 3
    assert value(ours, "grpc_server_handled_total", **put, grpc_code="OK") == 3
    assert value(ours, "grpc_server_handled_total", **put, grpc_code="Unavailable") == 0
    if ngrpc.WHY_GRPCIO is None:
        assert value(ours, "etcd_network_client_grpc_received_bytes_total") > 3 * len("kv")
        assert value(ours, "etcd_network_client_grpc_sent_bytes_total") > 0
    for name in ("granted_total", "renewed_total", "revoked_total", "ttl_total_count"):
        assert value(ours, f"etcd_debugging_lease_{name}") == 1
    assert value(ours, "etcd_server_has_leader") == value(ours, "etcd_server_is_leader") == 1
    assert value(ours, "etcd_disk_wal_fsync_duration_seconds_count") >= 3
    assert value(ours, "etcd_server_proposals_applied_total") >= 4

    theirs = parsed(await asyncio.to_thread(fetch, f"http://{etcd}/metrics"))
    # This etcd may have had other members in another test. Then it counts for each of them, and ours for all.
    for name in ours.keys() & theirs.keys() - {"etcd_network_peer_sent_failures"}:
        assert _shape(ours[name]) <= _shape(theirs[name]), name
    missing = {name for name in ours.keys() - theirs.keys() if not name.startswith("quorumlog_")}
    # etcd has the first only with other members, and the others since 3.5.11.
    assert all(name.startswith(("etcd_network_peer_", "etcd_server_healthcheck")) for name in missing), (
        missing
    )


@pytest.mark.slow
async def test_a_member_that_has_moved_says_so_until_the_cluster_knows(tmp_path: Path) -> None:
    port = free_port()
    seen = []

    async def look() -> None:
        text = await asyncio.to_thread(fetch, f"http://127.0.0.1:{port}/metrics")
        seen.append(value(parsed(text), "quorumlog_moved"))

    for is_moved in (False, True):
        config = config_for(tmp_path / "n1", "--listen-metrics-urls", f"http://127.0.0.1:{port}")
        async with running(config), Client(config.listen_client_urls) as client:
            await served(client)
            await look()
            if is_moved:
                (member,) = (await client.member_list()).members
                await client.member_update(member.member_id, config.advertise_peer_urls)
                await look()
    assert seen == [0, 1, 0]


def _shape(metric: Metric) -> set[object]:
    """Return the parts that queries depend on: names, labels, and the limits of histograms."""
    # The parser adds _total to all counters, even to those of etcd without it.
    names = {(sample.name.removesuffix("_total"), tuple(sorted(sample.labels))) for sample in metric.samples}
    bounds = {float(sample.labels["le"]) for sample in metric.samples if "le" in sample.labels}
    codes = {sample.labels["grpc_code"] for sample in metric.samples if "grpc_code" in sample.labels}
    return {*names, *bounds, *codes}
