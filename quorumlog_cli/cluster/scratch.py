"""The data directory of a temporary cluster.

If its process is killed with SIGKILL, the next demo or benchmark removes the directory. The process that made
the directory locks a file in it, and the kernel releases the lock when the process ends. A directory without
such a file is left alone.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import shutil
import stat
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Final

PREFIX: Final = "quorumlog-scratch-"
LOCK: Final = "quorumlog-scratch.lock"


@contextlib.contextmanager
def scratch_directory(parent: Path | None = None) -> Iterator[Path]:
    """Make an empty directory in `parent`, by default the system's temporary directory, and remove it at the
    end. Also remove those that killed processes have left there."""
    parent = parent or Path(tempfile.gettempdir())
    remove_leftovers(parent)
    directory, creator = Path(tempfile.mkdtemp(prefix=PREFIX, dir=parent)), os.getpid()
    try:
        # Lock it before it gets its name, or another process could take the directory for a leftover.
        unlocked = directory / f"{LOCK}.new"
        with unlocked.open("xb") as file:
            fcntl.flock(file, fcntl.LOCK_EX)
            unlocked.rename(directory / LOCK)
            yield directory
    finally:
        if os.getpid() == creator:  # a forked child gets here when it exits
            shutil.rmtree(directory, ignore_errors=True)


def remove_leftovers(parent: Path) -> None:
    """Remove the scratch directories in `parent` whose processes are gone."""
    for directory in parent.glob(f"{PREFIX}*"):
        with contextlib.suppress(OSError):  # its owner still runs, or another process is removing it
            _remove_if_left(directory)


def _remove_if_left(directory: Path) -> None:
    """Remove one such directory. Raises OSError if it is not ours, or if its process still runs."""
    # Anybody may put anything there: a link, or a directory of theirs.
    found = directory.lstat()
    if not stat.S_ISDIR(found.st_mode) or found.st_uid != os.geteuid():
        return
    lock = os.open(directory / LOCK, os.O_RDWR | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC)
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        shutil.rmtree(directory, ignore_errors=True)
    finally:
        os.close(lock)
