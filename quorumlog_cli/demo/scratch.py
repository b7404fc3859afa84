"""The temporary directory of a demonstration. If a demonstration is killed (SIGKILL), the next one removes
its directory. The process that made the directory locks a file in it, and the kernel releases the lock when
the process ends. A directory without such a file is left alone."""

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

PREFIX: Final = "quorumlog-demo-"
LOCK: Final = "quorumlog-demo.lock"


@contextlib.contextmanager
def scratch_directory() -> Iterator[Path]:
    """Make an empty directory, and remove it at the end. Also remove those that killed demonstrations have
    left."""
    remove_leftovers()
    with tempfile.TemporaryDirectory(prefix=PREFIX) as name:
        directory = Path(name)
        # Lock it before it gets its name, or another demo could take the directory for a leftover.
        unlocked = directory / f"{LOCK}.new"
        with unlocked.open("xb") as file:
            fcntl.flock(file, fcntl.LOCK_EX)
            unlocked.rename(directory / LOCK)
            yield directory


def remove_leftovers() -> None:
    """Remove the directories of demonstrations whose processes are gone."""
    for directory in Path(tempfile.gettempdir()).glob(f"{PREFIX}*"):
        with contextlib.suppress(OSError):  # another demo may be removing it, or its owner is exiting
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
