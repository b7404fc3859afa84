"""Takes away the names, /proc and the abstract sockets that macOS lacks, and adds F_FULLFSYNC.

As on macOS, `subprocess` forks unless it can use posix_spawn, and grpcio waits with poll.

psutil may still read /proc: on macOS it has other ways. This cannot show how a real Mac behaves.
"""

import errno
import fcntl
import os
import resource
import select
import signal
import socket
import subprocess
import sys
import time

_NAMES = {
    os: "fdatasync posix_fallocate posix_fadvise sched_getaffinity sched_setaffinity pipe2 eventfd "
    "memfd_create pidfd_open splice copy_file_range O_DIRECT O_NOATIME O_PATH O_TMPFILE",
    resource: "prlimit RUSAGE_THREAD",
    select: "epoll",
    signal: "pidfd_send_signal sigtimedwait sigwaitinfo",
    socket: "TCP_QUICKACK TCP_CORK TCP_KEEPIDLE TCP_USER_TIMEOUT SO_PEERCRED",
    time: "CLOCK_BOOTTIME",
}
_GROUP_ARGUMENT = 17
"""The position of `gid` among the arguments of `subprocess._fork_exec`."""
_fsync, _fcntl, _stat, _fork_exec = os.fsync, fcntl.fcntl, os.stat, subprocess._fork_exec


def _hide(path):
    if not isinstance(path, int) and os.fsdecode(path).startswith(("/proc/", "/sys/")):
        caller = sys._getframe()
        while caller is not None and not caller.f_globals.get("__name__", "").startswith("psutil"):
            caller = caller.f_back
        if caller is None:
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), path)


def _audit(event, arguments):
    if event in ("open", "os.listdir", "os.scandir") and arguments[0] is not None:
        _hide(arguments[0])
    elif event in ("socket.bind", "socket.connect") and isinstance(address := arguments[1], str):
        if address.startswith("\0"):
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT))
        _hide(address)


def _stat_unless_hidden(path, **options):
    _hide(path)
    return _stat(path, **options)


def _control(descriptor, command, *arguments):
    return _fsync(descriptor) if command == fcntl.F_FULLFSYNC else _fcntl(descriptor, command, *arguments)


def _refuse_fsync(descriptor):
    raise AssertionError("on macOS, fsync does not survive a power cut")


def _fork_exec_without_vfork(*arguments):
    """Python uses no vfork for a child that sets its group. It has no switch for that."""
    return _fork_exec(*arguments[:_GROUP_ARGUMENT], os.getegid(), *arguments[_GROUP_ARGUMENT + 1 :])


for module, names in _NAMES.items():
    for name in names.split():
        vars(module).pop(name, None)
os.process_cpu_count = os.cpu_count  # it has chosen sched_getaffinity
sys.modules.pop("selectors", None)  # socket has imported it, and it has chosen epoll
fcntl.F_FULLFSYNC, fcntl.fcntl = 51, _control
os.fsync, os.stat = _refuse_fsync, _stat_unless_hidden
subprocess._fork_exec, subprocess._HAVE_POSIX_SPAWN_CLOSEFROM = _fork_exec_without_vfork, False
os.environ["GRPC_POLL_STRATEGY"] = "poll"
sys.addaudithook(_audit)
