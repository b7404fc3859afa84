"""Starts the clusters, and runs the generator against them."""

from __future__ import annotations

import json
import os
import select
import subprocess
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from bench.paused_cluster import PausedCluster
from bench.workloads import PEER
from bench.workloads.catalog import Load
from bench.workloads.tls_cluster import TlsCluster
from quorumlog_cli.bench.driver import DriverError
from tests.support.cluster.cluster import Kind, LocalCluster

ETCD_FLAGS = (f"--quota-backend-bytes={8 << 30}",)
"""The only non-default etcd setting. With its default quota of 2 GiB, etcd would refuse the writes of the
larger loads."""
OVERHEAD_S_MAX = 1800.0
"""How much longer than its measurement the generator may run. Filling a store takes minutes."""


class System:
    """A cluster that runs only while it is being measured. The methods raise DriverError and MemberDied."""

    def __init__(self, cluster: LocalCluster, generator: Path) -> None:
        self.name = cluster.kind
        self.cluster = cluster
        self.turns = PausedCluster(cluster)
        self._generator = generator

    def run(self, load: Load, duration_s: float = 1.0) -> dict[str, Any]:
        """Run a load, and return its figures."""
        os.sync()  # so that this system does not wait for the other system's writes
        command = self._command(load, duration_s, leader=self.turns.resume())
        timeout_s = duration_s + OVERHEAD_S_MAX
        try:
            output = subprocess.check_output(command, stderr=subprocess.PIPE, text=True, timeout=timeout_s)
        except subprocess.CalledProcessError as error:
            self.turns.check_members()
            raise DriverError(f"{self.name}: {error.stderr.strip() or error}") from None
        except subprocess.TimeoutExpired:
            raise DriverError(f"{self.name}: {load.scenario} did not finish within {timeout_s:g} s") from None
        finally:
            self.turns.pause()
        figures: dict[str, Any] = json.loads(output)
        return figures

    @contextmanager
    def running(self, load: Load) -> Iterator[Callable[[str], str]]:
        """Start an interactive scenario. Yield a function that sends it a line, and returns its reply."""
        os.sync()
        command, pipe = self._command(load, 0, leader=self.turns.resume()), subprocess.PIPE
        with subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=pipe, bufsize=0) as generator:

            def send_line(line: str) -> str:
                assert generator.stdin and generator.stdout and generator.stderr
                with suppress(BrokenPipeError):  # the generator has exited; the reason is reported below
                    generator.stdin.write(f"{line}\n".encode())
                if not select.select([generator.stdout], [], [], OVERHEAD_S_MAX)[0]:
                    raise DriverError(f"{self.name}: no reply from the generator in {OVERHEAD_S_MAX:g} s")
                reply: bytes = generator.stdout.readline()
                if not reply:
                    raise DriverError(f"{self.name}: {generator.stderr.read().decode().strip()}")
                return reply.decode()

            try:
                yield send_line
            finally:
                generator.kill()

    def _command(self, load: Load, duration_s: float, leader: int) -> list[str]:
        cluster, clients = self.cluster, load.clients
        urls = cluster.tls_urls if isinstance(cluster, TlsCluster) else cluster.endpoints
        targets = [leader] if clients.is_leader_only else [leader, *cluster.others(leader)]
        flags = {
            "endpoints": ",".join(urls[index] for index in targets),
            "pids": ",".join(str(member.pid) for member in cluster.members),
            "tls": cluster.directory if isinstance(cluster, TlsCluster) else "",
            "clients": clients.count,
            "connections": clients.connections,
            "timeouts": clients.timeouts,
            "duration": f"{duration_s:f}s",
            "prefix": load.keys.prefix,
            "keys": load.keys.count,
            "value-bytes": load.keys.value_bytes,
            "json": load.keys.is_json,
            "rewrites": load.rewrites,
        }
        return [str(self._generator), *(f"-{name}={value}" for name, value in flags.items()), load.scenario]


@contextmanager
def fresh_system(kind: Kind, generator: Path, directory: Path, *, has_tls: bool = False) -> Iterator[System]:
    """Start three members, with temporary data below `directory`."""
    cluster_type = TlsCluster if has_tls else LocalCluster
    flags = ETCD_FLAGS if kind == PEER else ()
    with (
        tempfile.TemporaryDirectory(prefix=f"workloads-{kind}-", dir=directory) as data,
        cluster_type(Path(data).resolve(), kind=kind, extra_args=flags, has_sessions=False) as cluster,
    ):
        system = System(cluster, generator)
        system.turns.open()
        yield system
