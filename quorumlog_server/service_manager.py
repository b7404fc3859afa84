"""Tells the service manager, usually systemd, what this member does.

A unit with `Type=notify` counts as started only after `READY=1`. The protocol is one datagram to the socket
that the variable NOTIFY_SOCKET names; see sd_notify(3). Without the variable, nothing is sent.
"""

from __future__ import annotations

import logging
import os
import socket
from typing import Final

logger = logging.getLogger("quorumlog.serve")

_SEND_S_MAX: Final = 1.0
"""The event loop waits meanwhile. A service manager that works reads at once."""


def notify(state: str) -> None:
    """Send assignments like `READY=1`, one per line. If that fails, only log it: the member serves anyway."""
    address = os.environ.get("NOTIFY_SOCKET")
    if not address:
        return
    if address.startswith("@"):  # abstract: a name in the kernel, and no file
        address = f"\0{address[1:]}"
    try:
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
            manager.settimeout(_SEND_S_MAX)
            manager.connect(address)
            manager.sendall(state.encode())
    except OSError as error:
        logger.warning("the service manager was not told %r: %s", state, error)
