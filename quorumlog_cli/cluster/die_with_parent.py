"""Executes the given command so that it is killed when the parent process dies.

    python die_with_parent.py PARENT_PID LIFELINE_FD READY_FD HAS_SESSION COMMAND ARGS...

A killed test run cannot clean up after itself, so on Linux this program uses PR_SET_PDEATHSIG. That setting
survives exec, and the command keeps the process id. The signal is sent when the forking *thread* exits, so
start members from the main thread. Other systems use a watchdog process instead, which waits for EOF on
LIFELINE_FD, a pipe whose write end only the parent holds.

This is a separate program because a preexec_fn would run Python between fork and exec, in a process with
gRPC threads. The command inherits only the standard streams, and gets a new session if HAS_SESSION is 1.

exec closes READY_FD, which tells the parent that the guard is in place. Without this handshake, a test could
freeze a member (SIGSTOP) before the guard is set up, and the member would survive the test run.
"""

import ctypes
import os
import select
import signal
import sys

PR_SET_PDEATHSIG = 1
POLL_S = 0.2


def main() -> None:
    parent, lifeline_fd, ready_fd, has_session = map(int, sys.argv[1:5])
    command = sys.argv[5:]
    if has_session:
        os.setsid()
    _close_descriptors_except(0, 1, 2, lifeline_fd, ready_fd)
    os.set_inheritable(lifeline_fd, False)
    os.set_inheritable(ready_fd, False)
    libc = ctypes.CDLL(None, use_errno=True)
    if not hasattr(libc, "prctl"):
        _start_watchdog(lifeline_fd, ready_fd)
    elif libc.prctl(PR_SET_PDEATHSIG, signal.SIGKILL) != 0:
        raise OSError(ctypes.get_errno(), "prctl(PR_SET_PDEATHSIG)")
    if os.getppid() != parent:
        sys.exit("the parent exited before the command was started")
    os.execv(command[0], command)  # noqa: S606 (deliberately without a shell)


def _close_descriptors_except(*kept: int) -> None:
    for descriptor in map(int, os.listdir("/dev/fd")):
        if descriptor not in kept:
            os.closerange(descriptor, descriptor + 1)  # unlike `close`, tolerates the listing's closed fd


def _start_watchdog(lifeline_fd: int, ready_fd: int) -> None:
    """Fork a watchdog that kills this process on EOF from the lifeline, and exits when this process does."""
    guarded = os.getpid()
    if os.fork():
        return
    try:
        os.setsid()  # so that Ctrl-C does not reach the watchdog
        os.dup2(lifeline_fd, 0)
        for descriptor in (1, 2, ready_fd):  # a copy held here would keep readers from seeing EOF
            os.close(descriptor)
        while os.getppid() == guarded:  # once the guarded process exits, its pid may be reused
            if select.select([0], [], [], POLL_S)[0] and os.getppid() == guarded:
                os.kill(guarded, signal.SIGKILL)
                break
    finally:
        os._exit(0)


if __name__ == "__main__":
    main()
