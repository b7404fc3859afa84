"""Standard streams that the parent process has closed."""

from __future__ import annotations

import os


def occupy_standard_streams() -> None:
    """Open /dev/null in place of each closed standard stream. Call this before anything else.

    The next file that is opened gets the lowest free descriptor. If a log segment got number 2, it would
    receive what C libraries write to standard error. If an epoll descriptor got number 1, `drop_output`
    would replace it, and gRPC would abort the process. Python's own `sys.stdin`, `sys.stdout` and
    `sys.stderr` stay None.
    """
    for number in range(3):
        try:
            os.fstat(number)
        except OSError:
            # This is the lowest free number: all below are open by now.
            os.open(os.devnull, os.O_RDWR)
