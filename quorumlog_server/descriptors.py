"""Raises a member's file descriptor limit, and reserves descriptors for its own use.

A member exits if it cannot open its next log file. At startup it therefore raises its limit as far as the
system allows, and neither clients nor idle peer connections may use the last descriptors
(ngrpc.sockets.listener).
"""

import errno
import logging
import os
import resource
from typing import Final

from ngrpc.sockets.listener import descriptors_max

logger = logging.getLogger("quorumlog.serve")

DESCRIPTORS_MAX: Final = 1 << 20
"""The cap on the raised limit. A higher one would only waste system memory."""
DESCRIPTORS_WARNING_THRESHOLD: Final = 1024

RESERVED_MAX: Final = 2048
"""The most descriptors to reserve. LevelDB alone may have a thousand files open."""


def raise_limit() -> None:
    """Raise the limit to the system's maximum. Call it before LevelDB starts, which reads the limit once.

    Shells and service managers set a soft limit of 1,024, though the hard limit may be far higher.
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = DESCRIPTORS_MAX if hard == resource.RLIM_INFINITY else min(hard, DESCRIPTORS_MAX)
    while soft != resource.RLIM_INFINITY and soft < wanted:
        try:
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
            return
        except ValueError:  # macOS reports no hard limit, but rejects more than kern.maxfilesperproc
            wanted //= 2


def reserved_descriptors() -> int:
    """Return how many descriptors clients must leave for files, members and participants.

    This is more than other listeners leave, so that members can still connect when clients cannot.
    """
    return min(descriptors_max() // 2, RESERVED_MAX)


def with_limit_advice(message: str) -> str:
    """Add advice to a message about a lack of descriptors. LevelDB reports that only as text."""
    if os.strerror(errno.EMFILE) not in message or os.strerror(errno.ENFILE) in message:
        return message
    return (
        f"{message}. This process has run out of file descriptors (the limit is {descriptors_max()}): "
        "raise its hard limit (ulimit -Hn, LimitNOFILE=), and start it again"
    )


def warn_if_limit_low() -> None:
    allowed = descriptors_max()
    if allowed < DESCRIPTORS_WARNING_THRESHOLD:
        logger.warning(
            "this member is limited to %d open files and connections, half of them for clients. Raise its "
            "hard limit (ulimit -Hn, LimitNOFILE=)",
            allowed,
        )
