"""The program needs nothing that only Linux has."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.cluster.script import Script
from tests.support.ports import port_block
from tests.support.without_linux import WITHOUT_LINUX

FALLBACKS = """
import os, socket, sys
import raft
from ngrpc.local_sockets import SocketFiles, local_sockets
from quorumlog_server.faults.client import SOCKET_NAME, socket_path

assert 0 < raft.machine_s() <= raft.machine_s()
raft.sync_path(sys.argv[1])
assert isinstance(local_sockets(), SocketFiles)
with socket.socket(socket.AF_UNIX) as listener, socket_path(sys.argv[1]) as path:
    listener.bind(path)
assert os.listdir(sys.argv[1]) == [SOCKET_NAME] and not os.path.lexists(os.path.dirname(path))
"""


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
