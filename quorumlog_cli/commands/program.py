"""Runs a program for as long as something is held, such as a lock."""

from __future__ import annotations

import os
import shutil
import signal
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Final

from quorumlog_cli.console.exits import Exit, UsageError, complain

if TYPE_CHECKING:
    import asyncio
    from asyncio.subprocess import Process

TERMINATE_S_MAX: Final = 5.0
"""A program that has not exited by then is killed, because another process may hold the lock."""


def check_program(program: Sequence[str]) -> None:
    """Raise UsageError if a program is given that does not exist."""
    if program and shutil.which(program[0]) is None:
        raise UsageError(f"there is no program {program[0]!r}")


async def run_program(program: Sequence[str], command: str, variables: Mapping[bytes, bytes]) -> Exit:
    """Run a program with further variables in its environment, for `quorumlog COMMAND`. Terminate it if this
    task is cancelled.

    SIGTERM is passed on. If it ended this process, the program would continue after others have the lock.
    """
    import asyncio

    with sigterm_event() as terminated:  # it may arrive while the program starts
        try:
            process = await asyncio.create_subprocess_exec(*program, env={**os.environb, **variables})
        except (OSError, ValueError) as error:  # ValueError: no variable can hold a zero byte
            raise UsageError(f"{program[0]} cannot be run: {error}") from None
        try:
            asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, process.terminate)
            if terminated.is_set():
                with suppress(ProcessLookupError):
                    process.terminate()
            status = await process.wait()
        finally:
            await _end(process)
    if status:
        complain(f"quorumlog {command}", f"{program[0]} ended with status {status}")
        return Exit.AFTERWARDS
    return Exit.OK


async def _end(process: Process) -> None:
    import asyncio

    if process.returncode is None:
        with suppress(ProcessLookupError):
            process.terminate()
            try:
                async with asyncio.timeout(TERMINATE_S_MAX):
                    await process.wait()
            except TimeoutError:
                process.kill()
                await process.wait()


def take_sigterm_for_ctrl_c() -> None:
    """Let SIGTERM end this command in the same orderly way as Ctrl-C, until `sigterm_event` takes over."""
    import asyncio

    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, signal.raise_signal, signal.SIGINT)


@contextmanager
def sigterm_event() -> Iterator[asyncio.Event]:
    """Return an event that SIGTERM sets, instead of ending this process: so it can first give up what it
    holds. Ctrl-C cancels the task."""
    import asyncio

    loop, terminated = asyncio.get_running_loop(), asyncio.Event()
    loop.add_signal_handler(signal.SIGTERM, terminated.set)
    try:
        yield terminated
    finally:
        loop.remove_signal_handler(signal.SIGTERM)
