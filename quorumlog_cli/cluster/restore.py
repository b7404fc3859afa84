"""Creates the nodes of a new cluster from a backup.

    DIR/cluster.restoring/nI/     each node is staged here, which takes time proportional to the backup's size
    DIR/nI/                       and is then moved into place

If the command is killed before the nodes move, there is no cluster yet, and the next `restore` starts over.
"""

import os
import shutil
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

from kvstore.snapshots.backup import SnapshotSummary, SnapshotUnusable
from kvstore.storage.errors import StateError
from kvstore.tasks.space import SpaceLimits
from quorumlog_cli.cluster.node import ClusterError
from quorumlog_cli.cluster.record import Cluster
from quorumlog_server.backup.restore import ClockUnusable, default_bump, restore, space_warnings
from quorumlog_server.ids import member_id
from raft import InitialMember, StorageError


def restore_nodes(
    cluster: Cluster,
    backup: str,
    bump_revision: int | None = None,
    warn: Callable[[str], None] = lambda warning: None,
) -> tuple[SnapshotSummary, int]:
    """Restore a backup to every node of a cluster that has never run. Return the backup's summary and the
    new revision. `warn` is called beforehand if the disk may be too small.

    On failure, raises ClusterError and changes nothing."""
    for node in cluster.nodes:
        if os.path.lexists(node.home):
            raise ClusterError(
                f"{node.home} already exists, although there is no cluster: nothing was restored. Move it "
                "away, or delete it if it is no longer needed"
            )
    members = {
        member_id([node.peer_url], cluster.token): InitialMember(node.name, (node.peer_url,))
        for node in cluster.nodes
    }
    stage, moved = cluster.staging_directory, list[Path]()
    shutil.rmtree(stage, ignore_errors=True)  # left by a command that was killed
    try:
        with open(backup, "rb") as file:
            bump = default_bump(file) if bump_revision is None else bump_revision
            for warning in space_warnings(
                file, str(stage), SpaceLimits(reserve_bytes=0), copies=len(members)
            ):
                warn(warning)
            for node, member in zip(cluster.nodes, members, strict=True):
                staged_node = replace(node, home=stage / node.name)
                summary = restore(file, str(staged_node.data_dir), member, members, bump_revision=bump)
        for node in cluster.nodes:
            (stage / node.name).rename(node.home)
            moved.append(node.home)
    except (SnapshotUnusable, ClockUnusable, StateError, StorageError, OSError, ValueError) as error:
        for home in moved:
            shutil.rmtree(home, ignore_errors=True)
        reason = error.strerror if isinstance(error, OSError) else None
        raise ClusterError(f"nothing was restored: {reason or error}") from error
    finally:
        shutil.rmtree(stage, ignore_errors=True)
    return summary, summary.header.revision + bump
