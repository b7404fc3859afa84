"""The program needs nothing that only Linux has."""

import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.cli.ui.running import running_view
from tests.support.cluster.script import Script
from tests.support.ports import port_block
from tests.support.without_linux import WITHOUT_LINUX

FALLBACKS = """
import os, socket, sys
import raft
from raft.internal import uptime_s
from ngrpc.fallback.local_sockets import SocketFiles, local_sockets
from quorumlog_server.faults.client import SOCKET_NAME, socket_path

assert 0 < uptime_s() <= uptime_s()
raft.sync_path(sys.argv[1])
assert isinstance(local_sockets(), SocketFiles)
with socket.socket(socket.AF_UNIX) as listener, socket_path(sys.argv[1]) as path:
    listener.bind(path)
assert os.listdir(sys.argv[1]) == [SOCKET_NAME] and not os.path.lexists(os.path.dirname(path))
"""

FORKS = """
import ctypes, os, subprocess

forks = []
note_fork = ctypes.CFUNCTYPE(None)(lambda: forks.append(1))
ctypes.CDLL(None).__register_atfork(note_fork, None, None, None)  # glibc's pthread_atfork, which grpcio uses
"""

FIXTURE = """
from quorumlog_cli.testing import LocalCluster

with LocalCluster(1, ack_policy="--off") as cluster:
    cluster.kill(cluster.nodes[0])
    cluster.restart(cluster.nodes[0])
assert not forks
assert "GRPC_ENABLE_FORK_SUPPORT" not in subprocess.getoutput("env")
"""


def test_the_imitation_runs_fork_handlers_and_polls() -> None:
    program = f"{FORKS}subprocess.run(['/bin/true']); print(forks, os.environ['GRPC_POLL_STRATEGY'])"
    printed = subprocess.check_output([sys.executable, "-c", program], env=os.environ | WITHOUT_LINUX)
    assert printed == b"[1] poll\n"


@pytest.mark.slow
def test_the_test_cluster_neither_forks_nor_changes_grpcio() -> None:
    subprocess.run([sys.executable, "-c", FORKS + FIXTURE], env=os.environ | WITHOUT_LINUX, check=True)


@pytest.mark.slow
def test_the_clock_the_sync_and_the_sockets(tmp_path: Path) -> None:
    deep = tmp_path / ("deep" * 30)
    deep.mkdir()
    subprocess.run([sys.executable, "-c", FALLBACKS, deep], env=os.environ | WITHOUT_LINUX, check=True)


@pytest.fixture
def script(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Script]:
    monkeypatch.chdir(tmp_path)  # for the demo's report
    monkeypatch.setenv("PYTHONPATH", WITHOUT_LINUX["PYTHONPATH"])
    made = Script(tmp_path / "cluster", port_block())
    yield made
    made.run("wipe")


def quorumlog(script: Script, words: str, status: int = 0) -> str:
    """Run a command that is given no endpoint, and return all that it prints."""
    command = [sys.executable, "-m", "quorumlog", *words.split()]
    done = subprocess.run(command, env=script.environment({}), capture_output=True, text=True, timeout=600)
    assert done.returncode == status, done.stdout + done.stderr
    return done.stdout + done.stderr


@pytest.mark.slow
def test_the_four_uses_of_the_readme(script: Script) -> None:
    started = script.run("start")
    assert started.returncode == 0 and "warning" not in started.stderr, started.stderr
    assert f"http://127.0.0.1:{script.port + 2}/" in started.stderr

    assert quorumlog(script, "put greeting hello --timeout 60") == "OK\n"
    assert quorumlog(script, "tx list --timeout 60") == "No transaction matches.\n"

    script.ok("partition", "1|2,3")
    assert "unavailable" in quorumlog(script, "get greeting", status=3)
    script.ok("heal")
    script.ok("kill", "1")
    assert quorumlog(script, "get greeting --timeout 60") == "greeting\nhello\n"
    script.ok("stop")

    script.ok("demo", "partition", "--short")
    brief = ("--rounds", "1", "--duration", "2", "--in-flight", "4", "--timeout", "60")
    assert "median fsync" in script.ok("bench", *brief)


@pytest.mark.slow
def test_without_nghttp2_it_works_and_says_that_it_is_slow(script: Script) -> None:
    started = script.run("start", "1", NGRPC="grpcio")
    assert started.returncode == 0 and "on n1, compiled modules are missing" in started.stderr, started.stderr
    assert quorumlog(script, "put greeting hello --timeout 60") == "OK\n"
    assert "n1: compiled modules are missing" in quorumlog(script, "doctor --timeout 60")


@pytest.mark.slow
async def test_the_buttons_of_the_live_view_work_while_grpcio_reconnects(script: Script, capfd) -> None:
    """grpcio's fork handlers abort a child only now and then, so this also looks for their log lines."""
    async with running_view(script, "1", GRPC_VERBOSITY="INFO") as view:
        await view.call("load", is_on=True)
        while not (await view.call("view", after=0))["load"]["writes"]:
            pass
        assert (await view.call("fault", name="kill", node="n1"))["is_ok"]
        outputs = {(await view.call("fault", name="kill", node="n1"))["output"] for _ in range(40)}
    assert outputs == {"quorumlog cluster: n1 is not running"}
    assert "fork" not in capfd.readouterr().err


@pytest.mark.slow
def test_a_demo_restarts_a_node(script: Script) -> None:
    script.ok("demo", "failover", "--short")


@pytest.mark.slow
def test_the_program_under_a_lock_keeps_the_fork_handlers_of_grpcio(script: Script) -> None:
    script.ok("start", "1")
    printed = quorumlog(script, "lock name --timeout 60 -- env")
    assert "PYTHONPATH=" in printed and "GRPC_ENABLE_FORK_SUPPORT" not in printed
