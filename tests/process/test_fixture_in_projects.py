"""The test cluster in a user's project: beside its modules and clients, after a fork, and on its disk."""

import os
import subprocess
import sys

import pytest

import ngrpc
from quorumlog_cli.testing import ClusterError, LocalCluster
from quorumlog_server.files import disk_reserve

pytestmark = [pytest.mark.slow, pytest.mark.ours]


def run(directory, files, *arguments, **variables):
    for name, text in files.items():
        (directory / name).parent.mkdir(exist_ok=True)
        (directory / name).write_text(text)
    done = subprocess.run(
        [sys.executable, *arguments],
        cwd=directory,
        env=os.environ | variables,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=600,
    )
    return done.stdout


def run_pytest(directory, files, **variables):
    arguments = "-m", "pytest", "-p", "quorumlog_cli.pytest_plugin", "--basetemp", "tmp"
    return run(directory, files, *arguments, **variables)


BESIDE_AN_APPLICATION = """
import asyncio, aetcd, pytest, coordinator

@pytest.mark.quorumlog_cluster(size=1, ack_policy="--off")
def test_it(quorumlog_cluster):
    cluster = quorumlog_cluster
    [node] = cluster.nodes
    cluster.client(timeout_s=60).put("job", coordinator.NAME)
    cluster.restart(node)
    cluster.assert_linearizable()

    async def read():
        host, port = node.endpoint.split(":")
        async with aetcd.Client(host, int(port), timeout=60) as client:
            return (await client.get(b"job")).value

    import raft
    assert asyncio.run(read()) == raft.NAME.encode()
"""


def test_beside_aetcd_and_modules_with_our_names(tmp_path):
    own = 'NAME = "mine"'
    files = {"test_own.py": BESIDE_AN_APPLICATION, "coordinator.py": own, "raft/__init__.py": own}
    assert "1 passed" in (output := run_pytest(tmp_path, files, PYTHONPATH=".")), output


FORKING = """
import os, socket, sys
import pytest
from quorumlog_cli.testing import ClusterError, LocalCluster

with LocalCluster(1) as cluster:
    [node] = cluster.nodes
    client = cluster.client(timeout_s=60)
    client.put("a", "1")
    reading, writing = os.pipe()
    if not (child := os.fork()):
        os.close(writing)
        os.read(reading, 1)
        with pytest.raises(ClusterError, match="forked child"):
            cluster.leader()
        client.put("b", "2")
        sys.exit()  # through the with block, and the handlers of atexit
    cluster.kill(node)
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection(node.endpoint.split(":"))
    cluster.restart(node)
    os.close(writing)
    assert os.waitpid(child, 0)[1] == 0
    if not node.log.exists():
        os._exit(1)  # without its pid file, the node cannot be stopped
    cluster.restart(node)
    print([client.get(key).value for key in "ab"])
"""


@pytest.mark.skipif(ngrpc.WHY_GRPCIO is not None, reason="grpcio does not survive a fork")
def test_a_forked_child_neither_holds_nor_removes_anything(tmp_path):
    output = run(tmp_path, {"main.py": FORKING}, "-W", "ignore::DeprecationWarning", "main.py")
    assert output == "[b'1', b'2']\n"


OUTCOMES = """
import pytest
pytestmark = pytest.mark.quorumlog_cluster(size=1)

def test_failing(quorumlog_cluster):
    assert False

def test_passing(quorumlog_cluster):
    pass

@pytest.mark.quorumlog_cluster(size=1, directory="chosen")
def test_with_a_directory(quorumlog_cluster):
    pass
"""


def test_data_stays_only_after_a_failure_or_in_a_chosen_directory(tmp_path):
    assert "1 failed, 2 passed" in (output := run_pytest(tmp_path, {"test_own.py": OUTCOMES})), output
    failed, passed, chosen = (
        tmp_path / name / "n1" for name in ("tmp/quorumlog0", "tmp/quorumlog1", "chosen")
    )
    assert {path.name for path in passed.iterdir()} == {"log", "pid"}
    for home in failed, chosen:
        assert (home / "data" / "log").exists() and not (home / "data" / disk_reserve.FILE_NAME).exists()


def test_a_full_disk_is_named(tmp_path, monkeypatch):
    with LocalCluster(1, directory=tmp_path / "running") as cluster:
        assert "is full" not in cluster.report()
        monkeypatch.setattr(disk_reserve, "free_bytes", lambda path: 5 << 20)
        assert cluster.report().startswith(f"Warning: the disk of {tmp_path}/running is full: 5 MiB are free")
    refusal = pytest.raises(ClusterError, match=r"the disk of .*new is full: 5 MiB are free.* needs 112 MiB")
    with refusal, LocalCluster(directory=tmp_path / "new"):
        pass
    with LocalCluster(1, directory=tmp_path / "new", flags=["--disk-reserve-bytes=0"]):
        pass
