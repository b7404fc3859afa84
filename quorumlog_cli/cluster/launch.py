"""Starts a node's process, checks that the file system is suitable, and reads the node's log."""

import errno
import os
import socket
import subprocess
import sys
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Final

from quorumlog_cli.cluster.node import ClusterError, Node
from quorumlog_cli.cluster.record import Cluster
from quorumlog_cli.cluster.shadowing import without_shadowing_paths
from quorumlog_server.environment import plain_setting, without_etcd_variables
from quorumlog_server.faults.client import socket_path

LAST_LINES_MAX: Final = 12
_START_MARKER: Final = " quorumlog.cluster: starting "
_UNSUPPORTED: Final = (errno.EOPNOTSUPP, errno.ENOTSUP, errno.EPERM)
"""EOPNOTSUPP comes from Windows drives in WSL, and EPERM from Linux file systems without special files."""


def launch(cluster: Cluster, node: Node, environ: Mapping[str, str]) -> None:
    """Start a node, and write its pid file. The node outlives this process."""
    node.home.mkdir(exist_ok=True)
    command = [*serve_command(cluster, node), *label_flags(node, environ)]
    with node.log.open("ab") as log:
        log.write(f"{_start_marker(node)}\n".encode())
        log.flush()
        # In its own session, the node survives Ctrl-C and a terminal hangup.
        process = subprocess.Popen(
            command,
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            env=without_shadowing_paths(without_etcd_variables(environ)),
            start_new_session=True,
        )
    node.write_pid(process.pid)


def last_log_lines(node: Node) -> list[str]:
    """Return the last lines that the node logged since it was last started."""
    lines = node.log.read_text(errors="replace").splitlines() if node.log.exists() else []
    starts = [number for number, line in enumerate(lines) if _START_MARKER in line]
    return lines[starts[-1] + 1 if starts else 0 :][-LAST_LINES_MAX:]


def _start_marker(node: Node) -> str:
    """Return the log line that marks a start, even if the process dies before it logs anything."""
    import logging  # imported late: it is slow, and most commands start no node

    from quorumlog_server.log_lines import LineFormatter

    fields = {"name": "quorumlog.cluster", "levelname": "INFO", "msg": f"starting {node.name}"}
    return LineFormatter().format(logging.makeLogRecord(fields))


def serve_command(cluster: Cluster, node: Node) -> list[str]:
    # Initial nodes always get the original member list; nodes added later get the current list.
    joins = node.number in cluster.joined
    members = cluster.nodes if joins else [cluster.node(number) for number in range(1, cluster.size + 1)]
    flags = {
        **member_flags(node, members, cluster.token, joins=joins),
        "--listen-coordinator-urls": node.coordinator_url,
        "--participant-allow": "127.0.0.0/8,[::1]",
    }
    # -P keeps a directory named quorumlog in the working directory from shadowing the package.
    program = [sys.executable, "-P", "-m", "quorumlog", "serve", "--enable-fault-injection"]
    return [*program, *(word for flag in flags.items() for word in flag)]


def member_flags(member: Node, members: Iterable[Node], token: str, *, joins: bool) -> dict[str, str]:
    """Return the flags that make a server one of `members`. etcd takes the same flags."""
    return {
        "--name": member.name,
        "--data-dir": str(member.data_dir),
        "--listen-client-urls": member.client_url,
        "--advertise-client-urls": member.client_url,
        "--listen-peer-urls": member.peer_url,
        "--initial-advertise-peer-urls": member.peer_url,
        "--initial-cluster": initial_cluster(members),
        "--initial-cluster-token": token,
        "--initial-cluster-state": "existing" if joins else "new",
    }


def label_flags(node: Node, environ: Mapping[str, str]) -> list[str]:
    """Return the node's --labels flag, if any. QUORUMLOG_CLUSTER_LABELS holds one word per node."""
    words = (plain_setting(environ, "QUORUMLOG_CLUSTER_LABELS") or "").split()
    return ["--labels", words[node.number - 1]] if node.number <= len(words) else []


def initial_cluster(members: Iterable[Node]) -> str:
    return ",".join(f"{member.name}={member.peer_url}" for member in members)


def check_sockets(directory: Path) -> None:
    """Check that the file system supports Unix sockets, which nodes need for fault injection.

    Raises ClusterError if it does not. Other errors, such as a full disk, are for the nodes to report.
    """
    try:
        with socket.socket(socket.AF_UNIX) as probe, socket_path(str(directory)) as path:
            probe.bind(path)
            os.unlink(path)
    except OSError as error:
        if error.errno in _UNSUPPORTED:
            raise ClusterError(
                f"the nodes need Unix sockets, which the file system of {directory} does not support "
                f"({error.strerror}). This happens on a Windows drive in WSL, and in some shared folders. "
                'Choose a directory elsewhere: export QUORUMLOG_CLUSTER_DIR="$HOME/quorumlog-cluster"'
            ) from None
