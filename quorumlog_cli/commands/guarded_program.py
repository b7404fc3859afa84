"""The command's side of a program that runs under a guard process. guard.py has the protocol."""

from __future__ import annotations

import asyncio
import json
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Sequence
from contextlib import suppress
from math import inf
from typing import TYPE_CHECKING, Any, Final

from kvstore.client import LeaseLost
from quorumlog_cli.commands import guard
from quorumlog_cli.commands.descendants import POLL_S, Descendants
from quorumlog_cli.console.exits import UsageError

if TYPE_CHECKING:
    from kvstore.client.lock import Lock

NOTICE_SHARE: Final = 0.25
"""The last part of a TTL, in which the program can clean up. A longer one would end it during a failover."""


class GuardedProgram:
    """One run of a program, which ends with all its descendants before `lock` does."""

    def __init__(
        self, program: Sequence[str], variables: dict[str, str], lock: Lock | None, ttl_s: float
    ) -> None:
        self._lock = lock
        notice_s = min(ttl_s * NOTICE_SHARE, guard.TERMINATE_S_MAX)
        self._job = guard.Job([*program], variables, self._deadline(), notice_s)
        self._orders = bytearray(guard.encode("start", self._job))
        self._reports: dict[str, Any] = {}
        self._is_terminated = False

    def terminate(self) -> None:
        """Send SIGTERM to the program. Its descendants are ended after it."""
        self._is_terminated = True
        self._orders += guard.encode("terminate")

    async def run(self) -> int:
        """Return the program's exit status. A cancellation ends all processes, and a second one kills them.

        Raises UsageError and LeaseLost.
        """
        ours, theirs = socket.socketpair()
        with ours, Descendants(self._job.variables) as descendants:
            with theirs:
                process = _start_guard(theirs)
            try:
                await self._converse(ours)
            finally:
                ours.close()
                if process.wait():  # the guard was killed, and this process has inherited its children
                    descendants.kill_all()
        if self._lock and "expiring" in self._reports:
            raise LeaseLost(self._lock.lease_id)
        if "error" in self._reports:
            raise UsageError(f"{self._job.program[0]} cannot be run: {self._reports['error']}")
        return int(self._reports.get("status", -signal.SIGKILL))

    async def _converse(self, connection: socket.socket) -> None:
        """Send orders and read reports until the guard exits, even if the task is cancelled."""
        connection.setblocking(False)
        received, cancelled, deadline, is_decided = b"", None, self._job.deadline, False
        while True:
            if abs((current := self._deadline()) - deadline) > POLL_S and not self._orders:
                self._orders += guard.encode("deadline", deadline := current)
            if self._reports.keys() & {"status", "error"} and not is_decided:
                is_decided = True
                has_exited = self._reports.get("status", 0) >= 0 and not self._is_terminated
                self._orders += guard.encode("leave" if has_exited else "end", guard.TERMINATE_S_MAX)
            with suppress(OSError):  # the guard is not reading yet, or no longer
                del self._orders[: connection.send(self._orders) if self._orders else 0]
            try:
                data = connection.recv(4096)
            except BlockingIOError:
                try:
                    await _readable(connection, POLL_S / 2)
                except asyncio.CancelledError as error:
                    self._orders += guard.encode("deadline", deadline := self._deadline())
                    self._orders += guard.encode("end", 0 if cancelled else guard.TERMINATE_S_MAX)
                    cancelled = error
                continue
            except ConnectionError:  # it has exited without reading all orders
                break
            if not data:
                break
            *lines, received = (received + data).split(b"\n")
            self._reports.update(map(json.loads, lines))
        if cancelled:
            raise cancelled

    def _deadline(self) -> float:
        return guard.now_s() + self._lock.remaining_s if self._lock else inf


async def _readable(connection: socket.socket, timeout_s: float) -> None:
    loop, is_readable = asyncio.get_running_loop(), asyncio.Event()
    loop.add_reader(connection.fileno(), is_readable.set)
    try:
        with suppress(TimeoutError):
            await asyncio.wait_for(is_readable.wait(), timeout_s)
    finally:
        loop.remove_reader(connection.fileno())


def _start_guard(connection: socket.socket) -> subprocess.Popen[bytes]:
    """Start the guard, which passes the descriptors that this process has inherited on to the program."""
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # if it is ignored, the exit status of a child is lost
    connection.set_inheritable(True)
    command = [sys.executable, "-P", "-m", guard.__name__, str(connection.fileno())]
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, guard.SIGNALS)
    try:
        # Without `env`, the program would inherit what `configure_grpcio` has set for this process.
        return subprocess.Popen(command, close_fds=False, env=os.environ)
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
