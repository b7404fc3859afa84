"""Clusters of three processes that embed `import raft` or PySyncObj, and generate their own load.

Each measurement starts a new cluster with empty directories, while no other one runs. Pausing clusters with
SIGSTOP is not an option: PySyncObj considers a paused member dead, and needs seconds to reconnect.
"""

from __future__ import annotations

import contextlib
import importlib.util
import json
import selectors
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from quorumlog_cli.bench.driver import DriverError
from quorumlog_cli.cluster.child import start_child
from tests.support.ports import free_port

SIZE = 3
START_TIMEOUT_S = 30.0
AGREE_TIMEOUT_S = 10.0
ANSWER_TIMEOUT_S = 10.0
POLL_S = 0.05

PYSYNCOBJ_SETTINGS: Final[dict[str, dict[str, Any]]] = {
    "default": {},
    "unbatched": {"appendEntriesUseBatch": False},
    "fast": {"appendEntriesPeriod": 0.001, "autoTickPeriod": 0.001},
}
"""By default PySyncObj batches commands for up to 100 ms. Without batching it sends each command at once.
With "fast", which a user who has read its source might choose, it batches them for 1 ms."""

HOW_TO_INSTALL = (
    "PySyncObj is not installed: .venv/bin/python -m pip install -c constraints.txt -e '.[bench]'"
)

_HERE = Path(__file__).resolve().parent


def has_pysyncobj() -> bool:
    return importlib.util.find_spec("pysyncobj") is not None


@dataclass(frozen=True, slots=True)
class Embedding:
    """A library and its settings."""

    kind: str
    """raft or pysyncobj"""
    journal: bool = True
    settings: dict[str, Any] = field(default_factory=dict)


class EmbeddedCluster:
    """Starts at the beginning of a `with` block, and stops at its end."""

    def __init__(self, embedding: Embedding, directory: Path) -> None:
        self._embedding = embedding
        self._directory = directory
        self._processes: list[subprocess.Popen[bytes]] = []

    @property
    def pids(self) -> list[int]:
        return [process.pid for process in self._processes]

    def __enter__(self) -> EmbeddedCluster:
        ports = [free_port() for _ in range(SIZE)]
        try:
            for number in range(SIZE):
                self._processes.append(self._spawn(number, ports))
        except BaseException:
            self.close()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        for process in self._processes:
            process.kill()
        for process in self._processes:
            process.communicate()

    def _spawn(self, number: int, ports: list[int]) -> subprocess.Popen[bytes]:
        directory = self._directory / f"n{number + 1}"
        directory.mkdir()
        spec = {
            "kind": self._embedding.kind,
            "number": number,
            "ports": ports,
            "directory": str(directory),
            "journal": self._embedding.journal,
            "settings": self._embedding.settings,
        }
        command = [sys.executable, str(_HERE / "embedded_node.py"), json.dumps(spec)]
        log = self._directory / f"n{number + 1}.log"
        return start_child(command, log, has_session=False, is_piped=True)

    def ask(
        self, number: int, message: dict[str, Any], timeout_s: float = ANSWER_TIMEOUT_S
    ) -> dict[str, Any]:
        """Send a member a control message, and return its answer. Raises DriverError if there is none."""
        process = self._processes[number]
        assert process.stdin is not None and process.stdout is not None
        try:
            process.stdin.write(json.dumps(message).encode() + b"\n")
            process.stdin.flush()
        except BrokenPipeError:
            raise self._died(number) from None
        with selectors.DefaultSelector() as selector:
            selector.register(process.stdout, selectors.EVENT_READ)
            if not selector.select(timeout_s):
                raise DriverError(f"member {number + 1} did not answer within {timeout_s:g} s")
        line = process.stdout.readline()
        if not line:
            raise self._died(number)
        reply: dict[str, Any] = json.loads(line)
        return reply

    def _died(self, number: int) -> DriverError:
        status = self._processes[number].wait(ANSWER_TIMEOUT_S)
        log = (self._directory / f"n{number + 1}.log").read_text(encoding="utf-8", errors="replace")
        return DriverError(f"member {number + 1} ended, status {status}: {log[-2000:].strip()}")

    def wait_leader(self) -> int:
        """Wait until all members know a leader, and return its number."""
        deadline_s = time.monotonic() + START_TIMEOUT_S
        while time.monotonic() < deadline_s:
            answers = [self.ask(number, {"do": "status"}, START_TIMEOUT_S) for number in range(SIZE)]
            leaders = [number for number, one in enumerate(answers) if one["leads"]]
            if len(leaders) == 1 and all(one["ready"] for one in answers):
                return leaders[0]
            time.sleep(POLL_S)
        raise DriverError(f"no leader within {START_TIMEOUT_S:g} s")

    def load(self, message: dict[str, Any]) -> dict[str, Any]:
        """Let the leader generate load. Return its figures, and the errors that all members logged."""
        leader = self.wait_leader()
        timeout_s = message["warmup_s"] + message["duration_s"] + message["timeout_s"] + ANSWER_TIMEOUT_S
        figures = self.ask(leader, {"do": "load", **message}, timeout_s)
        complaints: Counter[str] = Counter()
        deadline_s = time.monotonic() + AGREE_TIMEOUT_S
        while True:
            answers = [self.ask(number, {"do": "digest"}) for number in range(SIZE)]
            agree = len({one["digest"] for one in answers}) == 1
            if agree or time.monotonic() > deadline_s:
                break
            time.sleep(POLL_S)
        for one in answers:
            complaints.update(one["complaints"])
        if not agree:
            figures["errors"]["afterwards the members' states differ"] = 1
        figures["complaints"] = dict(complaints)
        return figures


@contextlib.contextmanager
def fresh_cluster(embedding: Embedding, directory: Path) -> Iterator[EmbeddedCluster]:
    with (
        tempfile.TemporaryDirectory(prefix="embedded-", dir=directory) as name,
        EmbeddedCluster(embedding, Path(name)) as cluster,
    ):
        yield cluster
