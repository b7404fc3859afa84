"""Runs one replayer after the other, until every open workflow has a verdict. It imports no user code."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections import Counter
from collections.abc import Generator, Mapping
from contextlib import closing
from typing import Any, Final

from .report import Report
from .verdicts import CheckFailed, Job, Verdict

FAILURES_MAX: Final = 3
"""Once so many workflows of a function have hung or crashed, its others are not tried. Each takes seconds."""

_CRASHED: Final = "its code outside steps has ended or blocked the process. Use --verbose to see why"


def check(job: Job, report: Report, *, is_verbose: bool) -> None:
    """Add all verdicts to `report`. Raises CheckFailed."""
    supervisor = _Supervisor(job, report)
    while not supervisor.is_finished:
        with closing(_events_of_replayer(supervisor.job, is_verbose=is_verbose)) as events:
            supervisor.follow(events)


class _Supervisor:
    def __init__(self, job: Job, report: Report) -> None:
        self.job = job
        """What is left to do."""
        self.is_finished = False
        self._report = report
        self._failures: Counter[str] = Counter()

    def follow(self, events: Generator[Mapping[str, Any]]) -> None:
        """Take the events of one replayer.

        A hang or a crash counts only for its first replay. A later one may wait for a lock that a frozen
        workflow holds, so it is repeated as the first of the next replayer.
        """
        replays, is_loaded = 0, False
        unfinished: Mapping[str, Any] | None = None
        for event in events:
            match event["event"]:
                case "loaded":
                    self._report.service, is_loaded = event["service"], True
                case "listed":
                    self._report.begin(event["count"], is_in_use=event["in_use"])
                case "begun":
                    replays += 1
                    unfinished = {**event, "verdict": Verdict("unchecked", _CRASHED)}
                case "stuck":
                    unfinished = event
                case "judged":
                    self._add(event)
                    unfinished = None
                case "finished":
                    self.is_finished = True
                case "failed":
                    raise CheckFailed(event["text"], is_usage=event["is_usage"])
        if unfinished and replays == 1:
            self._add(unfinished)
            self._failures[unfinished["function"]] += 1
            abandoned = [name for name, count in self._failures.items() if count >= FAILURES_MAX]
            self.job = self.job._replace(abandoned=abandoned)
        elif not (replays or self.is_finished):
            what = "reading the workflows" if is_loaded else f"importing {self.job.target}"
            raise CheckFailed(f"{what} has hung or crashed. Use --verbose to see why", is_usage=not is_loaded)

    def _add(self, event: Mapping[str, Any]) -> None:
        self._report.add(event["gid"], event["function"], Verdict(*event["verdict"]))
        self.job = self.job._replace(after=event["gid"])


def _events_of_replayer(job: Job, *, is_verbose: bool) -> Generator[Mapping[str, Any]]:
    """Start a replayer, and yield its events. It has its own session, so Ctrl-C does not reach it."""
    with subprocess.Popen(
        [sys.executable, "-P", "-c", f"from {__package__}.replayer import main; main()", json.dumps(job)],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=None if is_verbose else subprocess.DEVNULL,
        env=os.environ | {"PYTHONPATH": os.pathsep.join(sys.path)},
        start_new_session=True,
    ) as process:
        assert process.stdout is not None
        try:
            yield from (json.loads(line) for line in process.stdout if line.endswith(b"}\n"))
        finally:
            process.kill()
