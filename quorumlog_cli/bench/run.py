"""Runs `quorumlog bench`: starts the temporary clusters, shows progress and results, and cleans up."""

from __future__ import annotations

import asyncio
import os
import tempfile
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from typing import Final, TypeVar

import uvloop

import ngrpc
from kvstore.client import ClientError
from quorumlog_cli.bench import chart, report
from quorumlog_cli.bench.conditions import MEMORY_FILE_SYSTEMS, Conditions, mount_of
from quorumlog_cli.bench.cpu import MemberDied
from quorumlog_cli.bench.driver import DriverError
from quorumlog_cli.bench.plan import Settings
from quorumlog_cli.bench.results import Result, Row
from quorumlog_cli.bench.suite import Suite
from quorumlog_cli.cluster.node import ClusterError
from quorumlog_cli.cluster.scratch import scratch_directory
from quorumlog_cli.cluster.temporary import Nodes
from quorumlog_cli.console.exits import Exit, complain
from quorumlog_cli.console.output import Output, OutputError
from quorumlog_cli.console.progress import Progress
from quorumlog_cli.console.runner import report_output_failure
from quorumlog_cli.console.signals import on_interrupt
from quorumlog_server.descriptors import raise_limit

T = TypeVar("T")

_COMMAND: Final = "quorumlog bench"
_ON_DISK: Final = Path("/var/tmp")  # noqa: S108 (only the parent of a private directory)
"""For temporary files that survive a reboot, so it is on a disk even where the default directory is not."""
_PROGRESS_DELAY_S: Final = 0.25
"""`Progress` shows nothing during its first 0.2 s."""


def run(settings: Settings, directory: Path | None, chart_file: Path | None, output: Output) -> Exit:
    """Run the benchmark with its data below `directory`, and return the exit status."""
    raise_limit()  # each saga in flight takes up to four file descriptors
    try:
        parent = directory or first_on_disk([Path(tempfile.gettempdir()), _ON_DISK])
        return uvloop.run(_run(settings, parent, chart_file, output))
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
        if os.access(directory, os.W_OK | os.X_OK) and mount_of(directory)[0] not in MEMORY_FILE_SYSTEMS:
            return directory
    return directories[0]


async def _run(settings: Settings, parent: Path, chart_file: Path | None, output: Output) -> Exit:
    def show(*lines: str) -> None:
        if not output.is_json:
            output.text_lines(lines)
            output.flush()

    _cancel_on_signals()
    with scratch_directory(parent) as directory:
        conditions = Conditions(directory)
    introduction = report.introduction(settings, conditions.report())
    setup_warnings = list(report.setup_warnings(conditions.report(), ngrpc.WHY_GRPCIO))
    show(*introduction, *report.warning_lines(setup_warnings), "")
    rows = await _measure(settings, parent, show)
    final = conditions.report()
    run_warnings = list(report.run_warnings(settings, rows))
    warnings = setup_warnings + run_warnings
    caveats = report.caveats(rows, run_warnings)
    show("", report.HEADER, *report.table(settings, rows), *report.differences(rows))
    show("", *report.notes(settings), *caveats)
    if output.is_json:
        output.json(report.as_json(settings, final, rows, warnings))
        output.flush()
    if chart_file:  # last, so that a full disk does not cost the figures
        svg = chart.as_svg(settings, rows, [*introduction, *report.caveats(rows, warnings)])
        try:
            await asyncio.to_thread(chart_file.write_text, svg, encoding="utf-8")
        except OSError as error:
            reason = error.strerror or error
            complain(_COMMAND, f"the report is complete, but {chart_file} cannot be written: {reason}")
            return Exit.REFUSED
    return Exit.OK if all(row.total.ok and not row.total.errors for row in rows) else Exit.REFUSED


async def _measure(settings: Settings, parent: Path, show: Callable[[str], None]) -> list[Row]:
    """Run all rounds, with one cluster at a time. Show each result of the first round at once, since no row
    of the table is complete before the last round."""
    steps = settings.steps
    results: list[list[Result]] = [[] for _ in steps]
    for round_index in range(settings.rounds):
        at = f"round {round_index + 1} of {settings.rounds}"
        for topology, indices in settings.schedule(round_index).items():
            with scratch_directory(parent) as directory, Nodes(directory, topology.nodes) as nodes:
                suite = Suite(settings, nodes)
                await _with_progress(f"{at}: starting {topology}", suite.start(topology))
                if not any(results):
                    show(report.first_round_heading(settings))
                for index in indices:
                    step = steps[index]
                    results[index].append(await _with_progress(f"{at}: {step}", suite.measure(step)))
                    if round_index == 0:
                        show(report.first_result(settings, step, results[index][0]))
    return [Row(step, rounds) for step, rounds in zip(steps, results, strict=True)]


def _cancel_on_signals() -> None:
    """Turn Ctrl-C, SIGTERM and a closed terminal into a cancellation of the current task, so that it cleans
    up."""
    task = asyncio.current_task()
    assert task is not None
    on_interrupt(task.cancel)


async def _with_progress(text: str, work: Awaitable[T]) -> T:
    """Await `work`, and show `text` meanwhile if standard error is a terminal."""
    with Progress() as progress:
        timer = asyncio.get_running_loop().call_later(_PROGRESS_DELAY_S, progress.tell, f"{text} ...")
        try:
            return await work
        finally:
            timer.cancel()
