"""The disk space of a test cluster: how much it needs, and what it leaves behind."""

from __future__ import annotations

import shutil
from collections.abc import Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from quorumlog_cli.cluster.node import ClusterError, Node
from quorumlog_server.files import disk_reserve

RESERVE_BYTES: Final = 32 << 20
"""The server's default suits gigabytes of data. With it, each node would preallocate 86 MiB."""
RESERVE_FLAG: Final = f"--disk-reserve-bytes={RESERVE_BYTES}"
NODE_BYTES: Final = 16 << 20
"""What a node with little data takes: its log, and a ballast file of a third of the reserve."""


def check_room(directory: Path, size: int, flags: Sequence[str]) -> None:
    """Raises ClusterError if `size` new nodes would refuse writes. `flags` may set a reserve of their own."""
    has_own_reserve = any(flag.startswith("--disk") for flag in flags)
    if not has_own_reserve and (text := shortage(directory, size)):
        raise ClusterError(text)


def shortage(directory: Path, new_nodes: int = 0) -> str | None:
    """Return a message if the disk of `directory` is too full for its nodes, and for that many new ones."""
    existing = next(path for path in (directory, *directory.parents) if path.exists())
    free_bytes = disk_reserve.free_bytes(str(existing))
    needed_bytes = 2 * RESERVE_BYTES + new_nodes * NODE_BYTES
    if free_bytes >= needed_bytes:
        return None
    return (
        f"the disk of {directory} is full: {free_bytes >> 20} MiB are free, and the cluster needs "
        f"{needed_bytes >> 20} MiB. Free some space, or choose another disk with TMPDIR"
    )


def remove_ballast(nodes: Iterable[Node]) -> None:
    """Remove the files with which stopped nodes reserve space. A node makes its file again when it starts."""
    for node in nodes:
        with suppress(OSError):  # it has none, or a test has damaged its directory
            (node.data_dir / disk_reserve.FILE_NAME).unlink()


def remove_data(nodes: Iterable[Node]) -> None:
    """Remove the data directories of stopped nodes. Their logs stay."""
    for node in nodes:
        shutil.rmtree(node.data_dir, ignore_errors=True)
