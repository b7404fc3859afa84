"""A child process that imports the service and replays its workflows sequentially.

It sends the command one JSON object per line, with the type in the `event` field:

    loaded     the service is imported
    listed     the number of open workflows and of shards
    begun      a replay started
    checked    the verdict for a workflow
    stuck      the verdict for a stalled replay, after which the process exits
    finished   no workflow is left
    failed     the check cannot continue

When the process reaches its resource limits, it exits without sending any of the last three events.
"""

import asyncio
import faulthandler
import json
import logging
import os
import sys
import threading
import traceback
from collections.abc import Coroutine
from contextlib import suppress
from contextvars import copy_context
from typing import Any, Final, NoReturn, TextIO
from zlib import crc32

from .._protocol.entries import FORMAT
from ..projects import import_object
from ..workflows import SyncWorkflows, Workflows
from ..workflows.introspection.lines import error_stack, find_user_line
from ..workflows.journal.connection import Answer
from ..workflows.serialization.refusals import describe_bug
from .dry_run import DryConnection, DryRun, FreezingLoop
from .isolation import WORKER_CONTEXTS, fetch_full_journal, isolate, make_transport, read_page
from .verdicts import CheckFailed, Job, Verdict

SPLIT_THRESHOLD: Final = 500
"""The number of workflows that justifies a second replayer, which has to import the service again."""
WORKFLOWS_MAX: Final = 1_000
ENTRIES_MAX: Final = 50_000
DATA_BYTES_MAX: Final = 32 << 20
THREADS_MAX: Final = 500
"""Limits at which a replayer stops taking workflows. Each blocking function keeps its thread."""
WATCHDOG_S: Final = 120.0
"""The timeout for the import and for coordinator requests. It also stops code that never releases the GIL."""


def main() -> NoReturn:
    """Run the `Job` given as the first argument. The process always exits without cleanup."""
    try:
        events = os.fdopen(os.dup(1), "w")
        os.dup2(2, 1)  # the service may print
        if hasattr(os, "register_at_fork"):  # the command would wait for a child that holds the pipe
            os.register_at_fork(after_in_child=events.close)
        job, sys.argv[1:] = Job(*json.loads(sys.argv[1])), []
        try:
            _Replayer(job, events).run()
        except CheckFailed as error:
            _emit(events, "failed", text=str(error), is_usage_error=error.is_usage_error)
        sys.stdout.flush()
    except BaseException:
        traceback.print_exc()
    finally:
        os._exit(0)


def _emit(events: TextIO, event: str, **fields: object) -> None:
    events.write(json.dumps({"event": event, **fields}) + "\n")
    events.flush()


def _load(job: Job) -> Workflows:
    """Import the service. Raises CheckFailed."""
    isolate()
    try:
        target = import_object(job.target)
    except (Exception, SystemExit) as error:
        traceback.print_exc()
        file, line = find_user_line(None, [error_stack(error)])
        where = f" ({file}:{line})" if file else ""
        raise CheckFailed(f"{job.target}: {describe_bug(error)}{where}", is_usage_error=True) from None
    flows = target._flows if isinstance(target, SyncWorkflows) else target
    if not isinstance(flows, Workflows):
        expected = "the service's Workflows or SyncWorkflows"
        raise CheckFailed(f"{job.target} is a {type(target).__name__}, not {expected}", is_usage_error=True)
    if unknown := [name for name in job.functions if name not in flows._functions]:
        raise CheckFailed(f"{job.target} has no workflow called {unknown[0]}", is_usage_error=True)
    # In journals, the module of a worker run as a script is named `__main__`.
    sys.modules["__main__"] = sys.modules[job.target.partition(":")[0]]
    for variable, value in WORKER_CONTEXTS.get(flows._settings.service, {}).items():
        variable.set(value)
    # `run.logger` would log events that never happened.
    logging.getLogger("quorumlog.workflows").disabled = True
    return flows


class _Replayer:
    """Replays workflows from the main thread, which stays free to detect a hung replay."""

    def __init__(self, job: Job, events: TextIO) -> None:
        self._job, self._events = job, events
        _reset_watchdog(WATCHDOG_S)
        flows = _load(job)
        self._settings = flows._settings
        try:
            self._connection = DryConnection(make_transport(flows), self._settings.service)
        except (OSError, ValueError) as error:
            raise CheckFailed(f"invalid coordinator settings: {error}", is_usage_error=True) from None
        self._loop = FreezingLoop()
        self._frozen: list[tuple[DryRun, asyncio.Task[None]]] = []
        self._entries = self._bytes = 0
        _emit(events, "loaded", service=self._settings.service)

    @property
    def _is_full(self) -> bool:
        has_large_journals = self._entries >= ENTRIES_MAX or self._bytes >= DATA_BYTES_MAX
        return (
            has_large_journals or len(self._frozen) >= WORKFLOWS_MAX or threading.active_count() > THREADS_MAX
        )

    def run(self) -> None:
        """Replay workflows until none is left or the process is full. Raises CheckFailed."""
        page = self._wait(read_page(self._connection, after=self._job.after))
        shards = self._job.shards or (2 if page["count"] >= SPLIT_THRESHOLD else 1)
        _emit(self._events, "listed", count=page["count"], in_use=page["in_use"], shards=shards)
        while page["workflows"]:
            for workflow in page["workflows"]:
                if crc32(workflow["gid"].encode()) % shards != self._job.shard:
                    continue
                names = {"gid": workflow["gid"], "function": workflow.get("function", "")}
                try:
                    _emit(self._events, "checked", **names, verdict=self._check_workflow(workflow))
                except _Stuck as stuck:
                    _emit(self._events, "stuck", **names, verdict=stuck.args[0])
                    return
                if self._frozen and self._is_full:
                    return
            page = self._wait(read_page(self._connection, after=page["workflows"][-1]["gid"]))
        _emit(self._events, "finished")

    def _check_workflow(self, workflow: Answer) -> Verdict:
        job = self._job
        if workflow["is"] == "claimed":
            if job.functions and workflow["function"] not in job.functions:
                return Verdict("left_out")
            if workflow["function"] in job.abandoned:
                return Verdict("unchecked", "it was skipped because its function keeps hanging or crashing")
            if len(workflow["entries"]) < workflow["length"]:
                workflow = self._wait(fetch_full_journal(self._connection, workflow))
        if workflow["is"] == "over":
            return Verdict("left_out")
        if workflow["is"] != "claimed":
            return Verdict("unchecked", workflow["error"])
        if workflow["format"] > FORMAT:
            return Verdict("would_halt", "its journal was written by a newer release of the library")
        verdict = self._replay(workflow)
        if workflow["halted"] and verdict.kind == "would_halt":
            return verdict._replace(kind="halted")
        if workflow["halted"] and verdict.kind == "passed":
            return Verdict("halted", "its journal replays with this code")
        return verdict

    def _replay(self, workflow: Answer) -> Verdict:
        async def begin() -> DryRun:
            run = DryRun(workflow, self._connection, self._settings)
            self._frozen.append((run, asyncio.create_task(run.evaluate(), context=copy_context())))
            return run

        _emit(self._events, "begun", gid=workflow["gid"], function=workflow["function"])
        self._entries += workflow["length"]
        self._bytes += len(workflow["arguments"]) + sum(
            len(entry.get("data", "")) for entry in workflow["entries"]
        )
        timeout_s, position = self._job.timeout_s, 0
        started = asyncio.run_coroutine_threadsafe(begin(), self._loop)
        while True:
            _reset_watchdog(timeout_s + WATCHDOG_S)
            run = started.result()
            with suppress(TimeoutError):
                return run.verdict.result(timeout_s)
            if position == (position := run.position):
                raise _Stuck(run.timed_out(timeout_s))

    def _wait[Result](self, request: Coroutine[Any, Any, Result]) -> Result:
        _reset_watchdog(WATCHDOG_S)
        return asyncio.run_coroutine_threadsafe(request, self._loop).result()


class _Stuck(Exception):
    """A replay has stalled. The argument is the `Verdict`."""


def _reset_watchdog(seconds: float) -> None:
    """Arm a watchdog that exits the process unless this is called again within `seconds`."""
    faulthandler.dump_traceback_later(seconds, exit=True, file=2)
