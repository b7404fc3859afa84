"""Quarantines a member's files: moves them into a subdirectory of its data directory.

    DIR/setting-aside/       the files are moved here one by one. Once this exists, the move is never undone
    DIR/set-aside-N/         its name after the move. It is an ordinary data directory, and is never deleted
    DIR/set-aside-for-ID/    its name instead if the data is intact but outdated, as after an eviction. It is
                             deleted once the replacement member ID has caught up

DIR itself stays in place, since it is often a mount point. Unrelated files, such as TLS keys, stay too.
After a crash, the next start finishes the move and continues as an empty member.
"""

import os
import tempfile
from glob import escape, glob
from itertools import count
from typing import Final

from quorumlog_server.files.restored_note import RESTORED_NAME
from raft import bootstrap, sync_file, sync_path

PREFIX: Final = "set-aside-"
UNFINISHED: Final = "setting-aside"
METRIC: Final = "quorumlog_set_aside_directories"
WAITS_TO_REJOIN: Final = "the member there cannot use its data directory, and waits to rejoin"
"""The reason that a member gives peers while it waits to move its files. They show it in their status."""

_OUTDATED: Final = f"{PREFIX}for-"
_NAMES: Final = (*bootstrap.MEMBER_FILES[:-1], RESTORED_NAME, bootstrap.MEMBER_FILES[-1])


def directories(data_dir: str) -> list[str]:
    """Return the paths of all quarantine directories in `data_dir`, including unfinished ones."""
    return sorted(path for name in (f"{PREFIX}*", UNFINISHED) for path in glob(f"{escape(data_dir)}/{name}"))


def outdated(data_dir: str) -> dict[int, str]:
    """Return the paths of the set-aside-for-ID directories, keyed by the id of the replacement member."""
    paths = glob(f"{escape(data_dir)}/{_OUTDATED}{'[0-9a-f]' * 16}")
    return {int(path.rpartition("-")[2], 16): path for path in paths}


def is_unfinished(data_dir: str) -> bool:
    return os.path.isdir(os.path.join(data_dir, UNFINISHED))


def can_move(data_dir: str) -> bool:
    """Return whether all of the member's files are in `data_dir` itself, rather than on separate disks."""
    paths = [os.path.join(data_dir, name) for name in _NAMES]
    return not any(os.path.islink(path) or os.path.ismount(path) for path in paths)


def check_writable(data_dir: str) -> None:
    """Raise OSError unless the disk accepts a durable write. Leaves nothing behind."""
    with tempfile.TemporaryFile(dir=data_dir, buffering=0) as file:
        file.write(b"\0")
        sync_file(file.fileno())


def move(data_dir: str, successor: int | None = None, *, name: str = "") -> str:
    """Quarantine the member's files, or finish doing so, and return their location. The caller must hold the
    lock of `data_dir`. `successor` is the new member's id, if the files are only outdated. With `name`, they
    get a directory of that name, which does not count as a quarantine. Raises OSError."""
    work = os.path.join(data_dir, UNFINISHED)
    os.makedirs(work, 0o700, exist_ok=True)
    sync_path(data_dir)
    for file in _NAMES:
        if os.path.lexists(source := os.path.join(data_dir, file)):
            os.rename(source, os.path.join(work, file))
            sync_path(work)
            sync_path(data_dir)
    paths = (os.path.join(data_dir, f"{PREFIX}{number}") for number in count(1))
    target = next(path for path in paths if not os.path.lexists(path))
    if successor is not None:
        name = f"{_OUTDATED}{successor:016x}"
    if name:
        target = os.path.join(data_dir, name)
    os.rename(work, target)
    sync_path(data_dir)
    return target
