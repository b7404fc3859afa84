"""The program needs nothing that only Linux has."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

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
