"""What a forked child inherits. Each case is a program of its own, since pytest's process has threads."""

import subprocess
import sys

import pytest

from tests.support import ROOT

PRELUDE = """
import asyncio, os, signal, socket, stat, threading
from ngrpc.sockets import forks

def in_child(check):
    if not (child := os.fork()):
        signal.alarm(60)
        os._exit(0 if check() else 1)
    assert os.waitpid(child, 0)[1] == 0

def is_socket(number):
    return stat.S_ISSOCK(os.fstat(number).st_mode)
"""

REUSED_NUMBER = """
import {library}
forks._identity = lambda descriptor: (0, 0)  # as for TCP sockets on macOS

async def main():
    near, far = socket.socketpair()
    _, writer = await asyncio.open_connection(sock=near)
    number = writer.get_extra_info("socket").fileno()
    forks.close_socket_on_fork(writer.get_extra_info("socket"), owner=writer)
    in_child(lambda: not is_socket(number) and is_socket(far.fileno()))
    writer.close()
    await writer.wait_closed()
    await asyncio.sleep(0)
    os.dup2(far.fileno(), number)  # a socket of the application
    in_child(lambda: is_socket(number))

{library}.run(main())
"""

BUSY_CLIENT = """
from kvstore.client import SyncClient

client = SyncClient("127.0.0.1:1")  # it never connects
with client._lock.get():  # as if another thread were beginning a call
    in_child(lambda: client.close() is None)
"""

RELAY = """
from quorumlog_cli.cluster.relay import Relay

async def main():
    accepted = asyncio.Queue()
    target = await asyncio.start_server(lambda *ends: accepted.put_nowait(ends), "127.0.0.1", 0)
    async with Relay(target.sockets[0].getsockname()[1]) as relay:
        _, writer = await asyncio.open_connection("127.0.0.1", relay.port)
        writer.write(b"x")
        ends = await accepted.get()
        await ends[0].read(1)
        [splice] = relay.splices
        writers = splice.downstream, splice.upstream
        own = [*relay._server.sockets, *(end.get_extra_info("socket") for end in writers)]
        in_child(lambda: not any(is_socket(each.fileno()) for each in own))

asyncio.run(main())
"""

CASES = {
    "a closed socket is forgotten": REUSED_NUMBER.format(library="asyncio"),
    "also with uvloop": REUSED_NUMBER.format(library="uvloop"),
    "a client's lock is free": BUSY_CLIENT,
    "a relay's sockets are closed": RELAY,
}


@pytest.mark.slow
@pytest.mark.parametrize("case", CASES)
def test_after_a_fork(case: str) -> None:
    subprocess.run([sys.executable, "-c", PRELUDE + CASES[case]], cwd=ROOT, check=True, timeout=120)
