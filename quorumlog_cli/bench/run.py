"""Runs `quorumlog bench`: starts the temporary clusters, measures, shows the results, and cleans up.

All measurements are closed loops from this one process. Unless a step has a target, puts and gets go to the
leader, and sagas to all nodes except a distant replica, since each node executes the sagas it accepts.
"""

import asyncio
import itertools
import os
import tempfile
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Final

import uvloop

import ngrpc
from kvstore.client import Client, ClientError
from quorumlog_cli.bench import chart, driver, report, transactions
from quorumlog_cli.bench.conditions import MEMORY_FILE_SYSTEMS, Conditions, mount_info
from quorumlog_cli.bench.cpu import MemberDied, cpu_s
from quorumlog_cli.bench.driver import DriverError
from quorumlog_cli.bench.histogram import Histogram
from quorumlog_cli.bench.idle_participant import IdleParticipant
from quorumlog_cli.bench.loops import Tally, run_closed
from quorumlog_cli.bench.plan import Settings, Step, Topology
from quorumlog_cli.bench.results import Result, Row
from quorumlog_cli.bench.workload import Requests
from quorumlog_cli.cluster import faults
from quorumlog_cli.cluster.disk import scratch_directory
from quorumlog_cli.cluster.node import ClusterError, Node
from quorumlog_cli.cluster.temporary import Nodes
from quorumlog_cli.console.exits import Exit, complain
from quorumlog_cli.console.output import Output, OutputError
from quorumlog_cli.console.progress import Progress
from quorumlog_cli.console.runner import report_output_failure
from quorumlog_cli.console.signals import interruptible
from quorumlog_server.descriptors import raise_limit

type _Counts = tuple[float, int, Histogram, Counter[str]]
"""`seconds`, `ok`, `latencies` and `errors` of a Result."""

SETUP_TIMEOUT_S: Final = 60.0
_CONNECTIONS_PER_NODE: Final = 4

_COMMAND: Final = "quorumlog bench"
_FALLBACK_DIRECTORY: Final = Path("/var/tmp")  # noqa: S108 (only the parent of a private directory)
"""The fallback directory. Its files survive a reboot, so it is on a disk even if the default one is not."""
_PROGRESS_DELAY_S: Final = 0.25
"""`Progress` shows nothing during its first 0.2 s."""


class Suite:
    """Runs the steps on a dedicated cluster."""

    def __init__(self, settings: Settings, nodes: Nodes) -> None:
        self._settings = settings
        self._nodes = nodes
        self._saga_numbers = itertools.count()
        self._distant: Node | None = None

    async def start(self, topology: Topology) -> None:
        """Start the nodes, write every key once, and then apply the link delays.

        Raises ClusterError, DriverError.
        """
        for index in range(topology.nodes):
            self._nodes.start(index)
        await self._wait_caught_up()
        leader = await self._leader()
        await driver.preload(leader.endpoint, Requests(self._settings.value_bytes), SETUP_TIMEOUT_S)
        if topology.delay_ms:
            self._distant = next(node for node in self._nodes.members if node != leader)
            await _inject_delays(faults.slow(self._nodes.record, self._distant, str(topology.delay_ms)))
        if self._settings.link_delay_ms:
            await _inject_delays(faults.slow_links(self._nodes.record, self._settings.link_delay_ms))

    async def measure(self, step: Step) -> Result:
        """Run one round of a step. Raises ClusterError, ClientError, DriverError, MemberDied."""
        leader = await self._leader()
        async with Client(leader.endpoint, timeout_s=SETUP_TIMEOUT_S) as client:
            await client.ack_set(step.ack_policy)
        await self._wait_caught_up()  # keep the previous step's replication backlog out of this one
        targets = self._targets(step, leader)
        start_s, start_times = time.monotonic(), self._cpu_times()
        counts = await (self._run_sagas if step.workload == "saga" else self._run_puts_or_gets)(step, targets)
        elapsed_s = time.monotonic() - start_s
        cores = [(end - start) / elapsed_s for end, start in zip(self._cpu_times(), start_times, strict=True)]
        if self._distant:
            await self._leader()  # fails if the distant replica was elected meanwhile
        if step.target and await self._leader() != leader:
            raise ClusterError(
                "the leader changed during a measurement. Try again when the machine is less busy"
            )
        return Result(*counts, driver_cores=cores[0], server_cores=cores[1:])

    async def _wait_caught_up(self) -> None:
        """Wait until every node answers a linearizable read. Raises ClusterError."""
        # Wait per node, so that a node that exits is reported immediately, rather than its peers' timeouts.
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
        """Return the nodes that receive a step's requests."""
        if step.target == "followers":
            return [node for node in self._nodes.members if node != leader]
        if step.target is None and step.workload == "saga":
            return [node for node in self._nodes.members if node != self._distant]
        return [leader]

    def _cpu_times(self) -> list[float]:
        """Return the CPU seconds of this process, followed by each node's. Raises MemberDied."""
        times = [time.process_time()]
        for node in self._nodes.members:
            pid, state = node.process()
            if state == "stopped":
                raise MemberDied(f"node {node.name} has exited")
            times.append(cpu_s(pid))
        return times

    async def _run_puts_or_gets(self, step: Step, targets: Sequence[Node]) -> _Counts:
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

    async def _run_sagas(self, step: Step, targets: Sequence[Node]) -> _Counts:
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


async def _inject_delays(requests: faults.Requests) -> None:
    """Inject message delays into the nodes. Raises ClusterError."""
    answers = await asyncio.to_thread(faults.ask, requests, SETUP_TIMEOUT_S)
    for node in requests:
        answer = answers.get(node, "it has exited")
        if not isinstance(answer, dict) or not answer.get("ok"):
            raise ClusterError(f"the messages of {node.name} could not be delayed: {answer}")


def run(settings: Settings, directory: Path | None, chart_file: Path | None, output: Output) -> Exit:
    """Run the benchmark with its data below `directory`, and return the exit status."""
    raise_limit()  # each saga in flight takes up to four file descriptors
    try:
        parent = directory or first_on_disk([Path(tempfile.gettempdir()), _FALLBACK_DIRECTORY])
        return uvloop.run(interruptible(_run(settings, parent, chart_file, output)))
    except asyncio.CancelledError:
        complain(_COMMAND, "interrupted; the temporary cluster and its data are removed")
        return Exit.INTERRUPTED
    except OutputError as error:
        return report_output_failure(_COMMAND, error)
    except (ClusterError, ClientError, DriverError, MemberDied, OSError) as error:
        complain(_COMMAND, f"the benchmark could not finish: {error}")
        return Exit.REFUSED


def first_on_disk(directories: Sequence[Path]) -> Path:
    """Return the first directory that is writable and not in memory. If there is none, return the first."""
    for directory in directories:
        if os.access(directory, os.W_OK | os.X_OK) and mount_info(directory)[0] not in MEMORY_FILE_SYSTEMS:
            return directory
    return directories[0]


async def _run(settings: Settings, parent: Path, chart_file: Path | None, output: Output) -> Exit:
    def show(*lines: str) -> None:
        if not output.is_json:
            output.text_lines(lines)
            output.flush()

    with scratch_directory(parent) as directory:
        conditions = Conditions(directory)
    introduction = report.introduction(settings, conditions.report())
    setup_warnings = list(report.setup_warnings(conditions.report(), ngrpc.WHY_GRPCIO))
    show(*introduction, *report.warning_lines(setup_warnings), "")
    rows = await _measure(settings, parent, show)
    final = conditions.report()
    busy_warnings = report.busy_warnings(conditions.foreign_cores(), final["cores"])
    run_warnings = [*busy_warnings, *report.run_warnings(settings, rows)]
    warnings = setup_warnings + run_warnings
    caveats = report.caveats(rows, run_warnings)
    show("", report.HEADER, *report.table(settings, rows), *report.differences(rows))
    show("", *report.notes(settings), *caveats)
    if output.is_json:
        output.json(report.as_json(settings, final, rows, warnings))
        output.flush()
    if chart_file:  # last, so that a full disk cannot lose the report
        svg = chart.as_svg(settings, rows, [*introduction, *report.caveats(rows, warnings)])
        try:
            await asyncio.to_thread(chart_file.write_text, svg, encoding="utf-8")
        except OSError as error:
            reason = error.strerror or error
            complain(_COMMAND, f"the report is complete, but {chart_file} cannot be written: {reason}")
            return Exit.REFUSED
    return Exit.OK if all(row.total.ok and not row.total.errors for row in rows) else Exit.REFUSED


async def _measure(settings: Settings, parent: Path, show: Callable[[str], None]) -> list[Row]:
    """Run all rounds, one cluster at a time. Show the first round's results as they arrive, since no table
    row is complete until the last round."""
    steps = settings.steps
    results: list[list[Result]] = [[] for _ in steps]
    for round_index in range(settings.rounds):
        label = f"round {round_index + 1} of {settings.rounds}"
        for topology, indices in settings.schedule(round_index).items():
            with scratch_directory(parent) as directory, Nodes(directory, topology.nodes) as nodes:
                suite = Suite(settings, nodes)
                await _with_progress(f"{label}: starting {topology}", suite.start(topology))
                if not any(results):
                    show(report.first_round_heading(settings))
                for index in indices:
                    step = steps[index]
                    results[index].append(await _with_progress(f"{label}: {step}", suite.measure(step)))
                    if round_index == 0:
                        show(report.first_result(settings, step, results[index][0]))
    return [Row(step, rounds) for step, rounds in zip(steps, results, strict=True)]


async def _with_progress[T](text: str, work: Awaitable[T]) -> T:
    """Await `work`, and show `text` meanwhile if standard error is a terminal."""
    with Progress() as progress:
        timer = asyncio.get_running_loop().call_later(_PROGRESS_DELAY_S, progress.update, f"{text} ...")
        try:
            return await work
        finally:
            timer.cancel()
