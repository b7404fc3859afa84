"""Starts child processes that never outlive their parent, however it exits.

This also runs in users' tests, whose process may use grpcio. On macOS its fork handlers can abort a child
before the exec (grpc/grpc#43062). `subprocess` avoids them with posix_spawn, but only without `close_fds`,
`pass_fds`, `cwd` and `start_new_session`. So the guard process (die_with_parent.py) closes the descriptors
and starts the session instead.
"""

import os
import subprocess
import sys
from collections.abc import Mapping, Sequence
from functools import cache
from pathlib import Path
from typing import Final

from ngrpc.sockets.forks import close_on_fork

_GUARD: Final = Path(__file__).with_name("die_with_parent.py")


def start_child(
    command: Sequence[str],
    log_path: Path,
    environment: Mapping[str, str] | None = None,
    *,
    has_session: bool = True,
    is_piped: bool = False,
) -> subprocess.Popen[bytes]:
    """Start `command`, and append its output to `log_path`. The process dies with this one.

    If `is_piped` is true, stdin and stdout are pipes to the caller, and only stderr goes to the log.

    Returns once the process is guarded (about 20 ms), so the caller may stop it (SIGSTOP) immediately."""
    ready, ready_child = os.pipe()
    lifeline = _lifeline(os.getpid())
    arguments = (os.getpid(), lifeline, ready_child, int(has_session))
    guard = [sys.executable, "-I", "-S", str(_GUARD), *map(str, arguments)]
    try:
        os.set_inheritable(ready_child, True)
        with log_path.open("ab") as log:
            process = subprocess.Popen(
                [*guard, *command],
                stdin=subprocess.PIPE if is_piped else subprocess.DEVNULL,
                stdout=subprocess.PIPE if is_piped else log,
                stderr=log,
                env=environment,
                close_fds=False,
            )
        os.close(ready_child)
        ready_child = -1
        os.read(ready, 1)  # returns once the guard execs the command or dies
    finally:
        os.close(ready)
        if ready_child >= 0:
            os.close(ready_child)
    return process


@cache
def _lifeline(process_id: int) -> int:
    """Return the read end of a pipe whose write end stays open until this process exits. The cache is keyed
    by process id, so a forked child gets its own pipe."""
    reading, writing = os.pipe()
    os.set_inheritable(reading, True)
    close_on_fork(writing)
    return reading
