"""The CPU time of other processes."""

from __future__ import annotations

import os
from pathlib import Path


class MemberDied(Exception):
    """A measured process died, so further figures would be those of a smaller system."""


def cpu_s(pid: int, *, with_ended_children: bool = False) -> float:
    """Return the user and system time of all threads of a process, in seconds. Raises MemberDied."""
    # Count the fields after the name in parentheses, which may contain spaces. utime and stime are 14 and 15,
    # and 16 and 17 are those of its children that have ended.
    try:
        fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    except OSError:
        raise MemberDied(f"process {pid} ended") from None
    return sum(map(int, fields[11 : 15 if with_ended_children else 13])) / os.sysconf("SC_CLK_TCK")
