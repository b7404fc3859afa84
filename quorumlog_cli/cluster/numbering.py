"""Port numbering for a local cluster. Keep the imports light: `quorumlog get` loads this module."""

import re
import socket
from collections.abc import Mapping
from typing import Final

from quorumlog_cli.console.exits import UsageError
from quorumlog_server.environment import plain_setting

SIZE_MAX: Final = 9
"""The maximum size of a local cluster: node numbers are single digits."""

FIRST_PORT: Final = 2379
FIRST_COORDINATOR_PORT: Final = 36789
PORTS_PER_NODE: Final = 10

PORT_VARIABLE: Final = "QUORUMLOG_CLUSTER_PORT"
COORDINATOR_PORT_VARIABLE: Final = "QUORUMLOG_COORDINATOR_PORT"
_TIMEOUT_S: Final = 1.0


def read_port(environ: Mapping[str, str], name: str) -> int | None:
    """Return the base port in the variable `name`, or None if it is unset. Raises UsageError."""
    text = plain_setting(environ, name)
    if text is None or text.startswith("tcp://"):  # Kubernetes sets this for a service of the same name
        return None
    range_size = PORTS_PER_NODE * SIZE_MAX
    if not re.fullmatch(r"[1-9][0-9]{0,4}", text, re.ASCII) or int(text) + range_size > 65535:
        raise UsageError(f"{name} is not a port with {range_size} more above it: {text}")
    return int(text)


def default_coordinator_port(client_port: int) -> int:
    """Return the default base port for distributed transactions."""
    return FIRST_COORDINATOR_PORT if client_port == FIRST_PORT else client_port + 2


def is_listening(port: int) -> bool:
    """Return whether a process is listening on this port of 127.0.0.1. Nothing is sent to it."""
    with socket.socket() as probe:
        probe.settimeout(_TIMEOUT_S)
        try:
            probe.connect(("127.0.0.1", port))
        except OSError as error:
            return isinstance(error, TimeoutError)  # a timeout means a listener whose backlog is full
        return bool(probe.getsockname()[1] != port)  # TCP lets a socket connect to itself
