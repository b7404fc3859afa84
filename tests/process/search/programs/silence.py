"""Tests that pass, although some have not checked what they seem to."""

from contextlib import suppress
from urllib.request import urlopen

import pytest

from quorumlog_cli.testing import LocalCluster


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster() as cluster:
        yield cluster


def read(cluster):
    with suppress(ConnectionError):
        urlopen(f"{cluster.nodes[0].client_url}/v3/kv/range", b'{"key": "YmFsYW5jZQ=="}').close()  # noqa: S310
    cluster.heal()


def test_missed(cluster):
    cluster.lose_response(containing="balance")
    read(cluster)


def test_lost(cluster):
    lost = cluster.lose_response(operation="range", key="balance")
    read(cluster)
    assert lost.is_set()


def test_past_revision(cluster):
    client = cluster.client(timeout_s=60)
    revision = client.put("a", "1").header.revision
    client.put("a", "2")
    assert client.get("a", revision=revision).value == b"1"
    cluster.assert_linearizable()


def test_stale(cluster):
    near, far = (
        cluster.client(cluster.nodes[0], timeout_s=60),
        cluster.client(*cluster.nodes[1:], timeout_s=60),
    )
    near.put("stock", "1")
    cluster.isolate(cluster.nodes[0])
    far.put("stock", "0")
    assert near.get("stock", serializable=True).value == b"1"
    cluster.heal()
    cluster.assert_linearizable()


@pytest.mark.filterwarnings("ignore::quorumlog_cli.testing.StaleRead")
def test_intended(cluster):
    cluster.assert_linearizable()
