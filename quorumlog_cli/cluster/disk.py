"""The files of a temporary cluster: their directory, the space that they need, and their removal.

The process that creates a scratch directory locks a file in it, and the kernel releases the lock when the
process exits. After a SIGKILL, the next demo or benchmark can therefore remove the directory. Directories
without a lock file are left alone.
"""

import contextlib
import fcntl
import os
import shutil
import stat
import tempfile
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from quorumlog_cli.cluster.node import ClusterError, Node
from quorumlog_server.files import disk_reserve

RESERVE_BYTES: Final = 32 << 20
"""The nodes' disk reserve. The default suits gigabytes of data, and would preallocate 86 MiB per node."""
RESERVE_FLAG: Final = f"--disk-reserve-bytes={RESERVE_BYTES}"
NODE_BYTES: Final = 16 << 20
"""The disk usage of a nearly empty node: its log, plus a ballast file of a third of the reserve."""
PREFIX: Final = "quorumlog-scratch-"
LOCK: Final = "quorumlog-scratch.lock"


def check_space(directory: Path, size: int, flags: Sequence[str]) -> None:
    """Check that `size` new nodes would accept writes, unless `flags` set their own reserve. Raises
    ClusterError."""
    has_own_reserve = any(flag.startswith("--disk") for flag in flags)
    if not has_own_reserve and (text := shortage(directory, size)):
        raise ClusterError(text)


def shortage(directory: Path, new_nodes: int = 0) -> str | None:
    """Return a message if the disk is too full for the nodes in `directory` plus `new_nodes` more."""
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
    """Remove the ballast files of stopped nodes. A node recreates its file on startup."""
    for node in nodes:
        with suppress(OSError):  # there is no ballast, or a test damaged the directory
            (node.data_dir / disk_reserve.FILE_NAME).unlink()


def remove_data(nodes: Iterable[Node]) -> None:
    """Remove the data directories of stopped nodes. Their logs are kept."""
    for node in nodes:
        shutil.rmtree(node.data_dir, ignore_errors=True)


@contextlib.contextmanager
def scratch_directory(parent: Path | None = None) -> Iterator[Path]:
    """Create an empty directory in `parent` (default: the system's temporary directory) and remove it on
    exit. Also remove any scratch directories that killed processes left there."""
    parent = parent or Path(tempfile.gettempdir())
    remove_leftovers(parent)
    directory, creator = Path(tempfile.mkdtemp(prefix=PREFIX, dir=parent)), os.getpid()
    try:
        # Lock the file before renaming it, or another process could mistake the directory for a leftover.
        unlocked = directory / f"{LOCK}.new"
        with unlocked.open("xb") as file:
            fcntl.flock(file, fcntl.LOCK_EX)
            unlocked.rename(directory / LOCK)
            yield directory
    finally:
        if os.getpid() == creator:  # a forked child gets here when it exits
            shutil.rmtree(directory, ignore_errors=True)


def remove_leftovers(parent: Path) -> None:
    """Remove the scratch directories in `parent` whose processes have exited."""
    for directory in parent.glob(f"{PREFIX}*"):
        with contextlib.suppress(OSError):  # its owner is alive, or another process is removing it
            _remove_if_abandoned(directory)


def _remove_if_abandoned(directory: Path) -> None:
    """Remove a scratch directory if this user owns it. Raises OSError if its process is still running."""
    # The parent may be world-writable, so this could be a symlink or another user's directory.
    info = directory.lstat()
    if not stat.S_ISDIR(info.st_mode) or info.st_uid != os.geteuid():
        return
    lock = os.open(directory / LOCK, os.O_RDWR | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC)
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        shutil.rmtree(directory, ignore_errors=True)
    finally:
        os.close(lock)
