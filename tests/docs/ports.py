"""Replaces the fixed ports of pages and examples by free ones, so that tests touch no other process."""

import re
import socket

from quorumlog_cli.cluster.numbering import FIRST_COORDINATOR_PORT, FIRST_PORT, PORTS_PER_NODE, SIZE_MAX
from quorumlog_cli.cluster.ports import BLOCK_PORTS
from tests.support.ports import free_port, port_block

_PORT = re.compile(r"(127\.0\.0\.1:|localhost:|\bport[= ]|_PORT=)(\d{4,5})\b(?!-\d)")
"""Ranges of ports stay as they are: nobody listens on one."""
_LISTENS = re.compile(r'(?:\bport[= ]|"runserver", "127\.0\.0\.1:|_port\("127\.0\.0\.1:)(\d{4,5})\b')


class Ports:
    """The ports of one page."""

    def __init__(self) -> None:
        self._free: dict[int, int] = {}
        self._add_cluster(FIRST_PORT)
        for offset in range(0, SIZE_MAX * PORTS_PER_NODE, PORTS_PER_NODE):
            # A cluster that is not on the default ports has each coordinator two above the client port.
            self._free[FIRST_COORDINATOR_PORT + offset] = self._free[FIRST_PORT] + offset + 2

    def replace(self, text: str) -> str:
        return _PORT.sub(self._replace_one, text)

    def _replace_one(self, found: re.Match[str]) -> str:
        prefix, port = found[1], int(found[2])
        if port not in self._free:
            if found.string.endswith("QUORUMLOG_CLUSTER_PORT=", 0, found.end(1)):
                self._add_cluster(port)
            else:
                self._free[port] = free_port()
        return f"{prefix}{self._free[port]}"

    def _add_cluster(self, first: int) -> None:
        block = port_block()
        self._free |= {first + offset: block + offset for offset in range(BLOCK_PORTS)}


def server_ports(code: str) -> list[int]:
    """Return the ports on which a program or a command line starts servers."""
    return [int(port) for port in _LISTENS.findall(code)]


def is_listening(port: int) -> bool:
    with socket.socket() as client:
        return client.connect_ex(("127.0.0.1", port)) == 0
