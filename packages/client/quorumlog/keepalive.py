"""TCP keepalive, for every connection that is accepted or dialled.

NAT gateways and firewalls forget a quiet connection, some after a minute, and then drop its packets silently.
The probes prevent that, and end a connection whose other host is gone. The defaults are Go's.
"""

from __future__ import annotations

import contextlib
import socket
from typing import Final

INTERVAL_S: Final = 15
"""The idle time before the first probe, and the time between probes."""


def enable_keepalive(connected: socket.socket, probes_max: int = 9) -> None:
    """Probe the connection while it is quiet, and close it after `probes_max` unanswered probes."""
    options = {
        "TCP_KEEPIDLE": INTERVAL_S,
        "TCP_KEEPALIVE": INTERVAL_S,  # macOS's name for the idle time
        "TCP_KEEPINTVL": INTERVAL_S,
        "TCP_KEEPCNT": probes_max,
    }
    with contextlib.suppress(OSError):  # it is a UNIX socket, or closed already
        connected.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for name, value in options.items():
            if hasattr(socket, name):
                connected.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)
