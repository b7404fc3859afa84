"""Finds the running nodes that need a restart, because their directory has moved or the code has changed."""

import os
import time
from collections.abc import Iterable, Iterator
from itertools import pairwise
from pathlib import Path
from typing import Final

from quorumlog_cli.cluster.node import Node
from quorumlog_cli.cluster.shadowing import SERVER_PACKAGES

_ROOT: Final = Path(__file__).parents[2]
"""The source tree, or site-packages."""
_PACKAGES: Final = (
    *SERVER_PACKAGES,
    "quorumlog_server",
    "quorumlog_cli",
    "quorumlog",
    "packages/client/quorumlog",
)
_CODE_SUFFIXES: Final = (".py", ".pyx", ".pxi", ".so")


def has_moved(node: Node) -> bool:
    """Return whether a node is running, but its data is no longer at the path it was started with.

    Such a node serves from its open files, and fails when it next creates one."""
    import psutil  # imported late: most commands inspect no processes

    pid, _ = node.process()
    try:
        flags = dict(pairwise(psutil.Process(pid).cmdline())) if pid else {}
    except psutil.Error:  # it just exited
        return False
    return "--data-dir" in flags and node.data_dir.exists() and not Path(flags["--data-dir"]).exists()


def find_outdated(nodes: Iterable[Node]) -> list[Node]:
    """Return the running nodes that were started before the last code change, such as a `git pull`."""
    now_s = time.time()  # ignore future mtimes (clock skew): no restart would clear the warning
    changed_s = max((mtime for mtime in map(_modified_s, _code_files()) if mtime <= now_s), default=0)
    return [node for node in nodes if _modified_s(node.pid_file) < changed_s and node.state != "stopped"]


def _code_files() -> Iterator[Path]:
    for package in _PACKAGES:
        for parent, _, names in os.walk(_ROOT / package):
            yield from (Path(parent, name) for name in names if name.endswith(_CODE_SUFFIXES))


def _modified_s(path: Path) -> float:
    try:
        return path.stat().st_mtime
    except FileNotFoundError:
        return 0
