"""Runs a program while a resource, such as a lock, is held."""

from __future__ import annotations

import os
import shutil
import signal
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

from quorumlog_cli.console.exits import Exit, UsageError, complain

if TYPE_CHECKING:
    import asyncio

    from kvstore.client.lock import Lock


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
        self, program: Sequence[str], command: str, lock: Lock | None = None, ttl_s: float = 0
    ) -> Exit:
        """Run a program for `quorumlog COMMAND`. It ends before `lock`, whose lease has the TTL `ttl_s`.

        On SIGTERM or SIGHUP, the program is sent SIGTERM and given time to stop its own children. Any that
        remain are then terminated, as they are if a signal kills the program. If the task is cancelled, all
        processes are terminated immediately. Raises UsageError and LeaseLost.
        """
        from quorumlog_cli.commands.guarded_program import GuardedProgram

        prefix = f"QUORUMLOG_{command.upper()}"
        variables = (
            {f"{prefix}_KEY": os.fsdecode(lock.key), f"{prefix}_TOKEN": str(lock.token)} if lock else {}
        )
        guarded = GuardedProgram(program, variables, lock, ttl_s)
        self._on_termination = guarded.terminate
        if status := await guarded.run():
            complain(f"quorumlog {command}", f"{program[0]} exited with status {status}")
            return Exit.AFTERWARDS
        return Exit.OK
