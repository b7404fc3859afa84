"""The processes around an outbox, which tests kill and start again."""

import os
import subprocess
import sys
import time
import urllib.parse
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from urllib.error import URLError

from tests.support import ROOT
from tests.support.ports import free_ports

DEADLINE_S = 300


class Process:
    """A process that returns after each death."""

    def __init__(self, directory: Path, *arguments: str) -> None:
        self._command = [sys.executable, "-m", *arguments]
        self._directory = directory
        self.start()

    def start(self) -> None:
        with (self._directory / "log").open("ab") as log:
            environment = os.environ | {"PYTHONPATH": str(ROOT)}
            self.running = subprocess.Popen(
                self._command, cwd=self._directory, env=environment, stdout=log, stderr=log
            )

    def kill(self) -> None:
        self.running.kill()
        self.running.wait()


@contextmanager
def ending(process: Any) -> Iterator[Any]:
    try:
        yield process
    finally:
        process.kill()


def subscribe(coordinator: str, url: str) -> None:
    query = urllib.parse.urlencode({"topic": "sales", "url": url, "remark": ""})
    deadline = time.monotonic() + DEADLINE_S
    while True:
        try:
            return urllib.request.urlopen(f"{coordinator}/api/dtmsvr/subscribe?{query}", timeout=5).close()  # noqa: S310
        except URLError, OSError:
            assert time.monotonic() < deadline
            time.sleep(0.1)  # the node is starting


def node(directory: Path, coordinator: str) -> Process:
    client, peer = (f"http://127.0.0.1:{port}" for port in free_ports(2))
    urls = [
        "--listen-client-urls",
        client,
        "--listen-peer-urls",
        peer,
        "--listen-coordinator-urls",
        coordinator,
    ]
    return Process(directory, "quorumlog", "serve", "--name", "n1", "--participant-allow", "127.0.0.1", *urls)
