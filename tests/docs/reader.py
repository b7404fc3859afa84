"""Follows a page of the manual in a fresh copy of the source tree."""

import os
import re
import shlex
import shutil
import subprocess
import time
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

from quorumlog.initiator import DEFAULT_URLS
from quorumlog_cli.cluster.numbering import FIRST_COORDINATOR_PORT, FIRST_PORT
from tests.docs.environment import Environment
from tests.docs.output import is_as_shown
from tests.docs.pages import EXAMPLES, Command, File, Program, Step
from tests.docs.ports import Ports, is_listening, server_ports
from tests.docs.shell import Result, Shell
from tests.support import ROOT

DEADLINE_S = 60.0
"""For a server to listen, and for an asynchronous effect to become visible."""
POLL_S = 0.05

_NOT_COPIED = shutil.ignore_patterns(".*", "build", "dist", "tests", "*.egg-info", "*.db", "*.c")
_NOT_RUN = re.compile(r"\./tests/run\b")
"""It would run this test again."""
_READS = re.compile(r"(?s)^curl (?!.*(-d|-X|--data|--json) )|\b(get|list|show|status|schedules|doctor)\b")
_TRANSIENT = re.compile(r"unavailable|outcome unknown|being rolled back|not done yet")


class Reader:
    """A user with a fresh clone and one terminal."""

    def __init__(self, directory: Path, variables: Mapping[str, str]) -> None:
        self.clone = directory / "clone"
        self._ports = Ports()
        self._copy_sources()
        (directory / ".curlrc").write_text("no-progress-meter\n")  # as in a terminal
        self._environment = Environment(self.clone)
        self._shell = Shell(self.clone, self._variables() | dict(variables), logs=directory)

    def follow(self, steps: Iterable[Step]) -> None:
        """Carry out the steps. Raises AssertionError at the first one that does not work as shown."""
        for step in steps:
            match step:
                case File(name, text):
                    (self.clone / name).write_text(self._ports.replace(text))
                case Program(text):
                    self.follow(step.steps(is_server=bool(server_ports(text))))
                case Command(line, shown) if not _NOT_RUN.match(line):
                    self._type(Command(self._ports.replace(line), self._ports.replace(shown)))
        self._check_jobs()

    def close(self) -> None:
        self._shell.close()
        # Nodes outlive the shell that started them. A page may start several clusters, each with such a file.
        for record in [path for path in self.clone.parent.rglob("cluster") if path.is_file()]:
            variables = {"PATH": os.defpath, "QUORUMLOG_CLUSTER_DIR": str(record.parent)}
            subprocess.run([self.clone / "cluster.sh", "wipe"], env=variables, check=True)

    def _copy_sources(self) -> None:
        shutil.copytree(ROOT, self.clone, ignore=_NOT_COPIED)
        (self.clone / "setup.sh").write_text("#!/bin/sh\n")  # `Environment` does its work
        for path, text in EXAMPLES.items():
            (self.clone / path).write_text(self._ports.replace(text))

    def _variables(self) -> dict[str, str]:
        """Return an environment in which the default addresses lead to this page's own cluster."""
        addresses = {
            "QUORUMLOG_ENDPOINTS": f"127.0.0.1:{FIRST_PORT}",
            "QUORUMLOG_COORDINATOR": DEFAULT_URLS,
            # For `quorumlog serve` without flags.
            "QUORUMLOG_LISTEN_CLIENT_URLS": f"http://localhost:{FIRST_PORT}",
            "QUORUMLOG_LISTEN_PEER_URLS": f"http://localhost:{FIRST_PORT + 1}",
            "QUORUMLOG_LISTEN_COORDINATOR_URLS": f"http://localhost:{FIRST_COORDINATOR_PORT}",
        }
        variables = {name: self._ports.replace(value) for name, value in addresses.items()}
        return variables | {
            "QUORUMLOG_CLUSTER_PORT": variables["QUORUMLOG_ENDPOINTS"].partition(":")[2],
            "PATH": os.defpath,
            "HOME": str(self.clone.parent),
            "TMPDIR": str(self.clone.parent),
            "LANG": "C.UTF-8",
            "PIP_NO_INDEX": "1",
            "PYTHONUNBUFFERED": "1",  # keeps standard output and standard error in a terminal's order
        }

    def _type(self, command: Command) -> None:
        if command.installs:
            is_active = self._shell.run('test -n "$VIRTUAL_ENV"').status == 0
            assert is_active or command.line.startswith(".venv/"), f"$ {command.line}\nis outside .venv"
            self._environment.install(command.installs)
        elif command.is_background:
            self._start(command)
        else:
            self._run(command)

    def _start(self, command: Command) -> None:
        job = self._shell.start(command.line)
        files = [self.clone / word for word in command.words if word.endswith(".py")]
        ports = server_ports("\n".join([command.line, *(file.read_text() for file in files)]))
        deadline = time.monotonic() + DEADLINE_S
        while not all(map(is_listening, ports)):
            is_starting = self._shell.status(job) is None and time.monotonic() < deadline
            assert is_starting, f"$ {command.line}\ndoes not listen. It has printed:\n{job.log.read_text()}"
            time.sleep(POLL_S)

    def _run(self, command: Command) -> None:
        deadline = time.monotonic() + DEADLINE_S
        while not is_as_shown(command, result := self._shell.run(_with_terminal(command.line))):
            self._check_jobs()
            assert _may_retry(command, result) and time.monotonic() < deadline, (
                f"$ {command.line}\nThe page shows:\n{command.shown}\n"
                f"It exits with status {result.status}, and prints:\n{result.output}"
            )
            time.sleep(POLL_S)

    def _check_jobs(self) -> None:
        for job in self._shell.jobs:
            status = self._shell.status(job)
            has_failed = status is not None and 0 < status < 128  # above that, the page has killed it
            assert not has_failed, f"$ {job.line}\nhas exited with status {status}:\n{job.log.read_text()}"


def _with_terminal(line: str) -> str:
    """Give a pseudo-terminal to the commands that word their output differently for a pipe."""
    if line.startswith("quorumlog ack show"):
        return f"script --quiet --return --command {shlex.quote(line)} /dev/null </dev/null"
    return line


def _may_retry(command: Command, result: Result) -> bool:
    """Whether a person might not have seen this result, since people pause between two commands.

    Meanwhile a leader is elected, a message is delivered or a rollback finishes.
    """
    is_early = _READS.search(command.line) or _TRANSIENT.search(result.output)
    return bool(is_early) and "Traceback" not in result.output


@contextmanager
def reading(directory: Path, variables: Mapping[str, str] | None = None) -> Iterator[Reader]:
    """Yield a reader, and end all its processes afterwards. `variables` are added to its environment."""
    reader = Reader(directory, variables or {})
    try:
        yield reader
    finally:
        reader.close()
