"""Starts quorumlog and etcd clusters, and runs the Go load generator (`generator/`) against them."""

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
from bench.workloads.catalog import LoadSpec
from bench.workloads.tls_cluster import TlsCluster
from quorumlog_cli.bench.driver import DriverError
from tests.support.cluster.cluster import Kind, LocalCluster

ETCD_FLAGS = (f"--quota-backend-bytes={8 << 30}",)
"""The only non-default etcd setting. With its default quota of 2 GiB, etcd would reject writes in the
larger workloads."""
OVERHEAD_S_MAX = 1800.0
"""How long the generator may run beyond the requested duration. Populating a store takes minutes."""


class System:
    """A cluster under test, paused between measurements. Methods may raise DriverError or MemberDied."""

    def __init__(self, cluster: LocalCluster, generator: Path) -> None:
        self.name = cluster.kind
        self.cluster = cluster
        self.pauser = PausedCluster(cluster)
        self._generator = generator

    def run(self, spec: LoadSpec, duration_s: float = 1.0) -> dict[str, Any]:
        """Run the load generator to completion, and return its measurements."""
        os.sync()  # flush the other cluster's dirty pages, so that they do not slow this run
        command = self._command(spec, duration_s, leader=self.pauser.resume())
        timeout_s = duration_s + OVERHEAD_S_MAX
        try:
            output = subprocess.check_output(command, stderr=subprocess.PIPE, text=True, timeout=timeout_s)
        except subprocess.CalledProcessError as error:
            self.pauser.check_members()
            raise DriverError(f"{self.name}: {error.stderr.strip() or error}") from None
        except subprocess.TimeoutExpired:
            raise DriverError(f"{self.name}: {spec.scenario} did not finish within {timeout_s:g} s") from None
        finally:
            self.pauser.pause()
        measurements: dict[str, Any] = json.loads(output)
        return measurements

    @contextmanager
    def run_interactive(self, spec: LoadSpec) -> Iterator[Callable[[str], str]]:
        """Start the load generator, and yield a function that sends it a line and returns its reply."""
        os.sync()
        command, pipe = self._command(spec, 0, leader=self.pauser.resume()), subprocess.PIPE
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

    def _command(self, spec: LoadSpec, duration_s: float, leader: int) -> list[str]:
        cluster, clients = self.cluster, spec.clients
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
            "prefix": spec.keys.prefix,
            "keys": spec.keys.count,
            "value-bytes": spec.keys.value_bytes,
            "json": spec.keys.is_json,
            "rewrites": spec.rewrites,
        }
        return [str(self._generator), *(f"-{name}={value}" for name, value in flags.items()), spec.scenario]


@contextmanager
def fresh_system(kind: Kind, generator: Path, directory: Path, *, has_tls: bool = False) -> Iterator[System]:
    """Start a three-member cluster, with its data in a temporary subdirectory of `directory`."""
    cluster_type = TlsCluster if has_tls else LocalCluster
    flags = ETCD_FLAGS if kind == "etcd" else ()
    with (
        tempfile.TemporaryDirectory(prefix=f"workloads-{kind}-", dir=directory) as data,
        cluster_type(Path(data).resolve(), kind=kind, extra_args=flags, has_sessions=False) as cluster,
    ):
        system = System(cluster, generator)
        system.pauser.open()
        yield system
