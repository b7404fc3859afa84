"""Runs replayers until every open workflow has a verdict. This process imports no code of the service.

Many workflows are divided into two shares by a hash of their ids. Each share has one replayer at a time.
"""

from __future__ import annotations

import asyncio
import json
import os
import subprocess
import sys
from collections import Counter
from collections.abc import AsyncGenerator, Mapping
from contextlib import aclosing, suppress
from typing import Any, Final

from .report import Report
from .verdicts import CheckFailed, Job, Verdict

FAILURES_MAX: Final = 3
"""Once so many workflows of a function have hung or crashed, its others are not tried. Each takes seconds."""
EVENT_BYTES_MAX: Final = 16 << 20

_CRASHED: Final = "its code outside steps has ended or blocked the process. Use --verbose to see why"


async def check(job: Job, report: Report, *, is_verbose: bool) -> None:
    """Add all verdicts to `report`. Raises CheckFailed."""
    try:
        async with asyncio.TaskGroup() as tasks:
            await _Share(job, report, tasks, is_verbose=is_verbose).run()
    except ExceptionGroup as failures:
        raise failures.exceptions[0] from None


class _Share:
    """The workflows of one job."""

    def __init__(self, job: Job, report: Report, tasks: asyncio.TaskGroup, *, is_verbose: bool) -> None:
        self._job = job
        """What is left to do."""
        self._report = report
        self._tasks = tasks
        self._is_verbose = is_verbose
        self._is_finished = False
        self._failures: Counter[str] = Counter()

    async def run(self) -> None:
        while not self._is_finished:
            async with aclosing(_events_of_replayer(self._job, is_verbose=self._is_verbose)) as events:
                await self._follow(events)

    async def _follow(self, events: AsyncGenerator[Mapping[str, Any]]) -> None:
        """Take the events of one replayer.

        A hang or a crash counts only for its first replay. A later one may wait for a lock that a frozen
        workflow holds, so it is repeated as the first of the next replayer.
        """
        replays, is_loaded = 0, False
        unfinished: Mapping[str, Any] | None = None
        async for event in events:
            match event["event"]:
                case "loaded":
                    self._report.service, is_loaded = event["service"], True
                case "listed" if not self._job.shares:
                    self._report.begin(event["count"], is_in_use=event["in_use"])
                    self._divide(event["shares"])
                case "begun":
                    replays += 1
                    unfinished = {**event, "verdict": Verdict("unchecked", _CRASHED)}
                case "stuck":
                    unfinished = event
                case "judged":
                    self._add(event)
                    unfinished = None
                case "finished":
                    self._is_finished = True
                case "failed":
                    raise CheckFailed(event["text"], is_usage=event["is_usage"])
        if unfinished and replays == 1:
            self._add(unfinished)
            self._failures[unfinished["function"]] += 1
            abandoned = [name for name, count in self._failures.items() if count >= FAILURES_MAX]
            self._job = self._job._replace(abandoned=abandoned)
        elif not (replays or self._is_finished):
            what = "reading the workflows" if is_loaded else f"importing {self._job.target}"
            raise CheckFailed(f"{what} has hung or crashed. Use --verbose to see why", is_usage=not is_loaded)

    def _divide(self, shares: int) -> None:
        """Keep the first share, and start the others."""
        self._job = self._job._replace(shares=shares)
        for share in range(1, shares):
            other = _Share(
                self._job._replace(share=share), self._report, self._tasks, is_verbose=self._is_verbose
            )
            self._tasks.create_task(other.run())

    def _add(self, event: Mapping[str, Any]) -> None:
        self._report.add(event["gid"], event["function"], Verdict(*event["verdict"]))
        self._job = self._job._replace(after=event["gid"])


async def _events_of_replayer(job: Job, *, is_verbose: bool) -> AsyncGenerator[Mapping[str, Any]]:
    """Start a replayer, and yield its events. It has its own session, so Ctrl-C does not reach it."""
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-P", "-c", f"from {__package__}.replayer import main; main()", json.dumps(job)),
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=None if is_verbose else subprocess.DEVNULL,
        env=os.environ | {"PYTHONPATH": os.pathsep.join(sys.path)},
        start_new_session=True,
        limit=EVENT_BYTES_MAX,
    )
    assert process.stdout is not None
    try:
        async for line in process.stdout:
            if line.endswith(b"}\n"):  # otherwise it has died while it wrote
                yield json.loads(line)
    finally:
        if not process.stdout.at_eof():
            with suppress(ProcessLookupError):
                process.kill()
        await process.wait()
