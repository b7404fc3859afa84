"""Detects that a path now refers to another directory, as when a volume is mounted late."""

import asyncio
import os
from typing import Final

from raft import DataDirectory, StorageError

POLL_INTERVAL_S: Final = 0.5


class Volume:
    """The identity (device and inode) of the directory at `path`, captured at construction."""

    def __init__(self, path: str) -> None:
        self._path = path
        self._inode = _inode(path)
        self._state_inode = _inode(os.path.join(path, "state"))

    def has_changed(self) -> bool:
        """Return whether the path now refers to another directory, or to none."""
        return _inode(self._path) != self._inode

    async def wait_until_shadowed(self) -> StorageError:
        """Wait until another data directory appears at the path, and return the error to stop with. A running
        member creates and removes files by path, so it would damage the new directory."""
        is_shadowed = False
        while not is_shadowed:
            await asyncio.sleep(POLL_INTERVAL_S)
            is_shadowed = await asyncio.to_thread(self._is_shadowed)
        return StorageError(
            f"another data directory has appeared at {self._path} while this member was running, probably "
            "because a volume was mounted late. What to do: restart the member to use the new directory. The "
            "data written so far remains in the old directory, hidden under the mount"
        )

    def _is_shadowed(self) -> bool:
        if self.has_changed():
            return DataDirectory.is_used(self._path)
        # The state directory may be a separate volume that is mounted late. The log directory needs no such
        # check, because a member cannot start without its log.
        return _inode(os.path.join(self._path, "state")) not in (None, self._state_inode)


def _inode(path: str) -> tuple[int, int] | None:
    try:
        stats = os.stat(path)
    except OSError:
        return None
    return stats.st_dev, stats.st_ino
