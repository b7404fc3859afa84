"""Checks that a system written in Python runs on the same interpreter as quorumlog.

Builds of Python differ in speed even if they have the same version: distributions compile theirs with
profile-guided optimization, and pyenv by default does not. A comparison across builds would measure that.
"""

import filecmp
import os
import subprocess
from pathlib import Path

_PRINT_BINARY = "import os; print(os.readlink('/proc/self/exe'))"
"""Run by the interpreter itself, which sees through symbolic links and wrappers such as pyenv's shims."""
_TIMEOUT_S = 30.0


def mismatch(python: Path) -> str | None:
    """Return why `python` is not the interpreter binary that runs this program, or None if it is."""
    try:
        done = subprocess.run(
            [python.absolute(), "-c", _PRINT_BINARY], capture_output=True, text=True, timeout=_TIMEOUT_S
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        return f"cannot run {python}: {error}"
    theirs, ours = done.stdout.strip(), os.readlink("/proc/self/exe")
    if done.returncode or not os.path.isfile(theirs):
        return f"{python} is not a Python interpreter"
    if filecmp.cmp(theirs, ours, shallow=False):  # by content, since `venv --copies` copies the binary
        return None
    return f"{python} runs {theirs}, but quorumlog runs {ours}, and builds of Python differ in speed"
