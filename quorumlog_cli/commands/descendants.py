"""Finds and ends all processes that a program has started, also those whose parent has exited.

A process group would be simpler. But a program in a group of its own cannot prompt for a password, and a
supervisor that kills the command's group would miss it.

Linux hands the orphans to this process, which becomes a *subreaper*. Other systems hand them to init, so
there they are recognized by the variables that they have inherited from the program.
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
"""A process that has not exited by then is killed, because another one may hold the lock."""
POLL_S: Final = 0.05

_PR_SET_CHILD_SUBREAPER: Final = 36


class Descendants:
    """A program and all its descendants. Start it within the `with` block."""

    def __init__(self, variables: Mapping[bytes, bytes]) -> None:
        """Prepare to add `variables` to the program's environment. They must be unique to this run."""
        self._variables = {os.fsdecode(name): os.fsdecode(value) for name, value in variables.items()}
        self._others = set(psutil.Process().children(recursive=True))
        """What this process had started before `exec`, such as the `tee` of a shell's redirection."""
        self._known: list[psutil.Process] = []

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
        except (OSError, ValueError) as error:  # ValueError: no variable can hold a zero byte
            raise UsageError(f"{program[0]} cannot be run: {error}") from None
        asyncio.get_running_loop().add_signal_handler(signal.SIGCHLD, self._reap, process.pid)
        return process

    def _reap(self, program_pid: int) -> None:
        """Remove the orphans that have exited. Only asyncio may wait for the program itself."""
        for child in self._children():
            if child.pid != program_pid:
                with suppress(ChildProcessError):
                    os.waitpid(child.pid, os.WNOHANG)

    def find(self) -> list[psutil.Process]:
        """Return the processes that are running, and remember them in case they become orphans."""
        found: dict[psutil.Process, None] = {}  # parents first, so that no script starts its next command
        for root in (*self._children(), *self._known, *self._with_variables()):
            if root not in found:
                with suppress(psutil.NoSuchProcess):
                    found |= dict.fromkeys((root, *root.children(recursive=True)))
        self._known = list(filter(_is_running, found))
        return self._known

    async def end(self) -> None:
        """Terminate all processes, and kill those that remain after TERMINATE_S_MAX or a cancellation.

        Return or raise only when all have ended, also those that this user may not signal.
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
        return [child for child in psutil.Process().children() if child not in self._others]

    def _with_variables(self) -> Iterator[psutil.Process]:
        for pid in psutil.pids() if self._variables and not self._is_subreaper else ():
            with suppress(psutil.Error, OSError):  # it has ended, or belongs to another user
                process = psutil.Process(pid)
                if self._variables.items() <= process.environ().items():
                    yield process


def _set_subreaper(is_on: bool) -> bool:
    """Return whether the system supports it."""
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
