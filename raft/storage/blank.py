"""Detects and discards a blank data directory: one that has an identity, but whose member has never voted or
stored an entry, and so has promised nothing."""

import os
import shutil
from contextlib import closing, suppress

from quorumlog._disk_sync import sync_path
from raft.core.errors import StorageError
from raft.storage.directory import IDENTITY_NAME, PEERS_NAME, REMOVED_NAME, DataDirectory
from raft.storage.high_water import find_high_water
from raft.storage.inspection import Verdict, inspect_directory
from raft.storage.last_append import LAST_APPEND_NAME
from raft.storage.starts import STARTS_NAME


def is_blank(directory: DataDirectory) -> bool:
    """Whether the directory is certainly blank. The caller must ensure that its state did not come from a
    backup. Fast for a directory that is in use. Raises OSError."""
    try:
        high_water = find_high_water(directory.disk, directory.log_path)
    except StorageError, OSError:
        return False  # opening the log will report it
    if high_water is None:
        return not directory.incarnations and not os.listdir(directory.state_path)
    with closing(high_water):
        if high_water.mark.term or high_water.mark.is_recovering:
            return False
    inspection = inspect_directory(directory.path)  # the mark may lag behind the log
    if inspection.verdict is not Verdict.SOUND or inspection.scan is None or inspection.installing:
        return False
    return not inspection.scan.hard_state.term and inspection.scan.positions.next_index <= 1


def discard_blank(directory: DataDirectory) -> None:
    """Reset an open, blank directory to unused. A crash leaves it blank or unused. Raises OSError."""
    path = directory.path
    for name in (REMOVED_NAME, PEERS_NAME, LAST_APPEND_NAME, STARTS_NAME):
        with suppress(FileNotFoundError):
            os.unlink(f"{path}/{name}")
    discarded = f"{path}/discarded"
    shutil.rmtree(discarded, ignore_errors=True)
    for tree in (directory.state_path, directory.log_path):
        if os.path.islink(tree) or os.path.ismount(tree):
            _empty(tree)
        else:
            os.rename(tree, discarded)
            sync_path(path)
            shutil.rmtree(discarded)
    os.unlink(f"{path}/{IDENTITY_NAME}")
    sync_path(path)


def _empty(path: str) -> None:
    """Empty a directory on another disk. Sorting by name deletes a log's high-water file last."""
    for entry in sorted(os.scandir(path), key=lambda entry: entry.name):
        if not entry.is_dir(follow_symlinks=False):
            os.unlink(entry)
        elif entry.name != "lost+found":
            shutil.rmtree(entry)
        sync_path(path)
