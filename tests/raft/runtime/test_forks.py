"""A forked child keeps neither the lock nor the sockets of a node."""

import subprocess
import sys
from pathlib import Path

import pytest

import ngrpc
from tests.support import ROOT

PROGRAM = """
import asyncio, os, socket, sys
from concurrent.futures import ProcessPoolExecutor
from contextlib import suppress
from multiprocessing import get_context
from pathlib import Path
from tests.support.raft.cluster import Cluster

def count_tcp_sockets():
    count = 0
    for descriptor in range(200):
        with suppress(OSError):
            found = socket.socket(fileno=descriptor)
            count += found.family == socket.AF_INET
            found.detach()
    return count

async def main():
    with ProcessPoolExecutor(1, get_context("fork")) as pool:
        async with Cluster(Path(sys.argv[1]), 1, memory=False) as cluster:
            address = cluster.members[1].peer_urls[0].removeprefix("http://").split(":")
            reader, writer = await asyncio.open_connection(*address)
            await reader.read(1)  # the node has accepted the connection
            print(count_tcp_sockets(), pool.submit(count_tcp_sockets).result())
            await cluster.stop(1)
            await cluster.start(1)

asyncio.run(main())
"""


@pytest.mark.slow
@pytest.mark.skipif(ngrpc.WHY_GRPCIO is not None, reason="grpcio owns the sockets")
def test_a_node_restarts_while_its_process_pool_lives(tmp_path: Path) -> None:
    output = subprocess.check_output([sys.executable, "-c", PROGRAM, tmp_path], cwd=ROOT, timeout=120)
    in_parent, in_child = map(int, output.split())
    assert in_parent - in_child == 2, "only the node's listener and its connection are closed"
