"""Starts a cluster of quorumlog or etcd with a delay on every link between its members."""

import asyncio
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager, nullcontext
from pathlib import Path
from typing import Any

from bench import runner
from bench.distance import relay
from quorumlog_cli.cluster.child import start_child
from tests.support.cluster.cluster import ClusterError, Kind, LocalCluster
from tests.support.ports import free_ports


class _RelayedCluster(LocalCluster):
    """A cluster whose members listen behind relays, not on their advertised peer ports."""

    listening_ports: list[int]

    def command(self, index: int, **changed: str) -> list[str]:
        url = f"http://127.0.0.1:{self.listening_ports[index]}"
        return super().command(index, listen_peer_urls=url, **changed)


@contextmanager
def delayed_cluster(kind: Kind, parent: Path, delay_ms: float, **options: Any) -> Iterator[LocalCluster]:
    """Yield a healthy LocalCluster with these options, and its data below `parent`. Raises ClusterError."""
    with (
        runner.temporary_directory(parent) as directory,
        closing(_RelayedCluster(directory, kind=kind, **options)) as cluster,
    ):
        advertised = [member.peer_port for member in cluster.members]
        with (
            _relays(advertised, delay_ms, cluster.directory) if delay_ms else nullcontext(advertised) as ports
        ):
            cluster.listening_ports = ports
            cluster.start()
            asyncio.run(cluster.wait_healthy())
            yield cluster


@contextmanager
def _relays(ports: list[int], delay_ms: float, directory: Path) -> Iterator[list[int]]:
    """Run a relay on each of the ports, and yield the ports to which they forward."""
    targets, log = free_ports(len(ports)), directory / "relay.log"
    routes = [f"{port}:{target}" for port, target in zip(ports, targets, strict=True)]
    command = [sys.executable, "-P", relay.__file__, str(delay_ms), *routes]
    with start_child(command, log, is_piped=True) as process:
        try:
            assert process.stdout is not None
            if not process.stdout.readline():
                raise ClusterError(f"the relay did not start: {log.read_text(errors='replace')}")
            yield targets
        finally:
            process.kill()
