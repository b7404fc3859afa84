"""Network namespaces for nodes: a test can pull their cables. (tests/lab/test_wires.py kills such a test.)"""

import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.cluster import netns

TREE = Path(__file__).parents[2]

TRIAL = """
import subprocess, sys
from pathlib import Path
from tests.support.cluster.netns import Namespaces, enter

enter()
ECHO = "import socket, sys; s = socket.create_server((sys.argv[1], 9)); print(flush=True); " \\
       "[s.accept()[0].sendall(b'x') for _ in iter(int, 1)]"
CALL = "import socket, sys; s = socket.create_connection((sys.argv[1], 9), float(sys.argv[2])); s.recv(1)"

def serve(networks, index, link):
    command = [*networks.prefix(index), sys.executable, "-c", ECHO, networks.address(index, link)]
    process = subprocess.Popen(command, stdout=subprocess.PIPE)
    process.stdout.readline()
    return process

def reaches(prefix, address, seconds="0.5"):
    command = [*prefix, sys.executable, "-c", CALL, address, seconds]
    return subprocess.run(command, capture_output=True).returncode == 0

with Namespaces(Path(sys.argv[1])) as networks:
    nodes = [networks.add() for _ in range(2)]
    servers = [serve(networks, 0, "clients"), serve(networks, 0, "peers")]
    peer, client = networks.address(0, "peers"), networks.address(0, "clients")

    def seen(seconds="0.5"):
        return reaches((), client, seconds), reaches(networks.prefix(1), peer, seconds)

    assert seen("5") == (True, True)
    assert not reaches(networks.prefix(1), "127.0.0.1")
    networks.cut(0, ["peers"])
    assert networks.is_cut(0, "peers") and not networks.is_cut(0, "clients")
    assert reaches((), client, "5") and not reaches(networks.prefix(1), peer)
    networks.cut(0)
    assert seen() == (False, False)
    networks.heal(0)
    assert seen("5") == (True, True)
    for server in servers:
        server.kill()
        server.wait()
    networks.remove(0)
    assert not reaches((), client)
    assert networks.add() == 2
print("done")
"""


@pytest.fixture(autouse=True)
def possible(tmp_path: Path) -> Iterator[None]:
    if lacking := netns.missing():
        pytest.skip(lacking)
    yield
    assert not [name for name in os.listdir("/sys/class/net") if name.startswith(netns.LINKS)]
    assert str(tmp_path) not in Path("/proc/self/mountinfo").read_text()


@pytest.mark.slow
def test_cables_are_pulled_and_plugged_in_again(tmp_path: Path) -> None:
    done = subprocess.run(
        [sys.executable, "-c", TRIAL, str(tmp_path / "networks")],
        cwd=TREE,
        capture_output=True,
        text=True,
        timeout=60,
    )
    assert (done.returncode, done.stdout) == (0, "done\n"), done.stderr
    assert list(tmp_path.iterdir()) == []


def test_outside_nothing_can_be_made(tmp_path: Path) -> None:
    with pytest.raises(netns.NamespaceError, match="enter"):
        netns.Namespaces(tmp_path / "networks")
