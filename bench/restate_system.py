"""Restate, as one of the systems that coordinator.py compares."""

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

_CONFIG = """\
log-filter = "warn"
disable-telemetry = true
listen-mode = "tcp"
bind-ip = "127.0.0.1"
advertised-host = "127.0.0.1"
bind-address = "127.0.0.1:{node}"
advertised-address = "http://127.0.0.1:{node}"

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


def is_isolated() -> bool:
    """Return whether loopback is the only network. Restate's server checks for updates when online."""
    return [name for _, name in socket.if_nameindex()] == ["lo"]


class Restate(System):
    """Restate's server, and a service that it calls. They are never paused."""

    name = "restate"
    remarks = (
        "one service process, and one server without a replica, with its default durability. The service "
        "starts each workflow over HTTP, and the server then calls the service. After a crash, one step may "
        "run again"
    )

    def __init__(self, programs: Installation, directory: Path, participant: Participant, steps: int) -> None:
        super().__init__(participant)
        self._programs = programs
        self._directory = directory
        self._steps = steps

    def open(self) -> None:
        assert is_isolated()
        python, server = self._programs
        ports = {name: free_port() for name in ("node", "ingress", "admin")}
        self._directory.mkdir()
        (self._directory / "restate.toml").write_text(_CONFIG.format(**ports))
        version = subprocess.run([server, "--version"], capture_output=True, text=True).stdout.strip()
        self.version = f"{version}, {installed(python, 'restate-sdk')}"
        self._server = subprocess.Popen(
            [server, "--no-logo", "--config-file", "restate.toml"],
            cwd=self._directory,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
        )
        self._opened.callback(self._server.wait)
        self._opened.callback(self._server.kill)
        self._wait_healthy(ports["admin"], "/health")
        self._wait_healthy(ports["ingress"], "/restate/health")
        words = self._steps, self._participant.port, ports["ingress"], ports["admin"], free_port()
        module = "bench.restate_application"
        self._application = Application(python, module, *map(str, words), environment=os.environ)
        self._opened.callback(self._application.close)
        self._application.wait_ready()

    def _wait_healthy(self, port: int, path: str) -> None:
        deadline = time.monotonic() + READY_S_MAX
        while self._server.poll() is None and time.monotonic() < deadline:
            with suppress(OSError), closing(HTTPConnection("127.0.0.1", port, timeout=5)) as connection:
                connection.request("GET", path)
                if connection.getresponse().status == 200:
                    return
            time.sleep(POLL_S)
        raise ClusterError("the Restate server failed to start")

    def _run(self, load: Load) -> dict[str, Any]:
        return self._application.run(load)

    def _times(self) -> dict[str, float]:
        times = {"application": cpu_s(self._application.pid), "server": cpu_s(self._server.pid)}
        return super()._times() | times
