"""Finds and terminates all descendants of a program, including orphans.

A process group would be simpler, but a program in its own group cannot prompt for a password, and a
supervisor that kills the command's group would miss it.

Linux reparents orphans to this process, which becomes a *subreaper*. Other systems reparent them to init, so
there they are identified by the environment variables that they inherited from the program.
"""

from __future__ import annotations

import asyncio
import ctypes
import os
import signal
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Final

import psutil

from quorumlog_cli.console.exits import UsageError

TERMINATE_S_MAX: Final = 5.0
"""The grace period before SIGKILL. It is limited because another process may already hold the lock."""
POLL_S: Final = 0.05

_PR_SET_CHILD_SUBREAPER: Final = 36


class Descendants:
    """A program and all its descendants. Start it within the `with` block."""

    def __init__(self, variables: Mapping[bytes, bytes]) -> None:
        """Prepare to add `variables` to the program's environment. They must be unique to this run."""
        self._variables = {os.fsdecode(name): os.fsdecode(value) for name, value in variables.items()}
        self._preexisting = set(psutil.Process().children(recursive=True))
        """Children that this process started before `exec`, such as the `tee` of a shell's redirection."""
        self._tracked: list[psutil.Process] = []

    def __enter__(self) -> Descendants:
        self._is_subreaper = _set_subreaper(True)
        return self

    def __exit__(self, *_: object) -> None:
        _set_subreaper(False)
        asyncio.get_running_loop().remove_signal_handler(signal.SIGCHLD)

    async def start(self, program: Sequence[str]) -> asyncio.subprocess.Process:
        """Start the program. Raises UsageError."""
        try:
            process = await asyncio.create_subprocess_exec(*program, env=os.environ | self._variables)
        except (OSError, ValueError) as error:  # ValueError: a variable contains a null byte
            raise UsageError(f"{program[0]} cannot be run: {error}") from None
        asyncio.get_running_loop().add_signal_handler(signal.SIGCHLD, self._reap, process.pid)
        return process

    def _reap(self, program_pid: int) -> None:
        """Reap exited orphans. Only asyncio may wait for the program itself."""
        for child in self._children():
            if child.pid != program_pid:
                with suppress(ChildProcessError):
                    os.waitpid(child.pid, os.WNOHANG)

    def find(self) -> list[psutil.Process]:
        """Return the running processes, and remember them in case they become orphans."""
        processes: dict[psutil.Process, None] = {}  # parents first, so that no script starts its next command
        for root in (*self._children(), *self._tracked, *self._find_by_environment()):
            if root not in processes:
                with suppress(psutil.NoSuchProcess):
                    processes |= dict.fromkeys((root, *root.children(recursive=True)))
        self._tracked = list(filter(_is_running, processes))
        return self._tracked

    async def terminate_all(self) -> None:
        """Terminate all processes, and kill those that remain after TERMINATE_S_MAX or a cancellation.

        Return or raise only once all have exited, including processes that this user may not signal.
        """
        now_s, cancelled = asyncio.get_running_loop().time, None
        kill_at_s = now_s() + TERMINATE_S_MAX
        _send(signal.SIGTERM, self.find())
        while running := self.find() or self.find():  # a scan misses a child whose parent exits meanwhile
            if cancelled or now_s() >= kill_at_s:
                _send(signal.SIGKILL, running)
            try:
                await asyncio.sleep(POLL_S)
            except asyncio.CancelledError as error:
                cancelled = error
        if cancelled:
            raise cancelled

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


def _send(number: signal.Signals, processes: list[psutil.Process]) -> None:
    for process in processes:
        with suppress(psutil.NoSuchProcess, psutil.AccessDenied):
            process.send_signal(number)
