"""Reports this member's state to the service manager, usually systemd.

A unit with `Type=notify` counts as started only after `READY=1`. The protocol is one datagram to the socket
named by the NOTIFY_SOCKET variable; see sd_notify(3). Without the variable, nothing is sent.
"""

import logging
import os
import socket
from typing import Final

logger = logging.getLogger("quorumlog.serve")

_SEND_S_MAX: Final = 1.0
"""The send timeout. Sending blocks the event loop, but a healthy service manager reads immediately."""


def notify(state: str) -> None:
    """Send assignments like `READY=1`, one per line. A failure is only logged: the member keeps serving."""
    address = os.environ.get("NOTIFY_SOCKET")
    if not address:
        return
    if address.startswith("@"):  # an abstract socket, which has no file
        address = f"\0{address[1:]}"
    try:
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
            manager.settimeout(_SEND_S_MAX)
            manager.connect(address)
            manager.sendall(state.encode())
    except OSError as error:
        logger.warning("cannot send %r to the service manager: %s", state, error)
