"""Shared by the long runs: arguments, directories, output and measurements of processes."""

import argparse
import asyncio
import itertools
import json
import shutil
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import grpc.aio

from kvstore.checking.history_file import save_history
from kvstore.client import ClientError
from kvstore.pb import rpc_pb2
from quorumlog_cli.history.rpc import Rpc, raw
from tests.support.cluster.cluster import LocalCluster, Member
from tests.support.cluster.cluster import run as run_command
from tests.support.cluster.judge import Judge
from tests.support.cluster.lagging_member import Output

MB = 1_000_000
TRIES_MAX = 10
AFTER_ERROR_S = 1.0
BRIEF_RUN_S_MAX = 840.0
"""Only ends a run that hangs, just before pytest would. A run's own limits must expire first, since they say
what it was waiting for: after its last fault, a correct one may wait for a backoff of five minutes."""
PART_S = 60.0


def say(text: str) -> None:
    print(text, file=sys.stderr, flush=True)


def parser_of(module: str, description: str | None) -> argparse.ArgumentParser:
    """Return a parser with the arguments that all runs have."""
    parser = argparse.ArgumentParser(
        prog=f"python -m tests.soak.{module}",
        description=description,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument(
        "--directory", type=Path, help="a new directory for all data (default: a temporary one)"
    )
    parser.add_argument("--json", type=Path, help="also write the figures to this file")
    return parser


def run(arguments: argparse.Namespace, name: str, work: Callable[[Path], Awaitable[dict[str, Any]]]) -> int:
    """Do `work` in a directory that is kept after a failure. Print its figures and return the exit
    status."""
    directory = arguments.directory or Path(tempfile.mkdtemp(prefix=f"{name}-"))
    directory.mkdir(parents=True, exist_ok=arguments.directory is None)
    try:
        figures = asyncio.run(_awaited(work(directory)))
    except BaseException as error:
        say(f"FAILED: {error}" if isinstance(error, Exception) else f"ended by {type(error).__name__}")
        say(f"kept: {directory}")
        if isinstance(error, AssertionError):
            return 1
        raise
    shutil.rmtree(directory)
    if arguments.json is not None:
        arguments.json.write_text(json.dumps(figures, indent=2) + "\n")
    for key, value in figures.items():
        print(f"{key.replace('_', ' '):<44} {value}")
    return 0


async def in_parts(
    module: str,
    arguments: argparse.Namespace,
    part: Callable[[int, float], Awaitable[str]],
    judge: Judge | None = None,
) -> dict[str, Any]:
    """Run one part after the other: as many as `--rounds` says, or parts of a minute for as many `--minutes`.
    `part` gets its number and the seconds that it should last, and returns a line about it. Return the
    figures of the whole run.

    An error ends the run. The history of that part is then kept, and the command that repeats it is shown.
    """
    begin_s = time.monotonic()
    unit = "rounds" if "rounds" in arguments else "minutes"
    number = 0
    for number, lasts_s in enumerate(_parts(arguments), 1):
        part_s = time.monotonic()
        try:
            line = await part(number, lasts_s)
        except (AssertionError, grpc.aio.AioRpcError, ClientError) as error:
            command = f"python -m tests.soak.{module} --seed {arguments.seed} --{unit} {number}"
            command += " --distant" * getattr(arguments, "distant", False)
            if judge is not None:
                save_history(judge.history, judge.evidence)
            raise AssertionError(f"part {number}: {error}\nREPRODUCE: {command}") from error
        say(f"part {number}, {time.monotonic() - part_s:.1f} s, {line}")
    return {
        "parts": number,
        "seed": arguments.seed,
        "seconds": round(time.monotonic() - begin_s, 1),
        **(judge.figures() if judge is not None else {}),
    }


def _parts(arguments: argparse.Namespace) -> Iterator[float]:
    """Yield the seconds that each part should last."""
    if "rounds" in arguments:
        yield from itertools.repeat(0.0, arguments.rounds)
        return
    end_s = time.monotonic() + 60 * arguments.minutes
    while (left_s := end_s - time.monotonic()) > 0:
        yield min(PART_S, left_s)


async def run_briefly(directory: Path, module: str, *arguments: str) -> dict[str, Any]:
    """Run a module as a user would, with arguments for a short run. Return its figures."""
    report = directory / "figures.json"
    status, _, err = await run_command(
        *(sys.executable, "-m", module, *arguments),
        *("--directory", str(directory / "data"), "--json", str(report)),
        timeout_s=BRIEF_RUN_S_MAX,
    )
    assert status == 0, err
    figures: dict[str, Any] = json.loads(report.read_text())
    return figures


async def _awaited(work: Awaitable[dict[str, Any]]) -> dict[str, Any]:
    return await work


@dataclass(slots=True)
class Memory:
    """The memory of a process in bytes. `file` counts pages of files, which the kernel can free."""

    anonymous: int
    file: int

    @classmethod
    def of(cls, member: Member) -> Memory:
        fields = {}
        for line in Path(f"/proc/{member.pid}/status").read_text().splitlines():
            name, _, value = line.partition(":")
            fields[name] = value.split()
        return cls(int(fields["RssAnon"][0]) * 1024, int(fields["RssFile"][0]) * 1024)

    @property
    def total(self) -> int:
        return self.anonymous + self.file


def disk_bytes(directory: Path) -> int:
    """Return the disk space of all files below `directory`. Files may appear and disappear during the
    count."""
    total = 0
    for path in directory.rglob("*"):
        try:
            total += path.stat().st_blocks * 512
        except FileNotFoundError:
            continue
    return total


@dataclass(slots=True)
class Sample:
    at_s: float
    memory: Memory
    state_bytes: int
    log_bytes: int


@dataclass
class Sampler:
    """Measures all running members repeatedly. Use it as a context manager."""

    cluster: LocalCluster
    interval_s: float = 2.0
    samples: dict[str, list[Sample]] = field(default_factory=dict)
    _task: asyncio.Task[None] | None = None

    async def __aenter__(self) -> Sampler:
        self._task = asyncio.create_task(self._run())
        return self

    async def __aexit__(self, *_: object) -> None:
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait([self._task])

    async def _run(self) -> None:
        while True:
            for index in self.cluster.running():
                self.look(self.cluster.members[index])
            await asyncio.sleep(self.interval_s)

    def look(self, member: Member) -> Sample:
        state, log = (disk_bytes(member.data_dir / name) for name in ("state", "log"))
        sample = Sample(time.monotonic(), Memory.of(member), state, log)
        self.samples.setdefault(member.name, []).append(sample)
        return sample

    def largest(self, name: str, value: Callable[[Sample], int], since_s: float = 0.0) -> int:
        return max((value(one) for one in self.samples.get(name, []) if one.at_s >= since_s), default=0)


async def put_all(rpc: Rpc, pairs: list[tuple[bytes, bytes]]) -> int:
    """Write `pairs` in one transaction, and return its revision. After an error it is repeated, so it may
    be applied twice."""
    puts = [rpc_pb2.RequestOp(request_put=rpc_pb2.PutRequest(key=key, value=value)) for key, value in pairs]
    request = rpc_pb2.TxnRequest(success=puts).SerializeToString()
    for _ in range(TRIES_MAX - 1):
        try:
            return await _revision_of(rpc, request)
        except grpc.aio.AioRpcError as error:
            say(f"{rpc.endpoint}: {error.code().name}: {error.details()}")
            await asyncio.sleep(AFTER_ERROR_S)
    return await _revision_of(rpc, request)


async def _revision_of(rpc: Rpc, request: bytes) -> int:
    reply = await rpc.txn(request, timeout_s=60.0)
    return reply.header.revision


async def compact(rpc: Rpc, revision: int) -> None:
    await rpc.start("KV/Compact", rpc_pb2.CompactionRequest(revision=revision), raw, 60.0)


@dataclass(slots=True)
class Return:
    """The steps of the return of a member."""

    installed_s: float
    """The time from its start until it has installed the received state."""
    caught_up_s: float
    """The time from its start until it answers a linearizable read."""
    snapshots: int


async def bring_back(cluster: LocalCluster, index: int, timeout_s: float) -> Return:
    """Start a member that was down, and wait until it has caught up. It must need a snapshot for this."""
    said = Output(cluster.members[index])
    begin_s = time.monotonic()
    cluster.start(index)
    await said.wait("by a snapshot", timeout_s=timeout_s)
    installed_s = time.monotonic() - begin_s
    await cluster.wait_healthy([index], timeout_s=timeout_s)
    return Return(installed_s, time.monotonic() - begin_s, said.count("by a snapshot"))


@asynccontextmanager
async def going_on(step: Callable[[], Awaitable[None]]) -> AsyncIterator[None]:
    """Repeat `step` during the block. Raises its exception."""
    stopping = False

    async def go_on() -> None:
        while not stopping:
            await step()

    task = asyncio.create_task(go_on())
    try:
        yield
    finally:
        stopping = True
        await task


def megabytes(count: float) -> str:
    return f"{count / MB:,.0f} MB"
