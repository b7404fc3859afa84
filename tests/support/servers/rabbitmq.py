"""RabbitMQ on loopback, with an Erlang port mapper (epmd) of its own."""

import os
import shutil
import socket
from pathlib import Path
from typing import Any

from tests.support.ports import free_port
from tests.support.servers.process import INSTALLED, Process, find


class _Listener(Process):
    def __init__(self) -> None:
        self.port = free_port()
        super().__init__()

    def _probe(self) -> None:
        socket.create_connection(("127.0.0.1", self.port)).close()


class _Epmd(_Listener):
    """Erlang would otherwise start one that listens on all interfaces and outlives the tests."""

    def __init__(self, program: str | None) -> None:
        self._program = program
        super().__init__()

    def _command(self) -> list[str]:
        return [str(self._program), "-address", "127.0.0.1", "-port", str(self.port)]


class Rabbitmq(_Listener):
    """The system's RabbitMQ, or Debian's.

    After `kill` and `start`, it has the same `url`, durable queues and persistent messages.
    """

    _epmd_program = find("epmd")
    program = _epmd_program and find("rabbitmq-server")

    def __init__(self) -> None:
        self._epmd = _Epmd(self._epmd_program)
        self._distribution_port = free_port()
        super().__init__()

    @property
    def url(self) -> str:
        return f"amqp://guest:guest@127.0.0.1:{self.port}/"

    def stop(self) -> None:
        super().stop()
        self._epmd.stop()

    def _create(self) -> None:
        (self.directory / "rabbitmq.conf").write_text(f"listeners.tcp.1 = 127.0.0.1:{self.port}\n")
        (self.directory / "plugins").write_text("[].\n")

    def _command(self) -> list[str]:
        return [str(self.program)]

    def _options(self) -> dict[str, Any]:
        environment = {
            "PATH": f"{Path(str(self.program)).parent}:{os.environ['PATH']}",  # for its own Erlang
            "LANG": "C.UTF-8",
            "HOME": str(self.directory),
            "ERL_EPMD_PORT": str(self._epmd.port),
            "ERL_AFLAGS": "-start_epmd false -kernel inet_dist_use_interface {127,0,0,1}",
            "RABBITMQ_DIST_PORT": str(self._distribution_port),
            "RABBITMQ_NODENAME": "test@localhost",
            "RABBITMQ_CONF_ENV_FILE": f"{self.directory}/none",
            "RABBITMQ_CONFIG_FILE": f"{self.directory}/rabbitmq.conf",
            "RABBITMQ_ADVANCED_CONFIG_FILE": f"{self.directory}/none.config",
            "RABBITMQ_ENABLED_PLUGINS_FILE": f"{self.directory}/plugins",
            "RABBITMQ_MNESIA_BASE": f"{self.directory}/data",
            "RABBITMQ_LOG_BASE": str(self.directory),
            # One scheduler that does not busy-wait leaves the processors to the tests.
            "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS": "+S 1:1 +sbwt none +sbwtdcpu none +sbwtdio none",
            # The start script then replaces itself with the broker, so that signals reach the broker.
            "RUNNING_UNDER_SYSTEMD": "true",
        }
        return {"env": environment, "cwd": self.directory}


class Rabbitmq4(Rabbitmq):
    """RabbitMQ 4, from conda-forge."""

    _epmd_program = shutil.which(f"{INSTALLED}/rabbitmq-4/bin/epmd")
    program = _epmd_program and shutil.which(f"{INSTALLED}/rabbitmq-4/bin/rabbitmq-server")
