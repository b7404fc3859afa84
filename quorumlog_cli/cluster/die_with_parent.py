"""Executes the given command so that the kernel kills it when the parent process dies.

    python die_with_parent.py PARENT_PID READY_FD COMMAND ARGS...

A killed test run cannot clean up after itself, so this program uses PR_SET_PDEATHSIG. That setting
survives exec, and the command keeps the process id. This is a separate program because a preexec_fn would
run Python between fork and exec, in a process with threads of gRPC.

The signal comes when the *thread* that forked ends, so start members from the main thread.

exec closes READY_FD. This tells the process at the other end that the setting is active. Without it, a
test could stop a member (SIGSTOP) too early, and that process would survive the test run.
"""

import ctypes
import os
import signal
import sys

PR_SET_PDEATHSIG = 1


def main() -> None:
    parent, ready_fd, command = int(sys.argv[1]), int(sys.argv[2]), sys.argv[3:]
    os.set_inheritable(ready_fd, False)
    libc = ctypes.CDLL(None, use_errno=True)
    if libc.prctl(PR_SET_PDEATHSIG, signal.SIGKILL) != 0:
        raise OSError(ctypes.get_errno(), "prctl(PR_SET_PDEATHSIG)")
    if os.getppid() != parent:
        sys.exit("the parent exited before the parent-death signal was set")
    os.execv(command[0], command)  # noqa: S606 (that there is no shell is the point)


if __name__ == "__main__":
    main()
