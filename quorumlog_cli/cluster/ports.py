"""Who holds a port, and which ports are free.

Before a node starts, `check_ports` names any process that holds one of its ports.

`port_block` finds free ports, and claims them for this process. Asking the kernel for a port, closing it and
passing its number on is a race: the kernel takes ports for outgoing connections from the same range, and
gives a closed one to whoever asks next. So these ports are below that range (32768 and up on Linux:
ip_local_port_range). Each block is claimed by the name of an abstract UNIX socket, which only one process can
have, and which the kernel frees however that process ends.
"""

from __future__ import annotations

import os
import random
import socket
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Final

from quorumlog_cli.cluster.node import ClusterError, Node
from quorumlog_cli.cluster.settings import COORDINATOR_PORT_VARIABLE, PORT_VARIABLE

COMMAND_CHARACTERS_MAX: Final = 150
_LISTENING: Final = "0A"

BLOCK_PORTS: Final = 100
"""The ports in a block: as many as a local cluster may use."""
RANGE: Final = range(10_000, 32_000)


def check_ports(nodes: Iterable[Node]) -> None:
    """Raises ClusterError if another process listens at a port that one of the nodes needs."""
    held = dict(_listeners())
    for node in nodes:
        for port, variable in (
            (node.client_port, PORT_VARIABLE),
            (node.peer_port, PORT_VARIABLE),
            (node.coordinator_port, COORDINATOR_PORT_VARIABLE),
        ):
            if port in held:
                raise ClusterError(
                    f"port {port}, which {node.name} needs, is taken. Choose another with {variable}, or end "
                    f"{_holder(held[port])}"
                )


def _listeners() -> Iterator[tuple[int, str]]:
    """Yield each port at which somebody listens, with the inode of the socket."""
    for table in ("/proc/net/tcp", "/proc/net/tcp6"):
        if os.path.exists(table):
            for line in Path(table).read_text().splitlines()[1:]:
                fields = line.split()
                if fields[3] == _LISTENING:
                    yield int(fields[1].rpartition(":")[2], 16), fields[9]


def _holder(inode: str) -> str:
    """Return "pid 4711: command" of the process that has the socket."""
    for process in Path("/proc").glob("[0-9]*"):
        try:
            if any(os.readlink(file) == f"socket:[{inode}]" for file in (process / "fd").iterdir()):
                command = (process / "cmdline").read_bytes().replace(b"\0", b" ").decode(errors="replace")
                return f"pid {process.name}: {command.strip()[:COMMAND_CHARACTERS_MAX]}"
        except OSError:  # it has ended, or belongs to another user
            continue
    return "a process of another user"


def port_block() -> int:
    """Return the first of BLOCK_PORTS free ports in a row, on loopback."""
    for first in random.sample(RANGE[::BLOCK_PORTS], len(RANGE) // BLOCK_PORTS):
        claim = socket.socket(socket.AF_UNIX)
        try:
            claim.bind(f"\0quorumlog-test-ports-{first}")
        except OSError:
            claim.close()
            continue
        claim.detach()  # it stays open, and the ports claimed, until this process ends
        if all(is_free(port) for port in range(first, first + BLOCK_PORTS)):
            return first
    raise OSError(f"no {BLOCK_PORTS} free ports in a row from {RANGE.start} to {RANGE.stop - 1}")


def is_free(port: int) -> bool:
    with socket.socket() as probe:
        # As servers do: connections of a former process that linger do not count.
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind(("127.0.0.1", port))
        except OSError:
            return False
        return True
