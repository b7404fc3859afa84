"""Executes the given command so that it is killed when the parent process dies.

    python die_with_parent.py PARENT_PID LIFELINE_FD READY_FD HAS_SESSION COMMAND ARGS...

A killed test run cannot clean up after itself, so on Linux this program uses PR_SET_PDEATHSIG. That setting
survives exec, and the command keeps the process id. The signal comes when the *thread* that forked ends, so
start members from the main thread. Other systems get a watchdog process instead. It waits for the end of
LIFELINE_FD, a pipe whose other end only the parent has.

This is a separate program because a preexec_fn would run Python between fork and exec, in a process with
threads of gRPC. The command inherits only the standard streams, and gets a new session if HAS_SESSION is 1.

exec closes READY_FD. This tells the process at the other end that the command is guarded. Without it, a
test could stop a member (SIGSTOP) too early, and that process would survive the test run.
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
    os.execv(command[0], command)  # noqa: S606 (that there is no shell is the point)


def _close_descriptors_except(*kept: int) -> None:
    for descriptor in map(int, os.listdir("/dev/fd")):
        if descriptor not in kept:
            os.closerange(descriptor, descriptor + 1)  # unlike `close`, it accepts that of the listing


def _start_watchdog(lifeline_fd: int, ready_fd: int) -> None:
    """Fork a process that kills this one at the end of the lifeline, and exits once this one has ended."""
    guarded = os.getpid()
    if os.fork():
        return
    try:
        os.setsid()  # Ctrl-C is for the others
        os.dup2(lifeline_fd, 0)
        for descriptor in (1, 2, ready_fd):  # their readers wait for the end
            os.close(descriptor)
        while os.getppid() == guarded:  # afterwards, the id may be another process's
            if select.select([0], [], [], POLL_S)[0] and os.getppid() == guarded:
                os.kill(guarded, signal.SIGKILL)
                break
    finally:
        os._exit(0)


if __name__ == "__main__":
    main()
