"""Finds free ports, and identifies the process that holds a busy port.

`port_block` finds free ports and claims them for this process. Binding port 0, closing the socket and
passing the number on is racy: the kernel assigns ports for outgoing connections from the same range, and
may reuse a closed port immediately. Blocks therefore lie below that range (32768 and up on Linux:
ip_local_port_range). A block is claimed by binding the UDP port with its first number. Only one process can
hold that port, and the kernel frees it however the process exits.
"""

import random
import socket
from collections.abc import Iterable
from contextlib import suppress
from typing import Final

from quorumlog_cli.cluster.node import ClusterError, Node
from quorumlog_cli.cluster.numbering import COORDINATOR_PORT_VARIABLE, PORT_VARIABLE, is_listening

COMMAND_CHARACTERS_MAX: Final = 150

BLOCK_PORTS: Final = 100
"""The number of ports in a block, which is enough for any local cluster."""
RANGE: Final = range(10_000, 32_000)


def check_ports(nodes: Iterable[Node]) -> None:
    """Check that no other process is listening on these nodes' ports. Raises ClusterError."""
    for node in nodes:
        for port, variable in (
            (node.client_port, PORT_VARIABLE),
            (node.peer_port, PORT_VARIABLE),
            (node.coordinator_port, COORDINATOR_PORT_VARIABLE),
        ):
            if is_listening(port):
                raise ClusterError(
                    f"port {port}, which {node.name} needs, is taken. Choose another with {variable}, or "
                    f"stop {_describe_listener(port)}"
                )


def _describe_listener(port: int) -> str:
    """Describe the process listening on `port`, as "pid 4711: command"."""
    import psutil

    for process in psutil.process_iter():  # on macOS, only root may list all connections at once
        with suppress(psutil.Error):  # it exited, or belongs to another user
            sockets = process.net_connections("tcp")
            if any(sock.status == psutil.CONN_LISTEN and sock.laddr.port == port for sock in sockets):
                return f"pid {process.pid}: {' '.join(process.cmdline())[:COMMAND_CHARACTERS_MAX]}"
    return "a process of another user"


def port_block() -> int:
    """Return the first of BLOCK_PORTS consecutive free ports, which stay claimed until this process exits."""
    first, claim = claim_port_block()
    claim.detach()
    return first


def claim_port_block() -> tuple[int, socket.socket]:
    """Return the first of BLOCK_PORTS consecutive free loopback ports, and the socket that claims them."""
    for first in random.SystemRandom().sample(RANGE[::BLOCK_PORTS], len(RANGE) // BLOCK_PORTS):
        claim = socket.socket(type=socket.SOCK_DGRAM)
        with suppress(OSError):  # already claimed
            claim.bind(("127.0.0.1", first))
            if all(is_free(port) for port in range(first, first + BLOCK_PORTS)):
                return first, claim
        claim.close()
    raise OSError(f"found no {BLOCK_PORTS} consecutive free ports from {RANGE.start} to {RANGE.stop - 1}")


def is_free(port: int) -> bool:
    with socket.socket() as probe:
        # Like a server, ignore lingering connections from an earlier process.
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind(("127.0.0.1", port))
        except OSError:
            return False
        return True
