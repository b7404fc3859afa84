"""How much memory this process may use."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path


def memory_limit_bytes(root: Path = Path("/")) -> int:
    """Return the machine's memory, or the limit of a container or service (a cgroup) if that is lower."""
    limits = [os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")]
    cgroups = root / "sys/fs/cgroup"
    files = [cgroups / "memory/memory.limit_in_bytes"]  # version 1, as a container sees it
    with suppress(OSError):
        for line in (root / "proc/self/cgroup").read_text(errors="replace").splitlines():
            if line.startswith("0::/"):
                own = Path(line.removeprefix("0::/"))
                files += [cgroups / group / "memory.max" for group in (own, *own.parents)]
    for file in files:
        with suppress(OSError, ValueError):  # there is no such file, or it says "max"
            limits.append(int(file.read_bytes()))
    return min(limits)
