"""The worker loop for workflow benchmarks, in which a worker starts its own workflows, and a process handle.

The worker reads loads from standard input, one per line, and writes their figures to standard output. It
needs only the standard library, because it may run where the project is not installed.
"""

import asyncio
import json
import signal
import subprocess
import sys
from collections import deque
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from itertools import count, islice
from pathlib import Path
from typing import Any, NamedTuple

from bench import ROOT
from quorumlog_cli.bench.http1 import Connection, post, status
from quorumlog_cli.bench.transactions import Failed, keep_in_flight


class Load(NamedTuple):
    """The load of one measurement. It ends after `transactions` or `seconds`, whichever comes first."""

    model: str
    in_flight: int
    transactions: int
    seconds: float


class ApplicationDied(Exception):
    """The worker exited. The reason is on its standard error."""


class Application:
    """The benchmark's handle to a worker process, which exits when its standard input is closed."""

    def __init__(self, python: Path, module: str, *args: str, environment: Mapping[str, str]) -> None:
        self._process = subprocess.Popen(
            [str(python), "-m", module, *args],
            cwd=ROOT,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            env=dict(environment),
            text=True,
        )

    @property
    def pid(self) -> int:
        return self._process.pid

    def run(self, load: Load) -> dict[str, Any]:
        """Run a load, and return its results. Raises ApplicationDied."""
        assert self._process.stdin is not None and self._process.stdout is not None
        with suppress(BrokenPipeError):  # reported below, when no answer arrives
            print(json.dumps(load), file=self._process.stdin, flush=True)
        answer = self._process.stdout.readline()
        if not answer:
            raise ApplicationDied(f"{self._process.args[2]} exited with status {self._process.wait()}")
        figures: dict[str, Any] = json.loads(answer)
        return figures

    def wait_ready(self) -> None:
        """Wait for the worker to start, so that its startup takes no CPU time from a measurement."""
        self.run(Load("", in_flight=1, transactions=0, seconds=0.0))

    def pause(self) -> None:
        self._process.send_signal(signal.SIGSTOP)

    def resume(self) -> None:
        self._process.send_signal(signal.SIGCONT)

    def close(self) -> None:
        self._process.kill()
        self._process.communicate()


async def run_loads(work: Callable[[int], Awaitable[None]]) -> None:
    """Run each load read from standard input, calling `work` with each transaction's number."""
    numbers = count()
    loop = asyncio.get_running_loop()
    while line := await loop.run_in_executor(None, sys.stdin.readline):
        load = Load(*json.loads(line))
        outcome = await keep_in_flight(load.in_flight, work, islice(numbers, load.transactions), load.seconds)
        print(json.dumps(outcome.summary()), flush=True)


class ParticipantClient:
    """An HTTP client for the participant on a local port."""

    def __init__(self, port: int) -> None:
        self._port = port
        self._idle: deque[Connection] = deque()

    async def call(self, path: str) -> str:
        """Return the body of the response. Raises Failed, ConnectionError."""
        connection = self._idle.pop() if self._idle else await Connection.open(self._port)
        answer = await connection.exchange(post(path, b"{}"))
        self._idle.append(connection)
        if status(answer) != 200:
            raise Failed(f"the participant returned HTTP {status(answer)}")
        return answer.partition(b"\r\n\r\n")[2].decode()

    def close(self) -> None:
        for connection in self._idle:
            connection.close()
