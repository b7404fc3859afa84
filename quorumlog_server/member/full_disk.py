"""Read-only mode: serves reads while the disk is too full for the member to run.

A start needs to write: the start counter, the terms and votes of an election, LevelDB's manifest, and the
state that it replays. The reserve pays for that, until it is used up and other programs have taken the rest.
Then the member leaves its directory as it is, and builds its newest state elsewhere: the log is read, and the
tables of LevelDB are reached by symbolic links. What LevelDB writes goes into the memory (/dev/shm), or to
the disk of the temporary files if that has more space.

To the other members it is down. As soon as there is space, it starts normally.
"""

from __future__ import annotations

import errno
import os
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from glob import escape, glob
from typing import Final

from kvstore.replica import ReadOnlyReplica
from kvstore.server import ApiContext, ApiSettings
from kvstore.server.requests.disk_admission import Shortage
from quorumlog_server.backup.stopped_member import stopped_member
from quorumlog_server.files.disk_reserve import DiskReserve, free_bytes
from raft import DataDirectory

POLL_INTERVAL_S: Final = 1.0
"""The interval between two checks of the free space."""

_MEMORY: Final = "/dev/shm"  # noqa: S108  # the directory made there is private


def is_disk_full(error: Exception, data_dir: str, reserve: DiskReserve) -> bool:
    """Return whether `error` has ended a member because its disk is full, and not for another reason.
    Space may have been freed since, by the member itself or by the program that took it."""
    is_said = any(os.strerror(code) in str(error) for code in (errno.ENOSPC, errno.EDQUOT))
    return is_said and DataDirectory.is_used(data_dir) and reserve.was_short()


@contextmanager
def reading_context(data_dir: str, settings: ApiSettings) -> Iterator[ApiContext]:
    """Read all that the stopped member in `data_dir` has, and yield what the API needs to serve it. Blocks.

    Raises StorageError, StateError, OSError.
    """
    remove_left_over(data_dir)
    with stopped_member(data_dir, _prefix(data_dir), _roomy_place(data_dir), is_served=True) as stopped:
        member = stopped.member
        context = ApiContext(member.store, ReadOnlyReplica(stopped.found, member.replayed), settings)
        context.shortages = {context.replica.node_id: Shortage.NO_START}
        yield context


def remove_left_over(data_dir: str) -> None:
    """Remove what a process that was killed has left in the memory."""
    for place in _places():
        for path in glob(os.path.join(escape(place), f"{_prefix(data_dir)}*")):
            shutil.rmtree(path, ignore_errors=True)


def _prefix(data_dir: str) -> str:
    found = os.stat(data_dir)
    return f"quorumlog-{found.st_dev:x}-{found.st_ino:x}-"


def _places() -> list[str]:
    """Return the writable directories for temporary files. A container may have none."""
    places = [_MEMORY]
    with suppress(FileNotFoundError):
        places.append(tempfile.gettempdir())
    return [place for place in places if os.path.isdir(place) and os.access(place, os.W_OK)]


def _roomy_place(data_dir: str) -> str:
    device = os.stat(data_dir).st_dev
    others = [place for place in _places() if os.stat(place).st_dev != device]
    if not others:
        raise OSError(errno.ENOSPC, f"{os.strerror(errno.ENOSPC)}, neither in memory nor elsewhere", data_dir)
    return max(others, key=free_bytes)
