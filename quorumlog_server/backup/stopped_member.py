"""Opens the data directory of a stopped member, and replays its log to the end."""

import os
import tempfile
from collections.abc import Iterator
from contextlib import closing, contextmanager
from typing import NamedTuple

from kvstore.offline.stopped_member import StoppedMember
from kvstore.pb.ack_pb2 import Recovery
from kvstore.replica import is_only_voter
from kvstore.server.services.ack_status import policy_to_back_up, undismissed_recovery
from kvstore.snapshots.backup import labels_text
from quorumlog_server.files.interrupted import interruption
from quorumlog_server.files.restored_note import read_base, read_recovery
from raft import DataDirectory, DataDirectoryLocked, Inspection, StorageError, inspect_directory
from raft.internal import logged_membership


class Stopped(NamedTuple):
    """A stopped member that was loaded offline, and the inspection of its data directory."""

    member: StoppedMember
    found: Inspection
    work: str
    """A temporary directory, removed on exit."""

    def undismissed_recovery(self) -> Recovery | None:
        """Return the recovery that created the cluster, unless it was dismissed. Raises StorageError."""
        return undismissed_recovery(self.member.store.published_members(), read_recovery(self.found.path))

    def ack_policy(self) -> str | None:
        """Return the ack policy for a backup, or None if the log lost data. Raises StorageError."""
        if self.member.replayed.has_lost_data:
            return None
        return policy_to_back_up(logged_membership(self.found).ack.policy, self.undismissed_recovery())

    def labels(self) -> str:
        """Return the members' labels for a backup; none if the log lost data. Raises StorageError."""
        if self.member.replayed.has_lost_data:
            return ""
        published, labels = self.member.store.published_members(), logged_membership(self.found).labels
        return labels_text({published[i].name: pairs for i, pairs in labels if i in published})


@contextmanager
def stopped_member(
    data_dir: str,
    work_prefix: str,
    work_parent: str,
    *,
    has_log: bool = True,
    is_served: bool = False,
    salvages: bool = False,
) -> Iterator[Stopped]:
    """Lock the data directory, so that no member starts on it meanwhile, and yield its content.

    With `is_served`, the state is served to clients, so it includes only entries known to be committed. It
    uses no space on the data directory's disk if `work_parent` is on another disk. For `salvages`, see
    StoppedMember.

    Raises StorageError (also if no member ever used the directory, or one is running), StateError, OSError.
    """
    if problem := interruption(data_dir):
        raise StorageError(problem)
    if not DataDirectory.is_used(data_dir):
        raise StorageError(f"{data_dir} is not the data directory of a member")
    try:
        locked = DataDirectory.open(data_dir)
    except DataDirectoryLocked as error:
        raise StorageError(f"process {error.holder or '?'} is using {data_dir}: stop it first") from error
    with closing(locked) as directory:
        found = inspect_directory(directory.path, disk=directory.disk)
        with (
            tempfile.TemporaryDirectory(prefix=work_prefix, dir=work_parent) as work,
            tempfile.TemporaryDirectory(prefix="state-", dir=work) as copy,
            closing(
                StoppedMember(
                    found,
                    read_base(data_dir),
                    copy,
                    has_log=has_log,
                    is_only_committed=is_served and not is_only_voter(found),
                    link=os.symlink if is_served else os.link,
                    salvages=salvages,
                )
            ) as member,
        ):
            yield Stopped(member, found, work)
