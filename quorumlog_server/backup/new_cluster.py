"""Turns a member whose cluster has permanently lost its majority into the only member of a new cluster.

This saves a backup of the member and restores it in the same data directory, so that the member starts with
its existing flags:

    DIR/new-cluster-*/            the backup and the new member are built here
    DIR/old-cluster-ID/new/       the new member, complete
    DIR/                          its final place. The old files move to DIR/old-cluster-ID, the old log last
    DIR/old-cluster-ID/           an ordinary data directory, kept until an operator removes it

Like every restored cluster, the new one has its own cluster id, incarnation, empty log and first start, so it
admits no member of the old cluster (restore.py). Its revision is bumped, its leases are renewed, and its ack
policy is suspended (report.py).

A crash before the old identity is moved leaves the old member intact. After a later crash, `serve` rejects
the directory because the identity is missing or does not match the log, and `finish` resumes from there. Once
the old log is moved, the directory belongs to the new member.
"""

import os
import shutil
from collections.abc import Callable
from typing import Final

from kvstore.snapshots.backup import SnapshotSummary
from kvstore.tasks.space import SpaceLimits
from quorumlog_server.backup.report import Survivor
from quorumlog_server.backup.restore import (
    LOST_AND_FOUND,
    NEW_NAMES,
    build,
    chown_like,
    install_member_files,
    space_warnings,
)
from quorumlog_server.backup.stopped_member import Stopped
from quorumlog_server.files.interrupted import IDENTITY, KEPT_PREFIX, NEW
from quorumlog_server.ids import NO_TOKEN, member_id
from raft import InitialMember, StorageError, sync_path
from raft.internal import logged_members, logged_membership

WORK_PREFIX: Final = "new-cluster-"
_LOG: Final = "log"


def own_entry(stopped: Stopped) -> InitialMember:
    """Return the member's name and current peer URLs. Raises StorageError."""
    directory = stopped.found.directory
    assert directory is not None
    node_id = directory.identity.node_id
    info = logged_members(stopped.found).get(node_id)
    if info is None or not info.peer_urls or directory.is_removed:
        raise StorageError(
            f"{directory.path} belongs to a member that was removed from its cluster. What to do: save a "
            "backup of it (quorumlog snapshot save --data-dir), and restore that"
        )
    if node_id in directory.members:
        return InitialMember(directory.members[node_id].name, info.peer_urls)
    published = stopped.member.store.published_members()
    return InitialMember(published[node_id].name if node_id in published else f"{node_id:x}", info.peer_urls)


def describe_survivor(stopped: Stopped) -> Survivor:
    """Return the member's view of its old cluster. Raises StorageError."""
    directory, published = stopped.found.directory, stopped.member.store.published_members()
    assert directory is not None
    previous_recovery = stopped.undismissed_recovery()
    return Survivor(
        directory.identity.node_id,
        logged_membership(stopped.found),
        {node_id: record.name for node_id, record in published.items()},
        stopped.member.replayed.has_lost_data,
        previous_recovery.policy if previous_recovery is not None else "",
    )


def prepare(
    stopped: Stopped, bump_revision: int, warn: Callable[[str], None] = lambda warning: None
) -> tuple[str, SnapshotSummary]:
    """Build the new member. Return the directory in which it is staged for `finish`, and a summary of its
    state. `warn` is called beforehand if the disk may be too small.

    Raises StorageError, StateError and OSError, in which case nothing is changed.
    """
    directory = stopped.found.directory
    assert directory is not None
    entry = own_entry(stopped)
    for name in os.listdir(directory.path):
        path = os.path.join(directory.path, name)
        if os.path.ismount(path):
            raise StorageError(
                f"{path} is a mount point, and cannot be moved to the old data. What to do: save a backup of "
                "this member (quorumlog snapshot save --data-dir), and restore that"
            )
        if name.startswith(WORK_PREFIX) and not os.path.samefile(path, stopped.work):
            shutil.rmtree(path)  # left by a process that was killed
    new = os.path.join(stopped.work, NEW)
    os.mkdir(new, 0o700)
    with open(os.path.join(stopped.work, "backup.snap"), "w+b") as file:
        stopped.member.save(file)
        size_bytes = file.tell()
        file.seek(0)
        for warning in space_warnings(file, new, SpaceLimits(reserve_bytes=0)):
            warn(warning)
        node_id = member_id(entry.peer_urls, NO_TOKEN)
        summary = build(
            file, size_bytes, node_id, {node_id: entry}, new, bump_revision, describe_survivor(stopped)
        )
    old_data_dir = os.path.join(directory.path, f"{KEPT_PREFIX}{directory.identity.cluster_id:x}")
    shutil.rmtree(os.path.join(old_data_dir, NEW), ignore_errors=True)  # left by an earlier attempt
    os.makedirs(old_data_dir, 0o700, exist_ok=True)
    chown_like(os.path.join(directory.path, IDENTITY), old_data_dir, new)
    sync_path(new)
    _move(NEW, stopped.work, old_data_dir)
    return old_data_dir, summary


def finish(data_dir: str, old_data_dir: str) -> None:
    """Replace the old member with the new one. Call it again after a crash. Raises OSError."""
    new = os.path.join(old_data_dir, NEW)
    if IDENTITY in os.listdir(new):
        for name in sorted(os.listdir(data_dir), key=lambda name: name != IDENTITY):
            is_new = name in NEW_NAMES and name not in os.listdir(new)
            if not is_new and not _stays_in_place(name):
                _move(name, data_dir, old_data_dir)
        install_member_files(new, data_dir)
    if _LOG not in os.listdir(old_data_dir):
        _move(_LOG, data_dir, old_data_dir)
    shutil.rmtree(new)


def _stays_in_place(name: str) -> bool:
    return name in ("LOCK", LOST_AND_FOUND, _LOG) or name.startswith((WORK_PREFIX, KEPT_PREFIX))


def _move(name: str, source: str, target: str) -> None:
    os.rename(os.path.join(source, name), os.path.join(target, name))
    sync_path(target)
    sync_path(source)
