"""Runs other programs, and reports their failure."""

import os
import shlex
import subprocess
from collections.abc import Mapping
from pathlib import Path

from tools.release import ReleaseError

SHOWN_LINES_MAX = 40
"""Of the output of a failed command. The reason is usually at its end."""


def run(
    *command: str | Path,
    variables: Mapping[str, str] | None = None,
    cwd: Path | None = None,
    is_shown: bool = False,
) -> str:
    """Run a command with additional environment variables. Return its output, unless that is shown."""
    # With PYTHONPATH, the checkout could hide a module that is missing from a wheel.
    inherited = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}
    line = shlex.join(map(str, command))
    try:
        finished = subprocess.run(
            command,
            cwd=cwd,
            env=inherited | dict(variables or {}),
            stdin=subprocess.DEVNULL,
            stdout=None if is_shown else subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            errors="replace",
        )
    except OSError as error:
        raise ReleaseError(f"cannot run {command[0]}: {error.strerror}") from None
    output = finished.stdout or ""
    if finished.returncode:
        tail = output.splitlines()[-SHOWN_LINES_MAX:]
        raise ReleaseError("\n".join([f"exit status {finished.returncode} from {line}", *tail]))
    return output
