"""What other tests do. Each has one node, so that its search needs no election."""

import asyncio
import itertools
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from urllib.request import Request, urlopen

import pytest

from kvstore.client import OutcomeUnknown, Unavailable

pytestmark = [pytest.mark.quorumlog_cluster(size=1), pytest.mark.quorumlog_everywhere(budget_s=600)]

RUNS = itertools.count()


@pytest.fixture(scope="module")
def wide():
    yield []
    Path("wide is torn down").touch(exist_ok=False)


@pytest.fixture
def client(quorumlog_cluster):
    return quorumlog_cluster.client(timeout_s=60)


class TestFresh:
    def test_store_and_fixtures(self, quorumlog_cluster, client, wide, tmp_path):
        wide.append(quorumlog_cluster)
        assert len(set(wide)) == 1 and not list(tmp_path.iterdir()) and not vars(self)
        self.file = (tmp_path / "file").touch()
        with quorumlog_cluster.without_faults():
            assert not client.get_prefix("").kvs and not client.lease_list()
        client.put("a", str(time.time()))
        with quorumlog_cluster.without_faults():
            client.put("b", "", lease=client.lease_grant(1000))
        quorumlog_cluster.assert_linearizable()


def test_watch(client):
    revision = client.put("a", "1").header.revision
    assert next(iter(client.watch("a", start_revision=revision))).kv.value == b"1"


def test_subprocess(quorumlog_cluster, client):
    code = "import sys, kvstore.client as c; c.SyncClient(sys.argv[1], timeout_s=60).put('a', '1')"
    subprocess.run([sys.executable, "-c", code, *quorumlog_cluster.endpoints()], check=True)
    with quorumlog_cluster.without_faults():
        assert client.get("a").version == 1


def test_new_nodes_after_the_coordinator(quorumlog_cluster, wide):
    assert quorumlog_cluster not in wide
    wide.append(quorumlog_cluster)
    url = f"{quorumlog_cluster.coordinator_urls()[0]}/api/dtmsvr/prepare"
    body, headers = b'{"gid": "one", "trans_type": "tcc"}', {"Content-Type": "application/json"}
    with suppress(ConnectionError):
        urlopen(Request(url, body, headers)).close()  # noqa: S310


def test_raises(quorumlog_cluster):
    quorumlog_cluster.client(exactly_once=False).put("a", "1")


@pytest.mark.quorumlog_everywhere(raises=(OutcomeUnknown, Unavailable))
def test_may_raise(quorumlog_cluster, client):
    client.get("a")
    test_raises(quorumlog_cluster)


def test_not_repeatable(client):
    client.put("a", "1")
    assert next(RUNS) == 0


@pytest.mark.quorumlog_everywhere(timeout_s=10)
def test_hangs(quorumlog_cluster):
    with ThreadPoolExecutor() as pool:
        if pool.submit(test_raises, quorumlog_cluster).exception():
            time.sleep(1000)


@pytest.mark.asyncio
@pytest.mark.quorumlog_everywhere(timeout_s=10)
async def test_awaits_forever(quorumlog_cluster):
    try:
        await asyncio.to_thread(test_raises, quorumlog_cluster)
    except OutcomeUnknown:
        await asyncio.Event().wait()


@pytest.mark.xfail(strict=True)
def test_known_bug(quorumlog_cluster):
    test_raises(quorumlog_cluster)


def test_no_cluster():
    pass


@pytest.mark.quorumlog_everywhere(budget=1)
def test_wrong_argument(quorumlog_cluster):
    pass


def test_no_request(quorumlog_cluster):
    pass
