"""Checks that the file system of a local cluster can hold Unix sockets. Each node needs one, for faults."""

from __future__ import annotations

import errno
import os
import socket
from pathlib import Path
from typing import Final

from quorumlog_cli.cluster.node import ClusterError
from quorumlog_server.faults.client import socket_path

_UNSUPPORTED: Final = (errno.EOPNOTSUPP, errno.ENOTSUP, errno.EPERM)
"""WSL reports the first for a Windows drive, and Linux the last for a file system without special files."""


def check_sockets(directory: Path) -> None:
    """Raises ClusterError if it cannot. Other errors, such as a full disk, are for the nodes to report."""
    try:
        with socket.socket(socket.AF_UNIX) as probe, socket_path(str(directory)) as path:
            probe.bind(path)
            os.unlink(path)
    except OSError as error:
        if error.errno in _UNSUPPORTED:
            raise ClusterError(
                f"the nodes need Unix sockets, and the file system of {directory} has none "
                f"({error.strerror}). That is so on a Windows drive in WSL, and in some shared folders. "
                'Choose a directory elsewhere: export QUORUMLOG_CLUSTER_DIR="$HOME/quorumlog-cluster"'
            ) from None
