"""The measurements of `quorumlog bench` on one cluster.

All of them are closed loops from this one process. Puts and gets go to the leader. Sagas go to all nodes
except a distant replica, since each node executes the transactions that it accepts.
"""

from __future__ import annotations

import asyncio
import itertools
import time
from collections import Counter
from contextlib import closing
from dataclasses import replace
from functools import partial
from typing import Final, TypeAlias

from kvstore.client import Client
from quorumlog_cli.bench import driver, transactions
from quorumlog_cli.bench.cpu import MemberDied, cpu_s
from quorumlog_cli.bench.figures import Options
from quorumlog_cli.bench.histogram import Histogram
from quorumlog_cli.bench.idle_participant import IdleParticipant
from quorumlog_cli.bench.loops import Tally
from quorumlog_cli.bench.plan import Settings, Step, Topology
from quorumlog_cli.bench.results import Result
from quorumlog_cli.bench.workload import Mix, ValueSize
from quorumlog_cli.cluster import faults
from quorumlog_cli.cluster.node import ClusterError, Node
from quorumlog_cli.cluster.temporary import Nodes

_Counts: TypeAlias = tuple[float, int, Histogram, Counter[str]]
"""`seconds`, `ok`, `latencies` and `errors` of a Result."""

SETUP_TIMEOUT_S: Final = 60.0
_DRIVER: Final = "ngrpc"


class Suite:
    """Runs the steps on a cluster that belongs to the benchmark alone."""

    def __init__(self, settings: Settings, nodes: Nodes) -> None:
        self._settings = settings
        self._nodes = nodes
        self._saga_numbers = itertools.count()
        self._distant: Node | None = None

    async def start(self, topology: Topology) -> None:
        """Start the nodes, write every key once, and delay a follower if the topology says so.

        Raises ClusterError, DriverError.
        """
        for index in range(topology.nodes):
            self._nodes.start(index)
        await self._wait_caught_up()
        leader = await self._leader()
        options = self._options(Step(topology, "put", 1), leader.endpoint)
        await driver.preload(replace(options, timeout_s=SETUP_TIMEOUT_S), _DRIVER)
        if topology.delay_ms:
            self._distant = next(node for node in self._nodes.members if node != leader)
            await self._delay(self._distant, topology.delay_ms)

    async def measure(self, step: Step) -> Result:
        """Run one round of a step. Raises ClusterError, ClientError, DriverError, MemberDied."""
        leader = (await self._leader()).endpoint
        async with Client(leader, timeout_s=SETUP_TIMEOUT_S) as client:
            await client.ack_set(step.ack_policy)
        await self._wait_caught_up()  # otherwise this step would pay for the backlog of the previous one
        options = self._options(step, leader)
        begun_s, before = time.monotonic(), self._cpu_times()
        counts = await (self._sagas(step) if step.workload == "saga" else _puts_or_gets(options))
        elapsed_s = time.monotonic() - begun_s
        cores = [(end - start) / elapsed_s for end, start in zip(self._cpu_times(), before, strict=True)]
        if self._distant:
            await self._leader()  # fails if the distant replica was elected meanwhile
        return Result(*counts, driver_cores=cores[0], server_cores=cores[1:])

    async def _wait_caught_up(self) -> None:
        """Wait until every node answers a linearizable read. Raises ClusterError."""
        # One wait per node, so that a node that exits is reported at once, not its peers after the timeout.
        indices = range(len(self._nodes.members))
        await asyncio.gather(*(self._nodes.wait_serving([index], SETUP_TIMEOUT_S) for index in indices))

    async def _leader(self) -> Node:
        leader = self._nodes.members[await self._nodes.leader()]
        if leader == self._distant:
            raise ClusterError(
                "the distant replica was elected leader. Try again when the machine is less busy"
            )
        return leader

    async def _delay(self, node: Node, delay_ms: int) -> None:
        requests = faults.slow(self._nodes.record, node, str(delay_ms))
        answer = (await asyncio.to_thread(faults.ask, requests, SETUP_TIMEOUT_S)).get(node, "it has exited")
        if not isinstance(answer, dict) or not answer.get("ok"):
            raise ClusterError(f"the messages of {node.name} could not be delayed: {answer}")

    def _options(self, step: Step, leader: str) -> Options:
        settings = self._settings
        return Options(
            endpoints=(leader,),
            mix=Mix.parse("get" if step.workload == "get" else "put"),
            value_size=ValueSize(settings.value_bytes, settings.value_bytes),
            in_flight=step.in_flight,
            duration_s=settings.round_s,
            warmup_s=settings.warmup_s,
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
        coordinators = [node.coordinator_port for node in self._nodes.members if node != self._distant]
        client = transactions.Client(transactions.saga(f"http://127.0.0.1:{port}"))
        run_for = partial(transactions.keep_in_flight, step.in_flight, client.run, self._saga_numbers)
        with closing(participant), closing(client):
            await client.connect(coordinators, port, step.in_flight)
            warmup = await run_for(self._settings.warmup_s)
            outcome = await run_for(self._settings.round_s)
        return outcome.seconds, outcome.latencies.count, outcome.latencies, warmup.errors + outcome.errors


async def _puts_or_gets(options: Options) -> _Counts:
    tally = Tally()
    part = await driver.drive(options, _DRIVER, tally)
    latencies = tally.latency.get(str(options.mix), Histogram())
    return part.seconds, tally.ok_total, latencies, tally.errors + tally.unknown + tally.warmup_failures
