"""The public test cluster: its faults, its verdicts, and the pytest plugin."""

import asyncio
import json
import socket
import subprocess
import sys
import urllib.request
from concurrent.futures import ThreadPoolExecutor

import psutil
import pytest

from kvstore.client import (
    Compare,
    Delete,
    NothingWritten,
    OutcomeUnknown,
    PolicyUnmet,
    Put,
    Range,
    SyncClient,
    Txn,
    Unavailable,
)
from kvstore.client.failover import Failover
from quorumlog import SyncRun, SyncWorkflows
from quorumlog_cli.cluster import faults
from quorumlog_cli.cluster.node import process_state
from quorumlog_cli.cluster.temporary import wait_until
from quorumlog_cli.testing import ClusterError, Inconclusive, LocalCluster, NotLinearizable
from tests.support.users import ROOT_PASSWORD, require_login

pytestmark = [pytest.mark.slow, pytest.mark.ours]
single_node = pytest.mark.quorumlog_cluster(size=1)

TIMEOUT_S = 60


def get(url):
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(
        url, timeout=TIMEOUT_S
    ) as response:
        return response.read().decode()


class TestFaults:
    @pytest.fixture(scope="class")
    @staticmethod
    def running():
        with LocalCluster() as cluster:
            cluster.client(timeout_s=TIMEOUT_S).put("colour", "red")
            yield cluster

    @pytest.fixture
    def cluster(self, running):
        yield running
        running.recover()
        running.assert_linearizable()

    def test_an_isolated_leader_is_not_reported_as_the_leader(self, cluster):
        old = cluster.leader()
        cluster.isolate(old)
        assert cluster.leader() != old
        cluster.partition(*([node] for node in cluster.nodes))
        with pytest.raises(ClusterError, match="no leader"):
            cluster.leader(timeout_s=0.5)

    def test_faults_reach_nodes_that_were_down_or_paused(self, cluster):
        a, b, c = cluster.nodes
        cluster.slow(a, 0.01)
        cluster.kill(a)
        cluster.pause(b)
        with pytest.raises(ConnectionRefusedError):
            socket.create_connection(a.endpoint.split(":"))
        with pytest.raises(Inconclusive, match="only 1 of 3"):
            cluster.assert_linearizable()
        cluster.cut(a, b)
        cluster.flaky(c, 1)
        with ThreadPoolExecutor() as pool:  # the node must outlive this thread
            pool.submit(cluster.restart, a).result()
        cluster.resume(b)
        active = faults.active(cluster._processes.record)
        assert "cut=n2" in active[1] and "10ms" in active[1] and active[2] == "cut=n1" and "1%" in active[3]
        cluster.pause(a)
        cluster.stop(b)
        cluster.recover()
        assert set(faults.active(cluster._processes.record).values()) == {"none"}

    def test_a_forced_snapshot(self, cluster):
        node = cluster.leader()
        before = node.log.read_text().count("by a snapshot")
        cluster.force_snapshot(node)
        cluster.recover()
        assert node.log.read_text().count("by a snapshot") > before
        assert cluster.client(node, timeout_s=TIMEOUT_S).get("padding") is None

    @pytest.mark.parametrize("fault", [LocalCluster.refuse_clients, LocalCluster.hang_clients])
    def test_a_failed_client_link(self, cluster, fault):
        node = cluster.nodes[0]
        client = cluster.client(node, timeout_s=TIMEOUT_S)
        advertised = {url for member in client.member_list().members for url in member.client_urls}
        assert advertised == {each.client_url for each in cluster.nodes}
        fault(cluster, node)
        for each in client, cluster.client(node):
            with pytest.raises(Unavailable):
                each.get("colour", timeout_s=0.5)
        cluster.heal()
        assert cluster.client(node, timeout_s=TIMEOUT_S).get("colour").value == b"red"

    @pytest.mark.parametrize("hang", [False, True])
    def test_the_request_of_a_lost_response_takes_effect(self, cluster, key, hang):
        lost = cluster.lose_response(containing=key, hang=hang)
        client = cluster.client(exactly_once=False, timeout_s=TIMEOUT_S)
        client.put("another key", "x")
        with ThreadPoolExecutor() as pool:
            put = pool.submit(client.put, key, "x")
            assert lost.wait(TIMEOUT_S)
            assert cluster.client(timeout_s=TIMEOUT_S).get(key).version == 1
            cluster.heal()
            assert isinstance(put.exception(), OutcomeUnknown)

    def test_a_put_with_a_ttl_loses_its_own_response(self, cluster, key):
        cluster.lose_response(key=key)
        client = cluster.client(exactly_once=False, timeout_s=TIMEOUT_S)
        with pytest.raises(OutcomeUnknown):
            client.put(key, "x", ttl_s=600)
        assert client.get(key).version == 1

    async def test_a_session_hides_a_lost_response(self, cluster, key):
        lost = cluster.lose_response()
        async with cluster.async_client(timeout_s=TIMEOUT_S) as client:
            await asyncio.gather(*(client.put(key, "x") for _ in range(10)))
            assert lost.is_set() and (await client.get(key)).version == 10

    def test_http_responses_are_lost_until_the_heal(self, cluster):
        url = cluster.coordinator_urls()[0] + "/api/dtmsvr/newGid"
        cluster.lose_response(containing="newGid", repeat=True)
        for _ in range(2):
            with pytest.raises(ConnectionError):
                get(url)
        cluster.heal()
        assert json.loads(get(url))["gid"]

    def test_wrong_arguments(self, cluster):
        a, b, _ = cluster.nodes
        for call, *arguments in [
            (cluster.kill, "n1"),
            (cluster.partition, a, b),
            (cluster.partition, [a], [a, b]),
            (cluster.partition, cluster.nodes),
            (cluster.cut, a, a),
            (cluster.slow, a, 100),
            (cluster.flaky, a, -1),
            (LocalCluster, 0),
        ]:
            with pytest.raises(ValueError):
                call(*arguments)
        with pytest.raises(ClusterError, match="not running"):
            LocalCluster().leader()


@pytest.mark.quorumlog_cluster(zones=["main", "main", "dr"], ack_policy="--require zone:2 --wait-timeout 1s")
def test_zones_and_an_ack_policy(quorumlog_cluster):
    cluster = quorumlog_cluster
    main, _, dr = cluster.nodes
    cluster.move_leader(main)
    cluster.force_snapshot(dr)
    client = cluster.client(main, timeout_s=TIMEOUT_S)
    with pytest.raises(PolicyUnmet):
        client.put("order", "paid")
    for error in PolicyUnmet, NothingWritten:
        with pytest.raises(error):
            client.delete("order")
    cluster.assert_linearizable()


def test_a_failed_start_says_why_and_leaves_no_process():
    before = set(psutil.Process().children())
    with pytest.raises(ClusterError, match="no-such-flag"), LocalCluster(1, flags=["--no-such-flag"]):
        pass
    with pytest.raises(ClusterError, match="ack_policy"), LocalCluster(1, ack_policy="--replicas 2"):
        pass
    assert set(psutil.Process().children()) <= before


# Verdicts


@single_node
def test_locks_workflows_and_all_kinds_of_reads_can_be_judged(quorumlog_cluster):
    cluster = quorumlog_cluster
    client = cluster.client(timeout_s=TIMEOUT_S)
    flows = SyncWorkflows("shop", cluster.coordinator_urls()[0])

    @flows.workflow
    def order(run: SyncRun) -> None:
        pass

    with flows, client.lock("job"), SyncClient(cluster.endpoints(), timeout_s=TIMEOUT_S) as unrecorded:
        order.run("order-1")
        unrecorded.put("elsewhere", "x")
        revisions = [client.put(f"k/{n % 3}", str(n % 2), prev_kv=True).header.revision for n in range(5)]
        client.leader("job")
    client.get("k/0", revision=revisions[0])
    list(client.range_pages("k/", "k0", page_keys=2, keys_only=True))
    client.range("k/", "k0", count_only=True)
    client.range("k/", "k0", min_mod_revision=revisions[3], max_create_revision=revisions[0])
    for target in "KEY", "VERSION", "CREATE", "MOD", "VALUE":
        client.range("k/", "k0", sort_target=target, sort_order="DESCEND", limit=2)
    for operator in "=", "!=", "<", ">":
        for target, operand in ("VERSION", 0), ("CREATE", 9), ("MOD", 9), ("LEASE", 0), ("VALUE", "1"):
            condition = Compare(target, "k/", operator, operand, "k0")
            client.txn(Txn().when(condition).then(Put("a", "1"), Range("a")).otherwise(Delete("a")))
    client.delete_prefix("k/", prev_kv=True)
    cluster.assert_linearizable()


@single_node
def test_no_verdict_is_no_pass(quorumlog_cluster):
    cluster = quorumlog_cluster

    def is_inconclusive(reason):
        with pytest.raises(Inconclusive, match=reason):
            cluster.assert_linearizable()

    client = cluster.client(timeout_s=TIMEOUT_S)
    is_inconclusive("no call succeeded")
    client.put("a", "1")
    with SyncClient(cluster.endpoints(), timeout_s=TIMEOUT_S) as unrecorded:
        unrecorded.put("a", "1")
    is_inconclusive("an unrecorded client wrote to the same keys, or a write was applied twice")
    client.compact(client.put("a", "2").header.revision)
    is_inconclusive("compacted")
    client.txn(Txn().then(Txn().then(Put("a", "3"))))
    is_inconclusive("nested txn")


@single_node
def test_a_stale_read_is_found(quorumlog_cluster, monkeypatch):
    read, responses = Failover.read, []

    async def cached(*args, **options):
        responses.append(await read(*args, **options))
        return responses[0]

    with monkeypatch.context() as patch:
        patch.setattr(Failover, "read", cached)
        client = quorumlog_cluster.client(timeout_s=TIMEOUT_S)
        for value in "12":
            client.put("a", value)
            assert client.get("a").value == b"1"
    with pytest.raises(NotLinearizable, match='read "a"'):
        quorumlog_cluster.assert_linearizable()


@single_node
def test_with_authentication(quorumlog_cluster):
    cluster = quorumlog_cluster
    require_login(*cluster.endpoints())
    cluster.restart(cluster.leader())
    cluster.client(user="root", password=ROOT_PASSWORD, timeout_s=TIMEOUT_S).put("a", "1")
    with pytest.raises(Inconclusive, match="requires a user"):
        cluster.assert_linearizable()
    cluster.assert_linearizable(user="root", password=ROOT_PASSWORD)


# The plugin

USERS_TESTS = """
import os, pathlib, sys, pytest
pytestmark = pytest.mark.quorumlog_cluster(size=1)

def test_unrelated():
    assert not {"grpc", "kvstore", "raft", "quorumlog_cli.testing"} & set(sys.modules)

def test_failing(quorumlog_cluster):
    quorumlog_cluster.hang_clients()
    quorumlog_cluster.kill(quorumlog_cluster.leader())
    assert False

def test_killed(quorumlog_cluster):
    [node] = quorumlog_cluster.nodes
    quorumlog_cluster.pause(node)
    pathlib.Path("pid").write_text(str(node.direct.process()[0]))
    os.kill(os.getpid(), 9)
"""


def run_pytest(directory, *arguments):
    (directory / "test_own.py").write_text(USERS_TESTS)
    command = [sys.executable, "-m", "pytest", "-p", "quorumlog_cli.pytest_plugin", "--basetemp", "tmp"]
    return subprocess.run([*command, *arguments], cwd=directory, capture_output=True, text=True).stdout


def test_a_failed_test_shows_faults_and_logs_also_under_xdist(tmp_path):
    output = run_pytest(tmp_path, "-n", "1", "-k", "unrelated or test_failing")
    assert "1 failed, 1 passed" in output, output
    parts = ["hang the clients of n1", "kill n1", "is stopped", " INFO "]
    assert sorted(parts, key=output.index) == parts


async def test_no_node_outlives_a_killed_pytest(tmp_path):
    run_pytest(tmp_path, "-k", "test_killed")
    pid = int((tmp_path / "pid").read_text())

    async def has_ended():
        return process_state(pid)[0] == "stopped"

    await wait_until(has_ended, "the node has ended", TIMEOUT_S)
