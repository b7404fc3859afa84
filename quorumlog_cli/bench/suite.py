"""The measurements of `quorumlog bench`: four workloads, each at several levels of concurrency.

All of them are closed loops from this one process. Puts and gets go to the leader. Sagas go to all nodes,
since each node executes the transactions that it accepts.
"""

from __future__ import annotations

import asyncio
import itertools
import time
from collections import Counter
from collections.abc import Sequence
from contextlib import closing
from dataclasses import dataclass, replace
from functools import partial
from typing import Final, Literal, NamedTuple, TypeAlias, get_args

from kvstore.client import AckSettings, Client
from quorumlog_cli.bench import driver, transactions
from quorumlog_cli.bench.cpu import MemberDied, cpu_s
from quorumlog_cli.bench.figures import DRIVER_BUSY_SHARE, Options
from quorumlog_cli.bench.histogram import Histogram
from quorumlog_cli.bench.idle_participant import IdleParticipant
from quorumlog_cli.bench.loops import Tally
from quorumlog_cli.bench.workload import Mix, ValueSize
from quorumlog_cli.cluster.temporary import Nodes

Workload: TypeAlias = Literal["put", "get", "semi-sync put", "saga"]
_Counts: TypeAlias = tuple[float, int, Histogram, Counter[str]]
"""`seconds`, `ok`, `latencies` and `errors` of a Result."""

WARMUP_S: Final = 0.3
"""Load before each measurement, which is not counted."""
SETUP_TIMEOUT_S: Final = 60.0
_DRIVER: Final = "ngrpc"


class Step(NamedTuple):
    """One measurement, and one row of the table."""

    workload: Workload
    in_flight: int


@dataclass(frozen=True, slots=True)
class Settings:
    nodes: int
    in_flight: Sequence[int]
    duration_s: float
    """The measured time of each step."""
    value_bytes: int
    timeout_s: float
    """The timeout of a put or get."""

    @property
    def steps(self) -> list[Step]:
        """The measurements in their order. A single node has no followers, and so no semi-sync."""
        workloads = [one for one in get_args(Workload) if one != "semi-sync put" or self.nodes > 1]
        return [Step(workload, in_flight) for workload in workloads for in_flight in self.in_flight]

    def ack_policy(self, workload: Workload) -> AckSettings:
        """Return the ack policy for a workload. Semi-sync waits for all followers, and fails rather than
        degrades: a degraded policy would be measured as if it were met."""
        return AckSettings(replicas=self.nodes - 1 if workload == "semi-sync put" else 0, on_timeout="fail")


@dataclass(frozen=True, slots=True)
class Result:
    step: Step
    seconds: float
    ok: int
    latencies: Histogram
    """Of the requests that succeeded."""
    errors: Counter[str]
    """Requests that failed or whose outcome is unknown, by reason. Includes those of the warm-up."""
    driver_cores: float
    """The cores that the load generator kept busy, on average."""
    server_cores: Sequence[float]
    """The same for each node."""

    @property
    def throughput_per_s(self) -> float:
        return self.ok / self.seconds

    @property
    def is_driver_bound(self) -> bool:
        """Whether the load generator, which has one thread, was the bottleneck. Where cores are scarce it
        never gets a whole one, so it also counts as the bottleneck if it was busier than every node."""
        return self.driver_cores > min(DRIVER_BUSY_SHARE, max(self.server_cores))


class Suite:
    """Runs the steps on a cluster that belongs to the benchmark alone."""

    def __init__(self, settings: Settings, nodes: Nodes) -> None:
        self._settings = settings
        self._nodes = nodes
        self._saga_numbers = itertools.count()

    async def start(self) -> None:
        """Start the nodes, and wait until all serve requests. Raises ClusterError."""
        indices = range(self._settings.nodes)
        for index in indices:
            self._nodes.start(index)
        # One wait per node, so that a node that exits is reported at once, not its peers after the timeout.
        await asyncio.gather(*(self._nodes.wait_serving([index], SETUP_TIMEOUT_S) for index in indices))

    async def measure(self, step: Step) -> Result:
        """Run one step. Raises ClusterError, ClientError, DriverError, MemberDied."""
        leader = self._nodes.members[await self._nodes.leader()].endpoint
        async with Client(leader, timeout_s=SETUP_TIMEOUT_S) as client:
            await client.ack_set(self._settings.ack_policy(step.workload))
        options = self._options(step, leader)
        if step.workload == "get":
            await driver.preload(replace(options, timeout_s=SETUP_TIMEOUT_S), _DRIVER)
        begun_s, before = time.monotonic(), self._cpu_times()
        counts = await (self._sagas(step) if step.workload == "saga" else _puts_or_gets(options))
        elapsed_s = time.monotonic() - begun_s
        cores = [(end - start) / elapsed_s for end, start in zip(self._cpu_times(), before, strict=True)]
        return Result(step, *counts, driver_cores=cores[0], server_cores=cores[1:])

    def _options(self, step: Step, leader: str) -> Options:
        settings = self._settings
        return Options(
            endpoints=(leader,),
            mix=Mix.parse("get" if step.workload == "get" else "put"),
            value_size=ValueSize(settings.value_bytes, settings.value_bytes),
            in_flight=step.in_flight,
            duration_s=settings.duration_s,
            warmup_s=WARMUP_S,
            timeout_s=settings.timeout_s,
        )

    def _cpu_times(self) -> list[float]:
        """Return the CPU seconds of this process, then those of each node. Raises MemberDied."""
        times = [time.process_time()]
        for node in self._nodes.members:
            pid, state = node.process()
            if state == "stopped":
                raise MemberDied(f"node {node.name} has exited")
            times.append(cpu_s(pid))
        return times

    async def _sagas(self, step: Step) -> _Counts:
        participant = await asyncio.get_running_loop().create_server(IdleParticipant, "127.0.0.1", 0)
        port = participant.sockets[0].getsockname()[1]
        coordinators = [node.coordinator_port for node in self._nodes.members]
        client = transactions.Client(transactions.saga(f"http://127.0.0.1:{port}"))
        run_for = partial(transactions.keep_in_flight, step.in_flight, client.run, self._saga_numbers)
        with closing(participant), closing(client):
            await client.connect(coordinators, port, step.in_flight)
            warmup = await run_for(WARMUP_S)
            outcome = await run_for(self._settings.duration_s)
        return outcome.seconds, outcome.latencies.count, outcome.latencies, warmup.errors + outcome.errors


async def _puts_or_gets(options: Options) -> _Counts:
    tally = Tally()
    part = await driver.drive(options, _DRIVER, tally)
    latencies = tally.latency.get(str(options.mix), Histogram())
    return part.seconds, tally.ok_total, latencies, tally.errors + tally.unknown + tally.warmup_failures
