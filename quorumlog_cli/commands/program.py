"""Runs a program while a resource, such as a lock, is held."""

from __future__ import annotations

import shutil
import signal
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING

from quorumlog_cli.console.exits import Exit, UsageError, complain

if TYPE_CHECKING:
    import asyncio


def check_program(program: Sequence[str]) -> None:
    """Raise UsageError if the given program does not exist."""
    if program and shutil.which(program[0]) is None:
        raise UsageError(f"there is no program {program[0]!r}")


class Interrupts:
    """Signal handling for a command that must release a resource before it exits. Within the `with` block,
    Ctrl-C, SIGTERM and SIGHUP cancel the task."""

    def __enter__(self) -> Interrupts:
        import asyncio

        task = asyncio.current_task()
        assert task is not None
        self._loop = task.get_loop()
        self._on_termination: Callable[[], object] = task.cancel
        # A shell's background job ignores SIGINT, and nohup ignores SIGHUP. Let the program inherit that.
        handled = (
            each for each in (signal.SIGINT, signal.SIGHUP) if signal.getsignal(each) != signal.SIG_IGN
        )
        self._numbers = (signal.SIGTERM, *handled)
        for number in self._numbers:
            self._loop.add_signal_handler(number, task.cancel if number == signal.SIGINT else self._terminate)
        return self

    def _terminate(self) -> None:
        self._on_termination()

    def __exit__(self, *_: object) -> None:
        for number in self._numbers:
            self._loop.remove_signal_handler(number)

    def termination_event(self) -> asyncio.Event:
        """Return an event that SIGTERM and SIGHUP set from now on, instead of cancelling the task."""
        import asyncio

        terminated = asyncio.Event()
        self._on_termination = terminated.set
        return terminated

    async def run_program(
        self, program: Sequence[str], command: str, variables: Mapping[bytes, bytes]
    ) -> Exit:
        """Run a program with extra environment variables, for `quorumlog COMMAND`.

        On SIGTERM or SIGHUP, the program is sent SIGTERM and given time to stop its own children. Any that
        remain are then terminated, as they are if a signal kills the program. If the task is cancelled, all
        processes are terminated immediately, so that none is running when another client takes the lock.
        """
        from quorumlog_cli.commands.descendants import Descendants

        def terminate() -> None:
            terminated.set()
            descendants.find()
            with suppress(ProcessLookupError):
                process.terminate()

        terminated, status = self.termination_event(), None
        with Descendants(variables) as descendants:
            try:
                process = await descendants.start(program)
                self._on_termination = terminate
                if terminated.is_set():  # while the program was starting
                    terminate()
                status = await process.wait()
            finally:
                if status is None or status < 0 or terminated.is_set():
                    await descendants.terminate_all()
        if status:
            complain(f"quorumlog {command}", f"{program[0]} exited with status {status}")
            return Exit.AFTERWARDS
        return Exit.OK
