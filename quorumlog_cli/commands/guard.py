"""The guard: the parent process of a program under a lock, which ends it before the lock's lease expires.

The command cannot ensure that, since it may be killed or paused. The guard starts the program in the
command's process group, where the terminal reaches it, and then leaves that group, so that it survives a
SIGKILL of all of it.

They exchange lines of JSON over a socket, each with a name and a value. The command's first is `start`, with
the fields of `Job`. Then it sends:

    deadline    the lease lasts at least until this time, on the clock `now_s`
    terminate   send SIGTERM to the program alone
    end         end the program and its descendants, with SIGKILL after this many seconds
    leave       exit, and let the descendants run

The guard sends `error` if the program cannot be run, `status` when it has exited, and `expiring` if it ends
the program because the lease was not renewed.
"""

import json
import os
import select
import signal
import socket
import subprocess
import sys
import time
from contextlib import suppress
from math import inf
from typing import Any, Final, NamedTuple

from quorumlog_cli.commands.descendants import POLL_S, Descendants, send_signal

TERMINATE_S_MAX: Final = 5.0
"""The grace period between SIGTERM and SIGKILL, if the lease lasts that long."""
KILL_S: Final = 0.2
"""How long before the lease's end the processes get SIGKILL, since finding and killing them takes time."""

SIGNALS: Final = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
"""The signals that only the command acts on. They are blocked while the guard starts."""


class Job(NamedTuple):
    program: list[str]
    variables: dict[str, str]
    deadline: float
    """When the lease ends, unless it is renewed. Infinite if the program needs no lease."""
    notice_s: float
    """How long before the deadline the program gets SIGTERM."""


def now_s() -> float:
    """Return the time on a clock that all processes share, and that also runs during a suspend."""
    return time.clock_gettime(getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))


def encode(name: str, value: object = None) -> bytes:
    return json.dumps([name, value]).encode() + b"\n"


class _Guard:
    def __init__(self, command: socket.socket, job: Job, descendants: Descendants) -> None:
        self._command, self._job, self._descendants = command, job, descendants
        self._deadline = job.deadline
        self._kill_at = inf
        """Finite once the processes have got SIGTERM."""
        self._is_connected = True
        self._is_dismissed = self._must_terminate = False
        self._program: subprocess.Popen[bytes] | None = None
        self._signals = _signal_pipe()

    def run(self) -> None:
        self._obey()
        if not self._is_ending:
            self._start()
        while not self._is_dismissed:
            self._reap()
            if self._must_terminate and self._program:
                self._must_terminate = False
                self._descendants.find()
                with suppress(PermissionError):
                    os.kill(self._program.pid, signal.SIGTERM)
            if self._is_ending:
                if not (running := self._descendants.find_all()):
                    self._reap()
                    return
                if now_s() >= min(self._kill_at, self._deadline - KILL_S):
                    send_signal(signal.SIGKILL, running)
            # The timeout is for the deadline, since a longer one would not count the time of a suspend.
            select.select([self._signals, *[self._command.fileno()] * self._is_connected], [], [], POLL_S)
            with suppress(BlockingIOError):
                os.read(self._signals, 4096)
            self._obey()

    @property
    def _is_ending(self) -> bool:
        return self._kill_at < inf

    def _start(self) -> None:
        try:
            variables = os.environ | self._job.variables
            self._program = subprocess.Popen(self._job.program, env=variables, close_fds=False)
        except (OSError, ValueError) as error:  # ValueError: a variable contains a null byte
            self._report("error", str(error))
        os.setpgid(0, 0)

    def _reap(self) -> None:
        """Reap the program and exited orphans."""
        with suppress(ChildProcessError):
            while (exited := os.waitpid(-1, os.WNOHANG))[0]:
                if self._program and exited[0] == self._program.pid:
                    self._program.returncode = os.waitstatus_to_exitcode(exited[1])
                    self._report("status", self._program.returncode)
                    self._program = None

    def _obey(self) -> None:
        """Follow the orders that have arrived, and check the deadline."""
        while select.select([self._command] * self._is_connected, [], [], 0)[0]:
            match _receive(self._command):
                case "deadline", deadline:
                    self._deadline = deadline
                case "terminate", _:
                    self._must_terminate = True
                case "end", grace_s:
                    self._end(grace_s)
                case "leave", _:
                    self._is_dismissed = not self._is_ending
                case None:  # the command is gone
                    self._is_connected = False
                    if self._deadline == inf:
                        self._is_dismissed = not self._is_ending
                    elif not self._is_dismissed:
                        self._end(TERMINATE_S_MAX)
        if not self._is_ending and now_s() >= self._deadline - self._job.notice_s:
            self._report("expiring")
            self._end(TERMINATE_S_MAX)

    def _end(self, grace_s: float) -> None:
        if not self._is_ending:
            send_signal(signal.SIGTERM, self._descendants.find())
        self._kill_at = min(self._kill_at, now_s() + grace_s)

    def _report(self, name: str, value: object = None) -> None:
        with suppress(OSError):  # the command is gone
            self._command.sendall(encode(name, value))


def _signal_pipe() -> int:
    """Return a descriptor that becomes readable when a child exits."""
    reader, writer = os.pipe()
    for end in reader, writer:
        os.set_blocking(end, False)
    signal.set_wakeup_fd(writer, warn_on_full_buffer=False)
    signal.signal(signal.SIGCHLD, lambda *_: None)
    return reader


def _receive(command: socket.socket) -> Any:
    """Return the next order, or None if the command is gone. Reads no further, so that `select` works."""
    with suppress(ConnectionError), command.makefile("rb", buffering=0) as stream:
        if (line := stream.readline()).endswith(b"\n"):
            return json.loads(line)
    return None


def main() -> None:
    for number in SIGNALS:
        if signal.getsignal(number) != signal.SIG_IGN:
            signal.signal(number, lambda *_: None)  # the program would inherit SIG_IGN
    signal.pthread_sigmask(signal.SIG_UNBLOCK, SIGNALS)
    with socket.socket(fileno=int(sys.argv[1])) as command:
        command.set_inheritable(False)
        if start := _receive(command):
            job = Job(*start[1])
            with Descendants(job.variables) as descendants:
                _Guard(command, job, descendants).run()


if __name__ == "__main__":
    main()
