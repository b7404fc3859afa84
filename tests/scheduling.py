"""Divides the tests between `./tests/run` and the rest of CI, and among processes.

The short run gives each process a *shard* of the files, so that every file is collected only once. The long
run uses pytest-xdist, whose workers all collect everything, but balance tests that take minutes.
"""

from __future__ import annotations

from typing import Any, Final
from zlib import crc32

from xdist.scheduler import LoadScopeScheduling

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


class FewClustersAtATime(LoadScopeScheduling):
    """Gives each serial group to one worker, and every other test to the next free one."""

    def _split_scope(self, nodeid: str) -> str:
        return serial_group(nodeid.partition("::")[0]) or nodeid

    def mark_test_complete(self, node: Any, item_index: int, duration: float = 0) -> None:
        """Also forget the test. Otherwise, xdist searches all earlier tests of the worker each time."""
        super().mark_test_complete(node, item_index, duration)
        self.assigned_work[node].pop(self.registered_collections[node][item_index], None)
        # A worker begins a test when it knows the one after it. With a third one, it need not wait for that.
        self._reschedule(node)
