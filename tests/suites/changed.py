"""Prints the suites that uncommitted and unpushed changes most likely affect, for `./tests/run --changed`."""

from __future__ import annotations

import subprocess
from collections.abc import Iterable
from pathlib import Path

from tests.suites.table import SUITES, suite_of


def affected_by(path: str) -> set[str]:
    """Return the suites for a changed file. One that the table does not know affects them all."""
    file = Path(path)
    if file.suffix == ".md":
        return {"docs"}
    if file.parts[0] == "tests" and file.parts[1] != "support":
        modules = [file] if file.match("test_*.py") else file.parent.rglob("test_*.py")
        return {suite for each in (file, *modules) if (suite := suite_of(each.as_posix()))}
    listed = {name for name, suite in SUITES.items() if path.startswith(tuple(suite.sources.split()))}
    return listed or set(SUITES)


def selected(paths: Iterable[str]) -> list[str]:
    affected = {name for path in paths for name in affected_by(path)}
    return [name for name in SUITES if name in affected]


def changed_paths() -> list[str]:
    """Return the files that differ from the upstream branch, or from HEAD if there is none."""

    def git(*arguments: str, check: bool = True) -> str:
        return subprocess.run(["git", *arguments], capture_output=True, text=True, check=check).stdout

    base = git("merge-base", "HEAD", "@{upstream}", check=False).strip() or "HEAD"
    listed = git("diff", "--name-only", "--no-renames", "-z", base)
    listed += git("ls-files", "--others", "--exclude-standard", "-z")
    return listed.split("\0")[:-1]


if __name__ == "__main__":
    print(*selected(changed_paths()))
