"""Finds and terminates all descendants of a program, including orphans.

A process group would be simpler, but a program in its own group cannot prompt for a password, and a
supervisor that kills the command's group would miss it.

Linux reparents orphans to this process, which becomes a *subreaper*. Other systems reparent them to init, so
there they are identified by the environment variables that they inherited from the program.
"""

import ctypes
import signal
import time
from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Final

import psutil

POLL_S: Final = 0.05

_PR_SET_CHILD_SUBREAPER: Final = 36


class Descendants:
    """A program and all its descendants. Start it within the `with` block."""

    def __init__(self, variables: Mapping[str, str]) -> None:
        """Prepare for a program with `variables` in its environment. They must be unique to this run."""
        self._variables = variables
        self._preexisting = set(psutil.Process().children(recursive=True))
        """Children that this process started before `exec`, such as the `tee` of a shell's redirection."""
        self._tracked: list[psutil.Process] = []

    def __enter__(self) -> Descendants:
        self._is_subreaper = _set_subreaper(True)
        return self

    def __exit__(self, *_: object) -> None:
        _set_subreaper(False)

    def find(self) -> list[psutil.Process]:
        """Return the running processes, and remember them in case they become orphans."""
        processes: dict[psutil.Process, None] = {}  # parents first, so that no script starts its next command
        for root in (*self._children(), *self._tracked, *self._find_by_environment()):
            if root not in processes:
                with suppress(psutil.NoSuchProcess):
                    processes |= dict.fromkeys((root, *root.children(recursive=True)))
        self._tracked = list(filter(_is_running, processes))
        return self._tracked

    def find_all(self) -> list[psutil.Process]:
        """Like `find`, but return nothing only if all have exited."""
        return self.find() or self.find()  # a scan misses a child whose parent exits meanwhile

    def kill_all(self) -> None:
        """Kill all processes, and wait until they have exited, also those that this user may not signal."""
        while running := self.find_all():
            send_signal(signal.SIGKILL, running)
            time.sleep(POLL_S)

    def _children(self) -> list[psutil.Process]:
        return [child for child in psutil.Process().children() if child not in self._preexisting]

    def _find_by_environment(self) -> Iterator[psutil.Process]:
        for pid in psutil.pids() if self._variables and not self._is_subreaper else ():
            with suppress(psutil.Error, OSError):  # it exited, or belongs to another user
                process = psutil.Process(pid)
                if self._variables.items() <= process.environ().items():
                    yield process


def _set_subreaper(is_on: bool) -> bool:
    """Set this process's subreaper flag. Return whether the system supports subreapers."""
    libc = ctypes.CDLL(None)
    return hasattr(libc, "prctl") and libc.prctl(_PR_SET_CHILD_SUBREAPER, ctypes.c_ulong(is_on)) == 0


def _is_running(process: psutil.Process) -> bool:
    try:
        return bool(process.is_running() and process.status() != psutil.STATUS_ZOMBIE)
    except psutil.NoSuchProcess:
        return False


def send_signal(number: signal.Signals, processes: list[psutil.Process]) -> None:
    for process in processes:
        with suppress(psutil.NoSuchProcess, psutil.AccessDenied):
            process.send_signal(number)
