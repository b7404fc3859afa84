"""Creates a member's data directory for a new cluster, from a backup or an etcd snapshot.

    DIR/restoring-*/      everything is built here and synced: identity, state and restored.json
    DIR/                  then it is moved here, identity.json last

DIR itself is never renamed, so it may be a mount point. A crash before the first move leaves restoring-*,
which the next restore removes. After the last move the member is complete. In between, `serve` rejects the
state because it does not match an unrestored member. Only replacement.py touches a non-empty directory.

Members of a restored cluster do not replicate the backup's content to each other. All must start with the
same state, or they would silently diverge forever. The initial state is therefore part of the cluster id
(`quorumlog_server.ids`), and members reject any peer with a different id, regardless of its flags: a peer
restored from another file, an unrestored peer, or a member of the old cluster. The revision bump is part of
the initial state, so all members must use the same bump (ADR 0022).
"""

import math
import os
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import BinaryIO, Final

from kvstore.snapshots.backup import SnapshotReader, SnapshotSummary
from kvstore.snapshots.formats import is_from_etcd, open_reader
from kvstore.snapshots.progress import OnProgress, no_progress
from kvstore.snapshots.restore import Base, restore_state
from kvstore.storage.usage import Footprint
from kvstore.tasks.space import SpaceLimits
from quorumlog_server.backup.report import Survivor, backup_recovery, safe_bump, time_text
from quorumlog_server.files.disk_reserve import free_bytes
from quorumlog_server.files.etcd_data import has_etcd_data
from quorumlog_server.files.restored_note import RESTORED_NAME, write_note
from quorumlog_server.files.scratch import scratch_directory
from quorumlog_server.ids import cluster_id
from quorumlog_server.migrations import MARKER_NAME, mark
from raft import DataDirectory, InitialMember, NodeId, sync_path

NEW_NAMES: Final = ("state", RESTORED_NAME, MARKER_NAME, "identity.json")
"""The initial files of a new member. Only the last makes the directory a member."""
WORK_PREFIX: Final = "restoring-"
LOST_AND_FOUND: Final = "lost+found"
"""File systems have this directory at their root."""
LOCK: Final = "LOCK"
"""The file left behind by an empty member that was rejected or never managed to join."""

STATE_BYTES_PER_FILE_BYTE_MAX: Final = 4
"""An etcd snapshot stores each key and value once. A state stores the value twice and the key three times."""


def check_is_new(data_dir: str) -> None:
    """Raise FileExistsError unless `data_dir` is missing or an empty directory. Raises OSError."""
    if os.path.lexists(data_dir) and not os.path.isdir(data_dir):
        raise FileExistsError(f"{data_dir} already exists and is not a directory")
    if has_etcd_data(data_dir):
        raise FileExistsError(f"{data_dir} contains etcd data: move it, or use a different --data-dir")
    with suppress(FileNotFoundError):
        for name in os.listdir(data_dir):
            if name not in (LOST_AND_FOUND, LOCK) and not name.startswith(WORK_PREFIX):
                raise FileExistsError(
                    f"{data_dir} already exists and contains {name}: a restore needs a new data directory"
                )


class ClockUnusable(Exception):
    """The clock cannot provide a safe revision. The message explains why and what to do."""

    def __init__(self, problem: str, advice: str) -> None:
        super().__init__(f"{problem}. {advice}")
        self.problem = problem


def default_bump(file: BinaryIO) -> int:
    """Return the `safe_bump` for a backup or an etcd snapshot, and rewind the file. Raises ClockUnusable,
    SnapshotUnusable, OSError."""
    revision, saved_ms, now_s = 0, 0, time.time()
    if not is_from_etcd(file):  # an etcd snapshot has no timestamp, so its revision is irrelevant
        reader = SnapshotReader(file, os.fstat(file.fileno()).st_size)
        reader.check_end()
        revision, saved_ms = reader.header.revision, reader.header.time_ms
        file.seek(0)
    if bump := safe_bump(revision, saved_ms / 1000, now_s):
        return bump
    text = f"the new revision comes from the clock, which shows {time_text(int(now_s * 1000))}"
    if bump := safe_bump(revision, 0, now_s):
        raise ClockUnusable(
            f"{text}, but the backup is from {time_text(saved_ms)}",
            f"Set the clock. If it is right, pass --bump-revision {bump} for every member",
        )
    raise ClockUnusable(
        text, "Set the clock, or pass --bump-revision N to skip past every revision that clients have seen"
    )


def restore(
    file: BinaryIO,
    data_dir: str,
    node_id: NodeId,
    members: Mapping[NodeId, InitialMember],
    *,
    bump_revision: int,
    mark_compacted: bool = False,
    skip_hash_check: bool = False,
    on_progress: OnProgress = no_progress,
    replace: Callable[[str, str], None] | None = None,
) -> SnapshotSummary:
    """Create `data_dir` for one of the `members` of a new cluster. Return a summary of the backup. With
    `replace`, the directory need not be empty: it is called in place of `install_member_files`.

    Raises StorageError and the errors of `restore_state`. A failure leaves nothing behind.
    """
    target = os.path.abspath(data_dir)
    size_bytes = os.fstat(file.fileno()).st_size
    if replace is None:
        check_is_new(target)
    was_created = not os.path.isdir(target)
    os.makedirs(target, mode=0o700, exist_ok=True)
    try:
        with scratch_directory(target, WORK_PREFIX) as work:
            summary = build(
                file,
                size_bytes,
                node_id,
                members,
                work,
                bump_revision,
                mark_compacted=mark_compacted,
                skip_hash_check=skip_hash_check,
                on_progress=on_progress,
            )
            mark(work)
            if os.geteuid() == 0:
                with suppress(PermissionError):  # root in a container may lack this capability
                    chown_like(target, work)
            if replace is None:
                check_is_new(target)
            (replace or install_member_files)(work, target)
    except BaseException:
        if was_created:
            with suppress(OSError):
                os.rmdir(target)
        raise
    sync_path(os.path.dirname(target))
    return summary


def chown_like(reference: str, *roots: str) -> None:
    """Recursively chown the directories `roots` to the owner of the path `reference`. The member may run as
    a different user than the operator. Raises OSError."""
    owner = os.stat(reference)
    if owner.st_uid != os.geteuid():
        for top in roots:
            os.chown(top, owner.st_uid, owner.st_gid)
            for parent, directories, files in os.walk(top):
                for name in (*directories, *files):
                    os.chown(os.path.join(parent, name), owner.st_uid, owner.st_gid)


def install_member_files(work: str, target: str) -> None:
    """Move `build`'s output from `work` to `target`, making it a member. Call this again after a crash.
    Raises OSError."""
    for name in NEW_NAMES:
        with suppress(FileNotFoundError):  # it was moved before a crash
            os.rename(os.path.join(work, name), os.path.join(target, name))
            sync_path(target)


def build(
    file: BinaryIO,
    size_bytes: int,
    node_id: NodeId,
    members: Mapping[NodeId, InitialMember],
    work: str,
    bump_revision: int,
    survivor: Survivor | None = None,
    *,
    mark_compacted: bool = False,
    skip_hash_check: bool = False,
    on_progress: OnProgress = no_progress,
) -> SnapshotSummary:
    """Create a member's files in `work`, for `install_member_files`. Raises the same errors as `restore`.

    `survivor` is the sole surviving member, if the backup was just made from its data.
    """
    state_path = os.path.join(work, "state")
    summary = restore_state(
        file,
        size_bytes,
        state_path,
        bump_revision=bump_revision,
        mark_compacted=mark_compacted,
        renews_leases=survivor is not None,
        skip_hash_check=skip_hash_check,
        on_progress=on_progress,
    )
    base = Base.of(summary.digest, bump_revision, mark_compacted=mark_compacted)
    sync_path(state_path)
    directory = DataDirectory.open(
        work,
        cluster_id=cluster_id(list(members), base.packed()),
        node_id=node_id,
        members=members,
    )
    try:
        assert os.path.samefile(directory.state_path, state_path)
        header = summary.header
        origin = "etcd" if summary.is_from_etcd else f"{header.cluster_id:x}"
        extra_fields: dict[str, object] = {"from_cluster": origin, "revision": header.revision}
        recovery = backup_recovery(summary) if survivor is None else survivor.recovery()
        is_unknown = survivor is None and summary.ack_policy is None and not summary.is_from_etcd
        if recovery.policy or is_unknown:  # in all other cases there is no policy to decide on
            extra_fields["recovery"] = {"policy": recovery.policy, "report": recovery.report}
        if labels := summary.labels.get(members[node_id].name):
            extra_fields["labels"] = labels
        write_note(work, base, extra_fields)
    finally:
        directory.close()
    return summary


def space_warnings(
    file: BinaryIO,
    data_dir: str,
    limits: SpaceLimits,
    *,
    copies: int = 1,
    skip_hash_check: bool = False,
    on_progress: OnProgress = no_progress,
) -> list[str]:
    """Return disk space and quota warnings for restoring `file` into `data_dir`, which need not exist yet.

    `copies` is the number of members restored to that disk. Unless there is plenty of space, this reads the
    whole file, and rewinds it. Raises SnapshotUnusable, OSError.

    These are only warnings, because tables and some file systems are compressed. A restore that runs out of
    space fails and leaves nothing behind.
    """
    size_bytes = os.fstat(file.fileno()).st_size
    disk_bytes = free_bytes(_nearest_existing(data_dir))
    fitting_bytes = (disk_bytes - limits.reserve_bytes) / copies
    quota_bytes = limits.quota_bytes or math.inf
    if STATE_BYTES_PER_FILE_BYTE_MAX * size_bytes < min(fitting_bytes, quota_bytes):
        return []
    with open_reader(file, size_bytes, skip_hash_check=skip_hash_check, on_progress=on_progress) as reader:
        reader.header.check_state_format()
        footprint = Footprint(reader.header.restored_format)
        for records in reader.chunks():
            on_progress("measuring", reader.fraction_read)
            for record, value in records:
                footprint.add(record, value)
    file.seek(0)
    needed_bytes = footprint.file_bytes + footprint.table_bytes
    needs = f"the restored state needs up to {_megabytes(needed_bytes)}"
    if footprint.file_bytes:
        needs += f", and at least {_megabytes(footprint.file_bytes)}"
    warnings = []
    if needed_bytes > fitting_bytes:
        per_member = f" for each of {copies} members" if copies > 1 else ""
        disk = f"The disk has {_megabytes(disk_bytes)} free"
        if limits.reserve_bytes:
            disk += f", of which {_megabytes(limits.reserve_bytes)} must stay free for writes to be accepted"
        warnings.append(f"{needs}{per_member}. {disk}")
    if needed_bytes >= quota_bytes:
        quota = _megabytes(limits.quota_bytes)
        warnings.append(f"{needs}. Writes are refused once it reaches {quota}: raise --quota-backend-bytes")
    return warnings


def _nearest_existing(path: str) -> str:
    path = os.path.abspath(path)
    while not os.path.exists(path):
        path = os.path.dirname(path)
    return path


def _megabytes(size_bytes: int) -> str:
    return f"{size_bytes / 1e6:,.1f} MB"
