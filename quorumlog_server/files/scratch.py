"""Scratch directories that do not pile up. Creating one removes any left by killed processes.

PREFIXxxxxxxxx/scratch.lock    locked for as long as its process lives
PREFIXxxxxxxxx/work/           the directory that the process uses
"""

import fcntl
import os
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from glob import escape, glob
from typing import Final

_LOCK: Final = "scratch.lock"


@contextmanager
def scratch_directory(parent: str, prefix: str) -> Iterator[str]:
    """Yield an empty directory within `parent`, which only the owner can read. Raises OSError."""
    for path in glob(os.path.join(escape(parent), f"{escape(prefix)}*", _LOCK)):
        with suppress(OSError), open(path, "r+b") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            _remove(os.path.dirname(path))
    directory = tempfile.mkdtemp(prefix=prefix, dir=parent)
    try:
        with open(os.path.join(directory, "new"), "xb") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            os.rename(lock.name, os.path.join(directory, _LOCK))  # renamed only once it is locked
            os.mkdir(work := os.path.join(directory, "work"), 0o700)
            yield work
    finally:
        _remove(directory)


def _remove(directory: str) -> None:
    """Remove a scratch directory, the lock last, so that the next process can finish after a crash."""
    removed = os.path.join(directory, "removed")
    with suppress(OSError):  # rename first, so that a running thread cannot add more files
        os.rename(os.path.join(directory, "work"), removed)
    shutil.rmtree(removed, ignore_errors=True)
    shutil.rmtree(directory, ignore_errors=True)
