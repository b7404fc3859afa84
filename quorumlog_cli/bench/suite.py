"""The measurements of `quorumlog bench` on one cluster.

All of them are closed loops from this one process. Unless a step has a target, puts and gets go to the
leader, and sagas to all nodes except a distant replica, since each node executes those that it accepts.
"""

from __future__ import annotations

import asyncio
import itertools
import time
from collections import Counter
from collections.abc import Sequence
from contextlib import closing
from functools import partial
from typing import Final, TypeAlias

from kvstore.client import Client
from quorumlog_cli.bench import driver, transactions
from quorumlog_cli.bench.cpu import MemberDied, cpu_s
from quorumlog_cli.bench.histogram import Histogram
from quorumlog_cli.bench.idle_participant import IdleParticipant
from quorumlog_cli.bench.loops import Tally, run_closed
from quorumlog_cli.bench.plan import Settings, Step, Topology
from quorumlog_cli.bench.results import Result
from quorumlog_cli.bench.workload import Requests
from quorumlog_cli.cluster import faults
from quorumlog_cli.cluster.node import ClusterError, Node
from quorumlog_cli.cluster.temporary import Nodes

_Counts: TypeAlias = tuple[float, int, Histogram, Counter[str]]
"""`seconds`, `ok`, `latencies` and `errors` of a Result."""

SETUP_TIMEOUT_S: Final = 60.0
_CONNECTIONS_PER_NODE: Final = 4


class Suite:
    """Runs the steps on a cluster that belongs to the benchmark alone."""

    def __init__(self, settings: Settings, nodes: Nodes) -> None:
        self._settings = settings
        self._nodes = nodes
        self._saga_numbers = itertools.count()
        self._distant: Node | None = None

    async def start(self, topology: Topology) -> None:
        """Start the nodes, write every key once, and then delay the links that are to be slow.

        Raises ClusterError, DriverError.
        """
        for index in range(topology.nodes):
            self._nodes.start(index)
        await self._wait_caught_up()
        leader = await self._leader()
        await driver.preload(leader.endpoint, Requests(self._settings.value_bytes), SETUP_TIMEOUT_S)
        if topology.delay_ms:
            self._distant = next(node for node in self._nodes.members if node != leader)
            await _delay(faults.slow(self._nodes.record, self._distant, str(topology.delay_ms)))
        if self._settings.link_delay_ms:
            await _delay(faults.slow_links(self._nodes.record, self._settings.link_delay_ms))

    async def measure(self, step: Step) -> Result:
        """Run one round of a step. Raises ClusterError, ClientError, DriverError, MemberDied."""
        leader = await self._leader()
        async with Client(leader.endpoint, timeout_s=SETUP_TIMEOUT_S) as client:
            await client.ack_set(step.ack_policy)
        await self._wait_caught_up()  # otherwise this step would pay for the backlog of the previous one
        targets = self._targets(step, leader)
        begun_s, before = time.monotonic(), self._cpu_times()
        counts = await (self._sagas if step.workload == "saga" else self._puts_or_gets)(step, targets)
        elapsed_s = time.monotonic() - begun_s
        cores = [(end - start) / elapsed_s for end, start in zip(self._cpu_times(), before, strict=True)]
        if self._distant:
            await self._leader()  # fails if the distant replica was elected meanwhile
        if step.target and await self._leader() != leader:
            raise ClusterError(
                "the leader changed during a measurement. Try again when the machine is less busy"
            )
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

    def _targets(self, step: Step, leader: Node) -> list[Node]:
        """Return the nodes that get the requests of a step."""
        if step.target == "followers":
            return [node for node in self._nodes.members if node != leader]
        if step.target is None and step.workload == "saga":
            return [node for node in self._nodes.members if node != self._distant]
        return [leader]

    def _cpu_times(self) -> list[float]:
        """Return the CPU seconds of this process, then those of each node. Raises MemberDied."""
        times = [time.process_time()]
        for node in self._nodes.members:
            pid, state = node.process()
            if state == "stopped":
                raise MemberDied(f"node {node.name} has exited")
            times.append(cpu_s(pid))
        return times

    async def _puts_or_gets(self, step: Step, targets: Sequence[Node]) -> _Counts:
        settings, tally = self._settings, Tally()
        requests = Requests(settings.value_bytes, seed=1)
        op, next_request = ("get", requests.get) if step.workload == "get" else ("put", requests.put)
        endpoints = [node.endpoint for node in targets] * _CONNECTIONS_PER_NODE
        async with driver.connect(endpoints, settings.timeout_s) as senders:
            sends = [senders[i % len(senders)] for i in range(step.in_flight)]
            seconds = await run_closed(
                next_request, sends, tally, warmup_s=settings.warmup_s, duration_s=settings.round_s
            )
        errors = tally.errors + tally.unknown + tally.warmup_failures
        return seconds, tally.ok_total, tally.latency.get(op, Histogram()), errors

    async def _sagas(self, step: Step, targets: Sequence[Node]) -> _Counts:
        participant = await asyncio.get_running_loop().create_server(IdleParticipant, "127.0.0.1", 0)
        port = participant.sockets[0].getsockname()[1]
        coordinators = [node.coordinator_port for node in targets]
        client = transactions.Client(transactions.saga(f"http://127.0.0.1:{port}"))
        run_for = partial(transactions.keep_in_flight, step.in_flight, client.run, self._saga_numbers)
        with closing(participant), closing(client):
            await client.connect(coordinators, port, step.in_flight)
            warmup = await run_for(self._settings.warmup_s)
            outcome = await run_for(self._settings.round_s)
        return outcome.seconds, outcome.latencies.count, outcome.latencies, warmup.errors + outcome.errors


async def _delay(requests: faults.Requests) -> None:
    """Tell nodes to delay their messages. Raises ClusterError."""
    answers = await asyncio.to_thread(faults.ask, requests, SETUP_TIMEOUT_S)
    for node in requests:
        answer = answers.get(node, "it has exited")
        if not isinstance(answer, dict) or not answer.get("ok"):
            raise ClusterError(f"the messages of {node.name} could not be delayed: {answer}")
