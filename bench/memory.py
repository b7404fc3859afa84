"""Reads the memory usage of a process."""

from pathlib import Path


def rss_mib(pid: int, field: str = "VmRSS") -> float:
    """Return the resident size of a process, or another `field` of its status, in MiB."""
    for line in Path(f"/proc/{pid}/status").read_text().splitlines():
        if line.startswith(f"{field}:"):
            return round(int(line.split()[1]) / 1024, 1)
    return 0.0
