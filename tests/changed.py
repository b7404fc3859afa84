"""Prints the folders of tests that uncommitted and unpushed changes can affect, for `./tests/run --changed`.

A layer imports only those below it (`lint-imports`), so a change skips the tests of the lower layers.
"""

from __future__ import annotations

import subprocess
from collections.abc import Iterable
from pathlib import Path

TESTS = Path(__file__).parent

LAYERS = (
    ({"ngrpc"}, {"ngrpc"}),
    ({"raft"}, {"raft", "explorer", "mixed_programs"}),
    ({"kvstore"}, {"kvstore", "powercut"}),
    ({"coordinator", "packages"}, {"coordinator", "library", "workflow_simulator"}),
    ({"quorumlog_server"}, {"server"}),
    ({"quorumlog_cli"}, set()),
)
"""From the lowest: the source folders of a layer, and its own tests. Other tests need the whole product."""


def folders_with_tests() -> set[str]:
    return {path.relative_to(TESTS).parts[0] for path in TESTS.glob("*/**/test_*.py")}


def imports_helpers(folder: str, other: str) -> bool:
    return any(f"from tests.{other}" in path.read_text("utf-8") for path in (TESTS / folder).rglob("*.py"))


def affected_by(path: str, folders: set[str]) -> set[str]:
    """Return those of `folders` that a change of the file at `path` can affect."""
    top, _, rest = path.partition("/")
    if path.endswith(".md") or top in ("docs", "design"):
        return {"docs"}
    if top == "tests" and "/" in rest and not rest.startswith("support/"):
        own = rest.partition("/")[0]
        return {folder for folder in folders if folder == own or imports_helpers(folder, own)}
    if top in ("bench", "deploy", "release"):
        return {top}
    below: set[str] = set()
    for sources, tests in LAYERS:
        if top in sources:
            return folders - below
        below |= tests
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
