"""Sets up a command's process: its standard streams and grpcio settings."""

import io
import os
import sys
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from quorumlog_cli.console.exits import Exit, report_write_error


def ensure_standard_streams() -> None:
    """Open /dev/null in place of each closed standard stream. Call this before anything else.

    The next file that is opened gets the lowest free descriptor. If a log segment got number 2, it would
    receive what C libraries write to standard error. If an epoll descriptor got number 1, `drop_output`
    would replace it, and gRPC would abort the process. Python's own `sys.stdin`, `sys.stdout` and
    `sys.stderr` stay None.
    """
    for number in range(3):
        try:
            os.fstat(number)
        except OSError:
            # This is the lowest free number: all lower ones are open by now.
            os.open(os.devnull, os.O_RDWR)


class _Descriptor(io.FileIO):
    """A file descriptor that remembers a failed write, since some writers, such as argparse, ignore it."""

    failure: OSError | None = None

    def write(self, data: Any) -> int:
        try:
            return os.write(self.fileno(), data)
        except OSError as error:
            self.failure = error
            raise


class _Unbuffered(io.BufferedWriter):
    """A writer that flushes every write immediately, and completes short writes."""

    def write(self, data: Any) -> int:
        count = super().write(data)
        self.flush()
        return count


def run_with_checked_output(command: str, run: Callable[[], int]) -> int:
    """Run a command that owns the process, and return its exit status: never 0 if output was lost.

    With PYTHONUNBUFFERED, Python itself drops the rest of a short write, as on a disk that fills up, and
    reports nothing.
    """
    if (original := sys.stdout) is None:
        return run()
    descriptor = _Descriptor(original.fileno(), "w", closefd=False)
    is_unbuffered = bool(getattr(original, "write_through", False))
    writer = (_Unbuffered if is_unbuffered else io.BufferedWriter)(descriptor)
    sys.stdout = checked = io.TextIOWrapper(
        writer,
        original.encoding,
        original.errors,
        line_buffering=bool(original.line_buffering),
        write_through=is_unbuffered,
    )
    try:
        status = run()
    except SystemExit as exit_request:
        if exit_request.code:
            raise
        status = Exit.OK  # as after --help
    except OSError as error:
        if error is not descriptor.failure:
            raise
        status = Exit.OK
    reported = descriptor.failure if status else None
    with suppress(OSError):
        checked.flush()
    if descriptor.failure is None or descriptor.failure is reported:
        return int(status)
    write_status = report_write_error(command, descriptor.failure)
    return int(status or write_status)


def configure_grpcio(*, imports_user_code: bool = False) -> None:
    """Set grpcio's defaults for this process. Call this before grpcio is imported."""
    # gRPC writes its own lines to standard error whenever a connection ends. Anything important also surfaces
    # as an exception, which we report ourselves.
    os.environ.setdefault("GRPC_VERBOSITY", "NONE")
    # On macOS `subprocess` forks, and grpcio's fork handlers can abort the child before its exec
    # (grpc/grpc#43062). Our own code never uses grpcio in a forked child, but user code may. `putenv` leaves
    # `os.environ` unchanged, so the programs that `lock` and `watch` run do not inherit the setting.
    if not imports_user_code and "GRPC_ENABLE_FORK_SUPPORT" not in os.environ:
        os.putenv("GRPC_ENABLE_FORK_SUPPORT", "0")
