"""TCP keepalive, for every connection that is accepted or dialled.

NAT gateways and firewalls forget idle connections, some after a minute, and then silently drop their packets.
Probes prevent that, and close connections whose peer is gone. The defaults match Go's.
"""

import contextlib
import socket
from typing import Final

INTERVAL_S: Final = 15
"""The idle time before the first probe, and the time between probes."""


def enable_keepalive(connected: socket.socket, probes_max: int = 9) -> None:
    """Probe the connection while it is idle, and close it after `probes_max` unanswered probes."""
    options = {
        "TCP_KEEPIDLE": INTERVAL_S,
        "TCP_KEEPALIVE": INTERVAL_S,  # macOS's name for the idle time
        "TCP_KEEPINTVL": INTERVAL_S,
        "TCP_KEEPCNT": probes_max,
    }
    with contextlib.suppress(OSError):  # a UNIX socket, or already closed
        connected.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for name, value in options.items():
            if hasattr(socket, name):
                connected.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)
