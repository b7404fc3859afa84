"""Runs a demonstration, and writes its report.

The exit status is 0 if every guarantee held, 1 if not, 2 if the report cannot be written, 130 on Ctrl-C, and
141 on a broken pipe.
"""

import asyncio
import os
import sys
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Final

from kvstore.checking.history_file import save_history
from quorumlog_cli.cluster.node import ClusterError
from quorumlog_cli.console.exits import Exit, complain, drop_output
from quorumlog_cli.console.hints import program, shell_path
from quorumlog_cli.console.signals import interruptible
from quorumlog_cli.demo import patterns
from quorumlog_cli.demo.commit_protocols import Fault
from quorumlog_cli.demo.failover import run_failover
from quorumlog_cli.demo.harness import SHORT, Times
from quorumlog_cli.demo.partition import run_partition
from quorumlog_cli.demo.record import Recording
from quorumlog_cli.demo.report import as_html
from quorumlog_cli.demo.saga import run_saga
from quorumlog_cli.demo.screen import Screen
from quorumlog_cli.demo.semisync import run_semisync
from quorumlog_cli.demo.three_phase import run_three_phase
from quorumlog_server.source_tree import SOURCE_TREE

Scenario = Callable[[Screen, Times], Awaitable[Recording]]
SCENARIOS: Final[dict[str, Scenario]] = {
    "partition": run_partition,
    "failover": run_failover,
    "semisync": run_semisync,
}
DEFAULT_FAULT: Final = Fault("crash", "coordinator", 3)
"""The fault of `demo patterns -o json`, and the defaults for a fault that is given only in part."""


def run(name: str, report_path: str | None, *, is_short: bool) -> int:
    """Run the demo `name`, and return the exit status. `is_short` shortens the phases for tests."""
    screen = Screen(sys.stdout)
    if name in ("saga", "3pc"):
        if report_path is not None:
            complain("demo", f"{name} writes no report, so --report does not apply")
            return Exit.USAGE
        if name == "3pc":
            return _run_demo(lambda: run_three_phase(screen))
        return _run_demo(lambda: asyncio.run(interruptible(run_saga(screen))))
    try:
        report = _report_path(name, report_path)
        history = report.with_suffix(".history.jsonl")
        _check_writable(history)
    except ReportNotWritable as error:
        complain("demo", str(error))
        return Exit.USAGE

    times = SHORT if is_short else Times()
    return _run_demo(lambda: _run_and_report(name, screen, times, report, history).passed)


def run_patterns(fault: Fault | None, report_path: str | None, *, as_json: bool) -> int:
    """Compare the patterns under this fault, or else under a few typical ones. Return the exit status."""
    if as_json:
        print(patterns.as_json(fault or DEFAULT_FAULT))
        return Exit.OK
    try:
        page = _report_path("patterns", report_path)
    except ReportNotWritable as error:
        complain("demo", str(error))
        return Exit.USAGE

    def show() -> bool:
        patterns.show_patterns(Screen(sys.stdout), fault, page)
        return True

    return _run_demo(show)


def _run_demo(show: Callable[[], bool]) -> int:
    try:
        passed = show()
    except asyncio.CancelledError:
        print("\ninterrupted: all nodes are stopped, the temporary directory is removed", file=sys.stderr)
        return Exit.INTERRUPTED
    except BrokenPipeError:
        drop_output()
        return Exit.READER_GONE
    except (ClusterError, OSError) as error:
        drop_output()
        complain("demo", _error_text(error))
        return Exit.REFUSED
    return 0 if passed else 1


def _run_and_report(name: str, screen: Screen, times: Times, report: Path, history: Path) -> Recording:
    recording = asyncio.run(interruptible(SCENARIOS[name](screen, times)))
    report.write_text(as_html(recording), encoding="utf-8")
    save_history(recording.history, history)
    screen.title(f"{recording.headline}")
    screen.say(f"Open the report in a browser: {report}")
    screen.say(
        f"The history, with one request and its response per line: {history}. To check it yourself:",
        command=f"{program()} check-history {shell_path(history.absolute())}",
    )
    return recording


class ReportNotWritable(Exception):
    """A report file cannot be written. The message gives the reason."""


def _report_path(name: str, given: str | None) -> Path:
    """Return the path of a demo's report. Raises ReportNotWritable now, rather than after the run, if the
    file cannot be written. The check leaves no file behind."""
    if given is None:
        directory = SOURCE_TREE / "build" if SOURCE_TREE else Path.cwd()
        given = str(directory / f"demo-{name}.html")
    if not given:
        raise ReportNotWritable("--report needs a file name")
    report = Path(given)
    try:
        report.parent.mkdir(parents=True, exist_ok=True)
        is_directory = given.endswith("/") or report.is_dir()
    except FileExistsError:
        raise ReportNotWritable(f"--report {report}: {report.parent} is not a directory") from None
    except OSError as error:
        raise ReportNotWritable(f"--report {report} cannot be written: {error.strerror or error}") from None
    if is_directory:
        raise ReportNotWritable(f"--report {given} is a directory: name a file")
    _check_writable(report)
    return report


def _check_writable(path: Path) -> None:
    is_new = not os.path.lexists(path)
    try:
        # O_NONBLOCK: fail rather than wait if the path is a pipe without a reader.
        os.close(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_NONBLOCK | os.O_CLOEXEC, 0o666))
    except OSError as error:
        raise ReportNotWritable(f"{path} cannot be written: {error.strerror or error}") from None
    if is_new:
        path.unlink()


def _error_text(error: BaseException) -> str:
    """Return an error's message without the error number."""
    if not isinstance(error, OSError) or not error.strerror:
        return str(error)
    return f"{error.filename}: {error.strerror}" if error.filename else error.strerror
