"""A temporary local cluster for a test or the benchmark. Its processes die with the parent process."""

import asyncio
import os
import secrets
import subprocess
import time
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from typing import Final

from ngrpc.sockets.forks import close_socket_on_fork
from quorumlog_cli.cluster import disk, probe
from quorumlog_cli.cluster.child import start_child
from quorumlog_cli.cluster.launch import serve_command
from quorumlog_cli.cluster.node import ClusterError
from quorumlog_cli.cluster.ports import claim_port_block
from quorumlog_cli.cluster.record import Cluster
from quorumlog_cli.cluster.shadowing import without_shadowing_paths
from quorumlog_server.environment import ENV_PREFIX, without_etcd_variables

POLL_S: Final = 0.02


def clean_environment() -> dict[str, str]:
    """Return this process's environment without the user's cluster settings or any shadowing paths."""
    environ = {name: value for name, value in os.environ.items() if not name.startswith(ENV_PREFIX)}
    return without_shadowing_paths(without_etcd_variables(environ))


async def wait_until(condition: Callable[[], Awaitable[bool]], what: str, timeout_s: float) -> None:
    """Poll `condition` until it is true. Raises ClusterError."""
    deadline = time.monotonic() + timeout_s
    while not await condition():
        if time.monotonic() > deadline:
            raise ClusterError(f"timed out after {timeout_s:g} s waiting until {what}")
        await asyncio.sleep(POLL_S)


class Nodes:
    """The node processes of a temporary cluster, indexed from 0. Leaving the context kills them."""

    def __init__(self, directory: Path, size: int) -> None:
        port, self._claim = claim_port_block()
        close_socket_on_fork(self._claim, owner=self)
        self._creator = os.getpid()
        numbers = list(range(1, size + 1))
        self.record: Final = Cluster(directory, "", port, port + 2, secrets.token_hex(8), size, numbers)
        self._processes: dict[int, subprocess.Popen[bytes]] = {}
        self.members: Final = self.record.nodes

    def __enter__(self) -> Nodes:
        return self

    def __exit__(self, *_: object) -> None:
        if os.getpid() != self._creator:  # a forked child gets here when it exits
            return
        for process in self._processes.values():
            process.kill()
        for process in self._processes.values():
            process.wait()
        self._claim.close()
        disk.remove_ballast(self.members)

    def start(self, index: int, flags: Sequence[str] = ()) -> None:
        """Start a node that is not running. It is killed when the calling thread exits."""
        node = self.members[index]
        node.home.mkdir(parents=True, exist_ok=True)
        if index in self._processes:
            self._processes[index].wait()
        process = start_child([*serve_command(self.record, node), *flags], node.log, clean_environment())
        self._processes[index] = process
        node.write_pid(process.pid)

    async def wait_serving(
        self, indices: Sequence[int], timeout_s: float, *, linearizable: bool = True
    ) -> None:
        """Wait until each of the nodes answers a read. Raises ClusterError."""
        nodes = [self.members[index] for index in indices]
        answers = await probe.query_all(nodes, timeout_s, linearizable=linearizable)
        for node in nodes:
            answer = answers[node.number]
            if isinstance(answer, probe.NotServing):
                log = node.log.read_text(errors="replace").splitlines()
                raise ClusterError(f"{node.name} is not serving: {answer.reason}; {' '.join(log[-1:])}")

    async def leader(self) -> int:
        """Return the leader's index. Raises ClusterError."""
        return self.members.index(await probe.find_leader(self.members))
