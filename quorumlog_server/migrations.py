"""A marker file that records whether a member reads the ETCD_* environment variables.

A directory without it was created by a release that ignored those variables. They may be set for an etcd on
the same host, and must not suddenly move the member to another directory or port. The empty marker file is
therefore created only in a new directory, before its identity file, and never on a restart.
"""

import os
from pathlib import Path
from typing import Final

from quorumlog_server.files import set_aside
from quorumlog_server.files.interrupted import unfinished
from raft import DataDirectory, sync_path

MARKER_NAME: Final = "reads-etcd-variables"


def mark(data_dir: str) -> None:
    """Create the marker in a directory that is about to get its identity. Raises OSError."""
    Path(data_dir, MARKER_NAME).touch(0o600)
    sync_path(data_dir)


def has_member(data_dir: str) -> bool:
    is_between_members = unfinished(data_dir) is not None or bool(set_aside.directories(data_dir))
    return DataDirectory.is_used(data_dir) or is_between_members


def ignores_variables(data_dir: str) -> bool:
    """Return whether this directory has a member, but no marker."""
    return has_member(data_dir) and not os.path.lexists(os.path.join(data_dir, MARKER_NAME))
