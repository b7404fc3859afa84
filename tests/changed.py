"""Prints the folders of tests that uncommitted and unpushed changes can affect, for `./tests/run --changed`.

Tests do not keep to the layers of the source: even those of Raft read the manual, and use helpers from the
command line and the store. So a change selects every folder, unless it is to a test module, which no other
module imports.
"""

from __future__ import annotations

import subprocess
from collections.abc import Iterable
from pathlib import Path

TESTS = Path(__file__).parent


def folders_with_tests() -> set[str]:
    return {path.relative_to(TESTS).parts[0] for path in TESTS.glob("*/**/test_*.py")}


def mentions(folder: str, name: str) -> bool:
    return any(name in path.read_text("utf-8") for path in (TESTS / folder).rglob("*.py"))


def affected_by(path: str, folders: set[str]) -> set[str]:
    """Return those of `folders` that a change of the file at `path` can affect."""
    file = Path(path)
    if file.parts[0] == "tests" and file.match("test_*.py"):
        return {folder for folder in folders if folder == file.parts[1] or mentions(folder, file.stem)}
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
