"""Runs `quorumlog` as a user does.

Imports take most of the time of a command, and the tests run hundreds of commands. So each command starts
in a process that has already imported everything (the forkserver of multiprocessing), with its own
streams, directory and environment. If a test gives options for `subprocess.run` or a file as input,
`quorumlog` starts a new interpreter instead.
"""

import multiprocessing
import os
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Any

from quorumlog_cli.main import main

FORKS = multiprocessing.get_context("forkserver")
FORKS.set_forkserver_preload(["tests.cli.helpers", "kvstore.client.sync", "quorumlog_cli.tx.client", "raft"])

COMMAND_TIMEOUT_S = 60
"""This limit only ends commands that hang. All commands have shorter time limits of their own."""


@dataclass(frozen=True)
class Outcome:
    """The result of a command."""

    status: int
    stdout: bytes
    stderr: str

    @property
    def text(self) -> str:
        return self.stdout.decode()


def quorumlog(
    *arguments: str | bytes, stdin: bytes | IO[bytes] = b"", endpoints: str | None = None, **options: Any
) -> Outcome:
    """Run `quorumlog` to its end. `stdin` is its input, or a file with it."""
    environment = {k: v for k, v in os.environ.items() if not k.startswith("QUORUMLOG_")}
    if endpoints is not None:
        environment["QUORUMLOG_ENDPOINTS"] = endpoints
    environment |= options.pop("env", {})
    if isinstance(stdin, bytes) and not options:
        return _forked([os.fsdecode(argument) for argument in arguments], environment, stdin)
    finished = subprocess.run(
        [sys.executable, "-m", "quorumlog", *arguments],
        **({"input": stdin} if isinstance(stdin, bytes) else {"stdin": stdin}),
        stdout=options.pop("stdout", subprocess.PIPE),
        stderr=subprocess.PIPE,
        env=environment,
        timeout=COMMAND_TIMEOUT_S,
        check=False,
        **options,
    )
    return Outcome(finished.returncode, finished.stdout or b"", finished.stderr.decode())


def _forked(arguments: list[str], environment: dict[str, str], stdin: bytes) -> Outcome:
    with tempfile.TemporaryDirectory() as name:
        streams = [Path(name, stream) for stream in ("stdin", "stdout", "stderr")]
        streams[0].write_bytes(stdin)
        process = FORKS.Process(target=_command, args=(arguments, environment, os.getcwd(), streams))
        process.start()
        process.join(COMMAND_TIMEOUT_S)
        if process.exitcode is None:
            process.kill()
            raise TimeoutError(f"quorumlog {arguments} has not ended after {COMMAND_TIMEOUT_S} s")
        return Outcome(process.exitcode, streams[1].read_bytes(), streams[2].read_text())


def _command(
    arguments: list[str], environment: dict[str, str], directory: str, streams: Sequence[Path]
) -> None:
    os.environ.clear()
    os.environ.update(environment)
    os.chdir(directory)
    for number, (path, mode) in enumerate(zip(streams, ("r", "w", "w"), strict=True)):
        with path.open(mode) as file:
            os.dup2(file.fileno(), number)
    sys.stdin, sys.stdout, sys.stderr = os.fdopen(0), os.fdopen(1, "w"), os.fdopen(2, "w")
    sys.exit(main(arguments))


def ok(outcome: Outcome) -> str:
    """Check that a command succeeded without any error output, and return its output."""
    assert (outcome.status, outcome.stderr) == (0, ""), outcome
    return outcome.text


def assert_one_line(outcome: Outcome, status: int, *parts: str) -> None:
    """Check that a command failed with this status and one line of error output that contains these
    parts."""
    assert outcome.status == status, outcome
    assert outcome.stderr.count("\n") == 1 and outcome.stderr.endswith("\n"), outcome.stderr
    assert outcome.stderr.startswith("quorumlog"), outcome.stderr
    for part in parts:
        assert part in outcome.stderr, outcome.stderr
