"""Divides the tests between `./tests/run` and the rest of CI, and among processes.

Each process gets a *shard* of the files, so that every file is collected only once. The slow tests are
divided in tests/suites/.
"""

from __future__ import annotations

from typing import Final
from zlib import crc32

BASIC_TESTS: Final = {
    "ngrpc": ("test_calls.py", "test_client.py", "test_server.py"),
    "raft": ("core/", "storage/", "semisync/test_policy.py", "runtime/test_node.py"),
    "kvstore": ("mvcc/", "client/test_client.py"),
    "coordinator": ("models/", "api/test_v1.py"),
    "library": ("test_barrier.py", "workflows/test_steps.py", "test_with_coordinator.py"),
    "server": ("test_settings.py", "test_start.py"),
    "cli": ("test_arguments.py", "test_commands.py"),
    "process": ("test_faults.py", "test_transactions.py"),
    "style": ("",),
}
"""The tests of `./tests/run`, as prefixes of paths in each folder: every package's core logic and main
interface, a real cluster under kills and a partition, and the house rules. They may need no program outside
.venv. `./tests/run --rest` runs all other files."""

SHARDS: Final = 4
"""More than there are processors, since tests of nodes spend half of their time waiting."""

_SHARD_OF_GROUP: Final = {"databases": 0, "processes": 1, "releases": 2}


def part_of(path: str) -> str:
    """Return "basic" or "rest" for a test file, by its path from the top of the tree."""
    folder, _, name = path.removeprefix("tests/").partition("/")
    return "basic" if name.startswith(BASIC_TESTS.get(folder, ())) else "rest"


def serial_group(path: str) -> str | None:
    """Return the group of a test file, if all files of that group must run in one process.

    The tests of databases share their servers. More than two clusters of real processes at a time would cause
    elections in each other on a small machine, and a failure would say nothing about the code.
    """
    directories = set(path.split("/"))
    if "databases" in directories:
        return "databases"
    if {"compatibility", "release"} & directories:
        return "releases"
    return "processes" if {"process", "lab", "soak"} & directories else None


def shard_of(path: str) -> int:
    """Return the shard of a test file, by its path from the top of the tree."""
    if group := serial_group(path):
        return _SHARD_OF_GROUP[group]
    return crc32(path.encode()) % SHARDS
