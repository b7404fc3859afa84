"""One bash process for all commands of a page, so that `export`, `source` and `kill %1` work as shown."""

import os
import select
import shlex
import signal
import subprocess
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

COMMAND_TIMEOUT_S = 300.0
"""Demos and the benchmark take up to a minute on an idle machine."""


class Result(NamedTuple):
    status: int
    output: str
    """Standard output and standard error together."""


class Job(NamedTuple):
    """A command that runs in the background."""

    line: str
    pid: int
    log: Path


class Shell:
    def __init__(self, directory: Path, variables: Mapping[str, str], logs: Path) -> None:
        self._logs = logs
        self._count = 0
        self.jobs: list[Job] = []
        self._bash = subprocess.Popen(
            ["bash", "--norc", "-o", "pipefail"],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            cwd=directory,
            env=variables,
            text=True,
            start_new_session=True,
        )

    def run(self, line: str) -> Result:
        status, log = self._execute(line, "$?")
        return Result(status, log.read_text("utf-8", "replace"))

    def start(self, line: str) -> Job:
        """Run a command that ends with `&`."""
        self.jobs.append(Job(line, *self._execute(line, "$!")))
        return self.jobs[-1]

    def status(self, job: Job) -> int | None:
        """Return the exit status of a job, or None while it runs."""
        if self.run(f"kill -0 {job.pid}").status == 0:
            return None
        status, complaint = self.run(f"wait {job.pid}")
        return 0 if "not a child" in complaint else status  # a plain `wait` on the page has discarded it

    def close(self) -> None:
        """Kill the shell and its jobs, which are all in its process group."""
        with self._bash, suppress(ProcessLookupError):
            os.killpg(self._bash.pid, signal.SIGKILL)

    def _execute(self, line: str, report: str) -> tuple[int, Path]:
        """Return the value of the shell variable `report` after the command, and the file with its output."""
        assert self._bash.stdin is not None and self._bash.stdout is not None
        self._count += 1
        log = self._logs / f"{self._count}.log"
        self._bash.stdin.write(f"{{ {line}\n}} </dev/null >{shlex.quote(str(log))} 2>&1; echo {report}\n")
        self._bash.stdin.flush()
        is_done, _, _ = select.select([self._bash.stdout], [], [], COMMAND_TIMEOUT_S)
        assert is_done, f"$ {line}\ndoes not end. So far it has printed:\n{log.read_text()}"
        answer = self._bash.stdout.readline()
        assert answer, f"$ {line}\nhas ended the shell"
        return int(answer), log
