"""Divides the tests between `./tests/run` and the rest of CI, and among processes.

Each process gets a *shard* of the files, so that every file is collected only once. The slow tests are
divided in tests/suites/.

As a program, this takes the arguments of pytest, and exits with 0 if their tests need nothing outside .venv.
"""

import sys
from collections.abc import Iterable
from pathlib import Path
from typing import Final

BASIC_TESTS: Final = {
    "ngrpc": ("test_calls.py", "test_client.py", "test_server.py"),
    "raft": ("core/", "storage/", "semisync/test_policy.py", "runtime/test_node.py"),
    "kvstore": ("mvcc/", "client/test_client.py"),
    "coordinator": ("models/", "api/test_v1.py"),
    "library": (
        *("test_barrier.py", "workflows/test_steps.py", "test_with_coordinator.py"),
        "outbox/test_simulation.py",
    ),
    "server": ("test_settings.py", "test_start.py"),
    "cli": ("test_arguments.py", "test_commands.py"),
    "process": ("test_faults.py", "test_transactions.py"),
    "partitions": ("",),
    "style": ("",),
}
"""The tests of `./tests/run`, as prefixes of paths in each folder: every package's core logic and main
interface, a real cluster under kills and a partition, and the house rules. They may need no program outside
.venv. `./tests/run --rest` runs all other files."""

PYTHON_ONLY: Final = ("raft", "raft_simulator", "explorer", "mixed_programs", "workflow_simulator")
"""The folders whose other tests need no program outside .venv either."""

SHARDS: Final = (
    "raft/testing/ sites/ cluster_simulator/ workflow_simulator/ explorer/ mixed_programs/",
    "raft/core/ style/ coordinator/execution/ coordinator/bank/ coordinator/conversion/",
    "cli/",
    "raft/",
    "kvstore/",
    "coordinator/ library/workflows/",
    "library/ ngrpc/",
)
"""The prefixes of each shard's paths in tests/. The first match counts, and one more shard has the rest.

There are more shards than processors, since tests of real nodes mostly wait. They take about equally long,
and each imports only what its folders need. Keep the tests of databases together, since they share their
servers. Also keep those of real processes together: many clusters at a time would cause elections."""

COMPUTING_SHARDS: Final = (0, 1)
"""Their tests never wait, and pass however little CPU time they get. They run at a low priority."""


def part_of(path: str) -> str:
    """Return "basic" or "rest" for a test file, by its path from the top of the tree."""
    folder, _, name = path.removeprefix("tests/").partition("/")
    return "basic" if name.startswith(BASIC_TESTS.get(folder, ())) else "rest"


def shard_of(path: str) -> int:
    """Return the shard of a test file, by its path from the top of the tree."""
    matches = [path.removeprefix("tests/").startswith(tuple(prefixes.split())) for prefixes in SHARDS]
    return [*matches, True].index(True)


def needs_only_python(arguments: Iterable[str]) -> bool:
    """Return whether these arguments of pytest name tests, none of which needs anything outside .venv."""
    tests = Path(__file__).resolve().parent
    paths = [Path(argument.partition("::")[0]).resolve() for argument in arguments if "tests" in argument]
    named = [path for path in paths if path.is_relative_to(tests)]
    files = [file for path in named for file in (path.rglob("test_*.py") if path.is_dir() else [path])]
    return bool(named) and all(
        file.relative_to(tests).parts[0] in PYTHON_ONLY
        or part_of(file.relative_to(tests.parent).as_posix()) == "basic"
        for file in files
    )


if __name__ == "__main__":
    sys.exit(not needs_only_python(sys.argv[1:]))
