"""Checks whether a port is taken. It imports little, since `quorumlog get` needs it."""

from __future__ import annotations

import socket
from typing import Final

_TIMEOUT_S: Final = 1.0


def is_listening(port: int) -> bool:
    """Return whether a process listens at this port of 127.0.0.1. Nothing is sent to it."""
    with socket.socket() as probe:
        probe.settimeout(_TIMEOUT_S)
        try:
            probe.connect(("127.0.0.1", port))
        except OSError as error:
            return isinstance(error, TimeoutError)  # its backlog is full
        return bool(probe.getsockname()[1] != port)  # TCP lets a socket connect to itself
