"""Prints the folders of tests that uncommitted and unpushed changes can affect, for `./tests/run --changed`.

Tests start whole servers, and read the manual and deploy/, whichever layer they belong to. So a change
selects every folder, with two exceptions: a test module affects only the folders that name it, and the
layers above Raft do not affect Raft's tests.
"""

from __future__ import annotations

import subprocess
from collections.abc import Iterable
from pathlib import Path

TESTS = Path(__file__).parent

RAFT_TESTS = {"raft", "explorer", "mixed_programs"}
ABOVE_RAFT = {"kvstore", "coordinator", "quorumlog_server", "quorumlog_cli", "bench", "deploy"}
"""The folders that RAFT_TESTS do not use, as tests/style/test_changed.py checks."""
PYTEST_PLUGIN = {"quorumlog_cli/__init__.py", "quorumlog_cli/pytest_plugin.py"}
"""Every run of pytest loads these."""


def folders_with_tests() -> set[str]:
    return {path.relative_to(TESTS).parts[0] for path in TESTS.glob("*/**/test_*.py")}


def mentions(folder: str, name: str) -> bool:
    return any(name in path.read_text("utf-8") for path in (TESTS / folder).rglob("*.py"))


def affected_by(path: str, folders: set[str]) -> set[str]:
    """Return those of `folders` that a change of the file at `path` can affect."""
    file = Path(path)
    if file.parts[0] == "tests" and file.match("test_*.py"):
        return {folder for folder in folders if folder == file.parts[1] or mentions(folder, file.stem)}
    if file.parts[0] in ABOVE_RAFT and path not in PYTEST_PLUGIN:
        return folders - RAFT_TESTS
    return folders


def selected(paths: Iterable[str]) -> list[str]:
    """Return the folders to run. The house rules apply to every file."""
    folders = folders_with_tests()
    return sorted({"style"}.union(*(affected_by(path, folders) for path in paths)))


def changed_paths() -> list[str]:
    """Return the files that differ from the upstream branch, or from HEAD if there is none."""

    def git(*arguments: str, check: bool = True) -> str:
        return subprocess.run(["git", *arguments], capture_output=True, text=True, check=check).stdout

    base = git("merge-base", "HEAD", "@{upstream}", check=False).strip() or "HEAD"
    listed = git("diff", "--name-only", "--no-renames", "-z", base)
    listed += git("ls-files", "--others", "--exclude-standard", "-z")
    return listed.split("\0")[:-1]


if __name__ == "__main__":
    print(*(f"tests/{folder}" for folder in selected(changed_paths())))
