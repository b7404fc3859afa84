"""Installs a restored member in a data directory that may have another, for `snapshot restore --replace`."""

import os
from itertools import count

from kvstore.snapshots.backup import SnapshotHeader
from quorumlog_server.backup.restore import LOCK, chown_like, install_member_files
from quorumlog_server.files import founding, last_archived, second_cluster, set_aside
from quorumlog_server.files.interrupted import KEPT_PREFIX, interruption
from raft import StorageError, bootstrap


def replace_member(work: str, data_dir: str) -> None:
    """Move the restored member in `work` into `data_dir`. The files of a previous member go into a
    subdirectory. After a crash, restore again. Raises StorageError, OSError."""
    if problem := interruption(data_dir):
        raise StorageError(problem)
    if not set_aside.can_move(data_dir):
        raise StorageError("its log or its state is a link or a mount point: move the old data away yourself")
    with bootstrap.locked(data_dir):
        names, created = os.listdir(data_dir), [os.path.join(data_dir, LOCK)]
        if not {*bootstrap.MEMBER_FILES, set_aside.UNFINISHED}.isdisjoint(names):
            name = next(name for number in count(1) if (name := f"{KEPT_PREFIX}{number}") not in names)
            created.append(set_aside.move(data_dir, name=name))
        second_cluster.forget(data_dir)
        founding.revoke(data_dir)
        install_member_files(work, data_dir)
        if os.geteuid() == 0:
            chown_like(data_dir, *created)


def expect_archiver(data_dir: str, backup: SnapshotHeader) -> None:
    """If the backup was made from an archive, have `doctor` report the archiver until it follows the restored
    cluster. Raises OSError."""
    if backup.cluster_id and not backup.member_id:
        last_archived.write(data_dir, backup.time_ms / 1000)
        if os.geteuid() == 0:
            chown_like(data_dir, os.path.join(data_dir, last_archived.NAME))
