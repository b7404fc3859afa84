"""Arguments and exit status of the `quorumlog check-deploy` command.

The command also works without the server, as `python -m quorumlog check-deploy`, so it imports nothing from
the server's CLI.

This process imports none of the service's code. It runs replayers until every open workflow has a verdict.
Large workloads are split into two shards by a hash of the workflow id, each with one replayer at a time.
"""

import argparse
import asyncio
import json
import os
import subprocess
import sys
from collections import Counter
from collections.abc import AsyncGenerator, Mapping, Sequence
from contextlib import aclosing, suppress
from typing import Any, Final

from .._text.printable import one_line
from .report import Report
from .verdicts import CheckFailed, Job, Verdict

TIMEOUT_S: Final = 10.0
TIMEOUT_S_MAX: Final = 86_400

_DESCRIPTION = """\
Replay the journals of a service's open workflows with the current code, and list those that would halt.
Run it in the service's environment, before you deploy. It reads with the worker's own addresses and token.

It claims and writes nothing, runs no step or undo, and calls no other workflow. It never unwinds a waiting
workflow, so no `finally` or `__exit__` runs early. But code outside steps does run: the module is imported,
and each function runs to the end of its journal. Start-up hooks, such as a lifespan, do not run.
"""

_EPILOG = """\
verdicts:
  would halt      a worker with this code cannot resume it, or cannot roll it back
  not checked     the check cannot tell, for example because code outside steps hangs
  at risk         this code would roll it back; or a finished step now gets other data, and it halts
                  if that reaches a later step
  already halted  it had halted before this deploy
  passed          it replays up to its next step or wait

exit status:
  0  every workflow was checked, and this deploy would halt none
  1  a workflow would halt
  2  bad argument, the service cannot be imported, or its token is refused
  3  none was found to halt, but not all could be checked, or the cluster does not know the service

examples:
  PROGRAM shop.workflows:flows
  PROGRAM shop.workflows:flows --function order --json
"""

_UNKNOWN_SERVICE: Final = (
    "the cluster has no workers, schedules or open workflows for service {service}, so nothing was"
    " checked. Check that name and the coordinator's address. For a first deploy, add --allow-unknown"
)

FAILURES_MAX: Final = 3
"""Skip a function's remaining workflows after this many hangs or crashes, each of which takes seconds."""
EVENT_BYTES_MAX: Final = 16 << 20

_CRASHED: Final = "its code outside steps terminated or blocked the process. Use --verbose to see why"


def main(arguments: Sequence[str], program: str) -> int:
    """Run the command and return its exit status. `program` is the name under which it was invoked."""
    args, report, is_usage_error = build_parser(program).parse_args(arguments), Report(), False
    try:
        asyncio.run(check(Job(args.workflows, args.timeout, args.function), report, is_verbose=args.verbose))
        if not (report.is_in_use or args.allow_unknown):
            raise CheckFailed(_UNKNOWN_SERVICE.format(service=report.service))
    except CheckFailed as error:
        report.error, is_usage_error = str(error), error.is_usage_error
    except KeyboardInterrupt:
        return 130
    finally:
        report.end_progress()
    if args.json:
        sys.stdout.write(json.dumps(report.as_json()) + "\n")
    elif report.checked or not report.error:
        sys.stdout.write(report.as_text())
    if report.error:
        sys.stderr.write(f"{program}: {one_line(report.error)}\n")
    if report.counts["would_halt"] or (args.strict and report.counts["at_risk"]):
        return 1
    return 2 if is_usage_error else 3 if report.error or report.counts["unchecked"] else 0


def build_parser(program: str) -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog=program,
        description=_DESCRIPTION,
        epilog=_EPILOG.replace("PROGRAM", program),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add("workflows", metavar="WORKFLOWS", help="the service's Workflows or SyncWorkflows, as MODULE:NAME")
    text = "check only this function, e.g. if other programs run the rest; may be repeated (default: all)"
    add("--function", action="append", default=[], metavar="NAME", help=text)
    add("--strict", action="store_true", help="also exit with 1 if a workflow is at risk")
    add("--allow-unknown", action="store_true", help="pass if the cluster does not know the service")
    text = f"abandon a replay after this long without progress (default: {TIMEOUT_S:g})"
    add("--timeout", type=_seconds, default=TIMEOUT_S, metavar="SECONDS", help=text)
    add("--json", action="store_true", help="print JSON, with the ids of all workflows that have not passed")
    add("--verbose", action="store_true", help="show what the service's code prints and logs")
    return parser


def _seconds(text: str) -> float:
    try:
        if 0 < (seconds := float(text)) <= TIMEOUT_S_MAX:
            return seconds
    except ValueError:
        pass
    raise argparse.ArgumentTypeError(f"must be a number above 0 and up to {TIMEOUT_S_MAX}")


async def check(job: Job, report: Report, *, is_verbose: bool) -> None:
    """Add all verdicts to `report`. Raises CheckFailed."""
    try:
        async with asyncio.TaskGroup() as tasks:
            await _Shard(job, report, tasks, is_verbose=is_verbose).run()
    except ExceptionGroup as failures:
        raise failures.exceptions[0] from None


class _Shard:
    """Runs replayers until all workflows of one job are checked."""

    def __init__(self, job: Job, report: Report, tasks: asyncio.TaskGroup, *, is_verbose: bool) -> None:
        self._job = job
        """The remaining work."""
        self._report = report
        self._tasks = tasks
        self._is_verbose = is_verbose
        self._is_finished = False
        self._failures: Counter[str] = Counter()

    async def run(self) -> None:
        while not self._is_finished:
            async with aclosing(_run_replayer(self._job, is_verbose=self._is_verbose)) as events:
                await self._process_events(events)

    async def _process_events(self, events: AsyncGenerator[Mapping[str, Any]]) -> None:
        """Process the events of one replayer.

        A hang or crash counts only in the replayer's first replay. A later replay may be blocked on a lock
        held by a frozen workflow, so the next replayer retries it first.
        """
        replays, is_loaded = 0, False
        unfinished: Mapping[str, Any] | None = None
        async for event in events:
            match event["event"]:
                case "loaded":
                    self._report.service, is_loaded = event["service"], True
                case "listed" if not self._job.shards:
                    self._report.begin(event["count"], is_in_use=event["in_use"])
                    self._split(event["shards"])
                case "begun":
                    replays += 1
                    unfinished = {**event, "verdict": Verdict("unchecked", _CRASHED)}
                case "stuck":
                    unfinished = event
                case "checked":
                    self._add(event)
                    unfinished = None
                case "finished":
                    self._is_finished = True
                case "failed":
                    raise CheckFailed(event["text"], is_usage_error=event["is_usage_error"])
        if unfinished and replays == 1:
            self._add(unfinished)
            self._failures[unfinished["function"]] += 1
            abandoned = [name for name, count in self._failures.items() if count >= FAILURES_MAX]
            self._job = self._job._replace(abandoned=abandoned)
        elif not (replays or self._is_finished):
            task = "reading the workflows" if is_loaded else f"importing {self._job.target}"
            raise CheckFailed(
                f"{task} hung or crashed. Use --verbose to see why", is_usage_error=not is_loaded
            )

    def _split(self, shards: int) -> None:
        self._job = self._job._replace(shards=shards)
        for shard in range(1, shards):
            other = _Shard(
                self._job._replace(shard=shard), self._report, self._tasks, is_verbose=self._is_verbose
            )
            self._tasks.create_task(other.run())

    def _add(self, event: Mapping[str, Any]) -> None:
        self._report.add(event["gid"], event["function"], Verdict(*event["verdict"]))
        self._job = self._job._replace(after=event["gid"])


async def _run_replayer(job: Job, *, is_verbose: bool) -> AsyncGenerator[Mapping[str, Any]]:
    """Start a replayer and yield its events. It runs in its own session, so Ctrl-C does not reach it."""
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
            if line.endswith(b"}\n"):  # skip a line that a crash cut short
                yield json.loads(line)
    finally:
        if not process.stdout.at_eof():
            with suppress(ProcessLookupError):
                process.kill()
        await process.wait()
