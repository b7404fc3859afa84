"""The CPU time of other processes."""

import psutil


class MemberDied(Exception):
    """A measured process died, so further figures would describe a smaller system."""


def cpu_s(pid: int, *, with_ended_children: bool = False) -> float:
    """Return the user and system time of all threads of a process, in seconds. Raises MemberDied."""
    try:
        times = psutil.Process(pid).cpu_times()
    except psutil.NoSuchProcess:
        raise MemberDied(f"process {pid} has exited") from None
    children_s = times.children_user + times.children_system if with_ended_children else 0.0
    return float(times.user + times.system + children_s)
