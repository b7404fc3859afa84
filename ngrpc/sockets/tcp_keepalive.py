"""TCP keepalive, for every connection that is accepted or dialled.

NAT gateways and firewalls forget a quiet connection, some after a minute, and then drop its packets silently.
The probes prevent that, and end a connection whose other host is gone. The values are Go's defaults.
"""

from __future__ import annotations

import contextlib
import socket
from typing import Final

INTERVAL_S: Final = 15
"""The idle time before the first probe, and the time between probes."""
PROBES_MAX: Final = 9
"""The connection ends after so many unanswered probes."""

_OPTIONS: Final = {
    "TCP_KEEPIDLE": INTERVAL_S,
    "TCP_KEEPALIVE": INTERVAL_S,  # macOS's name for the idle time
    "TCP_KEEPINTVL": INTERVAL_S,
    "TCP_KEEPCNT": PROBES_MAX,
}


def enable_keepalive(connected: socket.socket) -> None:
    with contextlib.suppress(OSError):  # it is a UNIX socket, or closed already
        connected.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for name, value in _OPTIONS.items():
            if hasattr(socket, name):
                connected.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)
