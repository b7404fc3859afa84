"""Restate, as one of the systems that coordinator.py compares."""

import json
import os
import socket
import subprocess
import time
from contextlib import closing, suppress
from http.client import HTTPConnection
from pathlib import Path
from typing import Any, NamedTuple

from bench.application import Application, Load
from bench.transaction_systems import READY_S_MAX, Participant, System, installed
from quorumlog_cli.bench.cpu import cpu_s
from tests.support.cluster.cluster import ClusterError
from tests.support.ports import free_port

POLL_S = 0.2
DEFAULT_PARTITIONS = 24

_CONFIG = """\
node-name = "n{number}"
force-node-id = {number}
auto-provision = {is_first}
default-replication = {copies}
default-num-partitions = {partitions}
log-filter = "warn"
disable-telemetry = true
listen-mode = "tcp"
bind-ip = "127.0.0.1"
advertised-host = "127.0.0.1"
bind-address = "127.0.0.1:{node}"
advertised-address = "http://127.0.0.1:{node}"

[metadata-client]
addresses = {addresses}

[ingress]
bind-address = "127.0.0.1:{ingress}"
advertised-address = "http://127.0.0.1:{ingress}"

[admin]
disable-web-ui = true
bind-address = "127.0.0.1:{admin}"
advertised-address = "http://127.0.0.1:{admin}"
"""


class Installation(NamedTuple):
    python: Path
    """An interpreter that has Restate's SDK."""
    server: Path


class Layout(NamedTuple):
    name: str
    nodes: int
    partitions: int


LAYOUTS = (
    Layout("restate", 1, DEFAULT_PARTITIONS),
    Layout("restate, 3 nodes", 3, DEFAULT_PARTITIONS),
    Layout("restate, 3 nodes, 1 partition", 3, 1),
)
"""The first has no replica. The second replicates as quorumlog does, and the third also has its single
log."""


def is_isolated() -> bool:
    """Return whether loopback is the only network. Restate's server checks for updates when online."""
    return [name for _, name in socket.if_nameindex()] == ["lo"]


class Restate(System):
    """Restate's servers, and a service that they call. The servers must not be paused, which would make them
    elect new leaders, so their idle work slows the other systems down a little."""

    def __init__(
        self, layout: Layout, programs: Installation, directory: Path, participant: Participant, steps: int
    ) -> None:
        super().__init__(participant)
        self.name = layout.name
        servers = (
            "one server without a replica" if layout.nodes == 1 else "three servers that keep two copies"
        )
        self.remarks = (
            f"one service process, and {servers}, with the default durability. Partitions: "
            f"{layout.partitions}. The service starts each workflow over HTTP at the first server, and is "
            "then called back. After a crash, one step may run again"
        )
        self._layout = layout
        self._programs = programs
        self._directory = directory
        self._steps = steps
        self._servers: list[subprocess.Popen[bytes]] = []

    def open(self) -> None:
        assert is_isolated()
        python, server = self._programs
        version = subprocess.run([server, "--version"], capture_output=True, text=True).stdout.strip()
        self.version = f"{version}, {installed(python, 'restate-sdk')}"
        nodes = [
            {name: free_port() for name in ("node", "ingress", "admin")} for _ in range(self._layout.nodes)
        ]
        for number, ports in enumerate(nodes, 1):
            self._start_server(number, ports, [f"http://127.0.0.1:{each['node']}" for each in nodes])
        for ports in nodes:
            self._wait_healthy(ports["admin"], "/health")
            self._wait_healthy(ports["ingress"], "/restate/health")
        words = self._steps, self._participant.port, nodes[0]["ingress"], nodes[0]["admin"], free_port()
        module = "bench.restate_application"
        self._application = Application(python, module, *map(str, words), environment=os.environ)
        self._opened.callback(self._application.close)
        self._application.wait_ready()

    def _start_server(self, number: int, ports: dict[str, int], addresses: list[str]) -> None:
        directory = self._directory / str(number)
        directory.mkdir(parents=True)
        config = _CONFIG.format(
            number=number,
            is_first=json.dumps(number == 1),
            copies=self._layout.nodes // 2 + 1,
            partitions=self._layout.partitions,
            addresses=json.dumps(addresses),
            **ports,
        )
        (directory / "restate.toml").write_text(config)
        server = subprocess.Popen(
            [self._programs.server, "--no-logo", "--config-file", "restate.toml"],
            cwd=directory,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
        )
        self._servers.append(server)
        self._opened.callback(server.wait)
        self._opened.callback(server.kill)

    def _wait_healthy(self, port: int, path: str) -> None:
        deadline = time.monotonic() + READY_S_MAX
        while all(server.poll() is None for server in self._servers) and time.monotonic() < deadline:
            with suppress(OSError), closing(HTTPConnection("127.0.0.1", port, timeout=5)) as connection:
                connection.request("GET", path)
                if connection.getresponse().status == 200:
                    return
            time.sleep(POLL_S)
        raise ClusterError("the Restate server failed to start")

    def _run(self, load: Load) -> dict[str, Any]:
        return self._application.run(load)

    def _times(self) -> dict[str, float]:
        servers = {f"server {number}": cpu_s(each.pid) for number, each in enumerate(self._servers, 1)}
        return super()._times() | {"application": cpu_s(self._application.pid)} | servers
