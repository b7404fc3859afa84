"""For each fault that a test must ask for: a program that it breaks, and the corrected one."""

import json
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from http.client import HTTPException
from urllib.request import urlopen

import pytest

from kvstore.client import ClientError, Compare, HistoryCompacted, Put, Txn

pytestmark = [
    pytest.mark.quorumlog_cluster(size=1),
    pytest.mark.parametrize("is_fixed", [False, True], ids=["faulty", "corrected"]),
]


def searched(fault):
    return pytest.mark.quorumlog_everywhere(faults=[fault], hold_s=20)


@pytest.fixture
def client(quorumlog_cluster):
    return quorumlog_cluster.client(timeout_s=60)


def post(cluster, route, **body):
    return urlopen(f"{cluster.nodes[0].client_url}/v3/{route}", json.dumps(body).encode())  # noqa: S310


@searched("slow-request")
def test_slow_request(quorumlog_cluster, client, is_fixed):
    while True:
        with suppress(ClientError):
            client.txn(Txn().when(*[Compare("VERSION", "a", "=", 0)] * is_fixed).then(Put("a")), timeout_s=3)
            break
    with quorumlog_cluster.without_faults():
        assert client.get("a").version == 1


@searched("abandoned-write")
def test_abandoned_write(quorumlog_cluster, client, is_fixed):
    try:
        client.put("a", timeout_s=3)
    except ClientError:
        if is_fixed:
            client.put("a")
    with quorumlog_cluster.without_faults():
        assert client.get("a")


@searched("broken-watch")
def test_broken_watch(quorumlog_cluster, client, is_fixed):
    def next_event(**start):
        create = {"key": "YQ==", **start}
        with (
            suppress(OSError, HTTPException),
            post(quorumlog_cluster, "watch", create_request=create) as lines,
        ):
            lines.readline()
            is_watching.set()
            return lines.readline()

    is_watching = threading.Event()
    with ThreadPoolExecutor() as pool:
        watching = pool.submit(next_event)
        is_watching.wait()
        with quorumlog_cluster.without_faults():
            revision = client.put("a").header.revision
            assert watching.result() or (is_fixed and next_event(start_revision=revision))


@searched("compacted-watch")
def test_compacted_watch(client, is_fixed):
    try:
        found = next(iter(client.watch("a", start_revision=client.put("a").header.revision)))
    except HistoryCompacted:
        found = is_fixed and client.get("a")
    assert found


def renew(cluster, lease_id):
    """Return the lease's TTL, or None after an error."""
    with suppress(OSError), post(cluster, "lease/keepalive", ID=lease_id) as response:
        return int(json.loads(response.readline())["result"].get("TTL", 0))


@searched("lost-renewal")
def test_lost_renewal(quorumlog_cluster, client, is_fixed):
    lease_id = client.lease_grant(60)
    assert any(renew(quorumlog_cluster, lease_id) for _ in range(1 + is_fixed))


@searched("expired-lease")
def test_expired_lease(quorumlog_cluster, client, is_fixed):
    client.put("other", lease=client.lease_grant(1000))
    revision = client.put("leader", lease=(lease_id := client.lease_grant(4))).header.revision
    if not (is_renewed := renew(quorumlog_cluster, lease_id)):
        # The held renewal may fail just before the lease expires.
        next(iter(client.watch("leader", start_revision=revision + 1)))
    leads = is_renewed or not is_fixed
    assert bool(leads) == bool(client.get("leader")) and client.get("other")
