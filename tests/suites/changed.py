"""Which suites a change affects. As a program, it prints those of the uncommitted and unpushed changes."""

import hashlib
import subprocess
from collections.abc import Iterable
from pathlib import Path

from tests.suites.table import SUITES, owner_of, suite_of, suites_in


def is_test_module(path: str) -> bool:
    return path.startswith("tests/") and Path(path).match("test_*.py")


def affected_by(path: str) -> set[str]:
    """Return the suites for a changed file. One that the table does not know affects them all."""
    file = Path(path)
    if file.suffix == ".md":
        return {"docs"}
    if is_test_module(path):
        return {name for name in (owner_of(path), suite_of(path)) if name}
    if file.parts[0] == "tests" and file.parts[1] != "support":
        return {
            name for each in (file, *file.parent.rglob("test_*.py")) for name in suites_in(each.as_posix())
        }
    listed = {name for name, suite in SUITES.items() if path.startswith(tuple(suite.sources.split()))}
    return listed or set(SUITES)


def selected(paths: Iterable[str]) -> list[str]:
    affected = {name for path in paths for name in affected_by(path)}
    return [name for name in SUITES if name in affected]


def git(*arguments: str, check: bool = True) -> str:
    return subprocess.run(["git", *arguments], capture_output=True, text=True, check=check).stdout


def digest_of_inputs(name: str) -> str:
    """Return a hash of all files that may affect a suite, or "" outside a git repository.

    A suite runs far more code than its `sources`, so this omits only pages and other suites' tests.
    """
    paths = git("ls-files", "--cached", "--others", "--exclude-standard", "-z", check=False).split("\0")[:-1]
    digest = hashlib.sha256()
    for path in sorted(paths):
        if name in SUITES and path.endswith(".md") and name not in affected_by(path):
            continue
        if name in SUITES and is_test_module(path) and name not in suites_in(path):
            continue
        if Path(path).is_file():
            digest.update(path.encode() + hashlib.sha256(Path(path).read_bytes()).digest())
    return digest.hexdigest() if paths else ""


def changed_paths() -> list[str]:
    """Return the files that differ from the upstream branch, or from HEAD if there is none."""
    base = git("merge-base", "HEAD", "@{upstream}", check=False).strip() or "HEAD"
    listed = git("diff", "--name-only", "--no-renames", "-z", base)
    listed += git("ls-files", "--others", "--exclude-standard", "-z")
    return listed.split("\0")[:-1]


if __name__ == "__main__":
    print(*selected(changed_paths()))
