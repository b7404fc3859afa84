"""The sources of earlier releases, from the history of the project."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
FIRST = "c576c7b"
BEFORE_JOURNALS = "7a785aa"
"""The last release whose workflows have no journal."""
BEFORE_CALLS = "9eb008a"
"""Release 0.4.0, whose journals have no calls between workflows."""


def unpack(commit: str, directory: Path, *paths: str) -> None:
    """Write these paths of a commit into a directory. Skips the test if the history is missing."""
    archive = subprocess.run(["git", "-C", ROOT, "archive", commit, *paths], capture_output=True, check=False)
    if archive.returncode:
        pytest.skip("the history of the project is not here")
    subprocess.run(["tar", "-x", "-C", directory], input=archive.stdout, check=True)


def python_arguments(source: Path, module: str) -> list[str]:
    """Return the arguments with which Python runs a module with the packages in `source`."""
    run = f"runpy.run_module({module!r}, run_name='__main__')"
    return ["-c", f"import runpy, sys; sys.path[0] = {str(source)!r}; {run}"]
