"""Keeps a stalled reader of standard error from blocking a process.

Writing to a full pipe blocks the thread, and with it the whole event loop. `queue_standard_error` replaces
`sys.stderr` with a stream that appends to a bounded queue, which a background thread drains. Log entries,
warnings, tracebacks and prints all go through the queue, so they stay in order. O_NONBLOCK is not an option,
since it would affect every process that shares the pipe or terminal.

Only commands that own their process use this: a member, a coordinator, a relay and a consumer. In a user's
program, the library leaves standard error and logging alone.
"""

import atexit
import io
import logging
import os
import select
import sys
import threading
from collections import deque
from contextlib import suppress
from typing import Any, Final

QUEUE_BYTES_MAX: Final = 1 << 20
"""About 8,000 log lines. On overflow the oldest are dropped, since the newest explain an exit."""
BATCH_BYTES: Final = 64 << 10
"""The approximate size of each write. Writing line by line would fall behind a busy event loop."""
DRAIN_S_MAX: Final = 2.0
"""How long an exit waits for the reader."""
LAST_BYTES: Final = 16 << 10
"""The queue is cut to this size after half of DRAIN_S_MAX, so that a slow reader gets the last lines."""

_LOST: Final = "lost %d log lines, because standard error was not read in time or could not be written"


class QueuedWriter(io.RawIOBase):
    """Writes to a file descriptor from a thread. `write` never blocks, and takes whole lines."""

    def __init__(self, descriptor: int, formatter: logging.Formatter) -> None:
        """Start the thread. `formatter` formats the warning that replaces lost lines."""
        self.lost_lines = 0
        self._reported_lines = 0
        self._descriptor = descriptor
        self._formatter = formatter
        self._queue: deque[bytes] = deque()
        self._queued_bytes = 0
        self._is_writing = False
        self._changed = threading.Condition()  # reentrant: a finalizer or a signal handler may write too
        self._thread_pid: int | None = os.getpid()
        """The process whose thread writes the queue. A forked child has no such thread."""
        # A separate descriptor lets the thread stay blocked while `finish` replaces the original.
        duplicate = os.dup(descriptor)
        threading.Thread(target=self._run, args=(duplicate,), name="quorumlog stderr", daemon=True).start()

    def writable(self) -> bool:
        return True

    def fileno(self) -> int:
        return self._descriptor

    def isatty(self) -> bool:
        return os.isatty(self._descriptor)

    def write(self, data: Any) -> int:
        lines = bytes(data)
        if self._thread_pid != os.getpid():
            _write_all(self._descriptor, lines)
            return len(lines)
        with self._changed:
            self._queue.append(lines)
            self._queued_bytes += len(lines)
            self._drop_oldest(QUEUE_BYTES_MAX)
            self._changed.notify_all()
        return len(lines)

    def finish(self) -> None:
        """Wait up to DRAIN_S_MAX for the queue to drain, then stop the thread.

        Python may still write during shutdown, when no threads run. That output is written directly, or
        discarded if the reader has stalled.
        """
        if self._thread_pid != os.getpid():
            return
        with self._changed:
            if not self._changed.wait_for(self._is_drained, DRAIN_S_MAX / 2):
                self._drop_oldest(LAST_BYTES)
            if not self._changed.wait_for(self._is_drained, DRAIN_S_MAX / 2):
                with suppress(OSError), open(os.devnull, "wb") as devnull:
                    os.dup2(devnull.fileno(), self._descriptor)
            self._thread_pid = None
            self._changed.notify_all()

    def _is_drained(self) -> bool:
        return not self._queue and not self._is_writing

    def _drop_oldest(self, bytes_max: int) -> None:
        """Shrink the queue to `bytes_max`. The newest write is kept, whatever its size."""
        while self._queued_bytes > bytes_max and len(self._queue) > 1:
            self.lost_lines += self._pop().count(b"\n")

    def _pop(self) -> bytes:
        lines = self._queue.popleft()
        self._queued_bytes -= len(lines)
        return lines

    def _run(self, descriptor: int) -> None:
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self._queue or self._thread_pid is None)
                if not self._queue:
                    break
                batch = bytearray()
                while self._queue and len(batch) < BATCH_BYTES:
                    batch += self._pop()
                self._is_writing, lost_lines = True, self.lost_lines
            self._report(descriptor, lost_lines)
            unwritten = _write_all(descriptor, bytes(batch))
            with self._changed:
                self.lost_lines += unwritten.count(b"\n")
                self._is_writing = False
                self._changed.notify_all()
        os.close(descriptor)

    def _report(self, descriptor: int, lost_lines: int) -> None:
        """Write a warning if some of the `lost_lines` have not been reported yet."""
        if count := lost_lines - self._reported_lines:
            record = logging.LogRecord("quorumlog", logging.WARNING, "", 0, _LOST, (count,), None)
            if not _write_all(descriptor, f"{self._formatter.format(record)}\n".encode()):
                self._reported_lines = lost_lines


def _write_all(descriptor: int, data: bytes) -> bytes:
    """Write `data`, and return any unwritten remainder, e.g. if the reader exited or the disk is full."""
    with suppress(OSError):
        while data:
            try:
                data = data[os.write(descriptor, data) :]
            except BlockingIOError:  # a process that shares the pipe has set O_NONBLOCK
                select.select([], [descriptor], [])
    return data


_writer: QueuedWriter | None = None


def queue_standard_error(formatter: logging.Formatter) -> None:
    """Make writes to `sys.stderr` non-blocking until the process exits. Call it before logging is set up.

    Does nothing if there is no standard error, or if the program has replaced `sys.stderr`.
    """
    global _writer
    original = sys.__stderr__
    if original is None or sys.stderr is not original:
        return
    _writer = QueuedWriter(original.fileno(), formatter)
    sys.stderr = io.TextIOWrapper(_writer, original.encoding, original.errors, line_buffering=True)
    atexit.register(finish_standard_error)  # runs after the traceback of an uncaught exception is printed


def finish_standard_error() -> None:
    """Write the queued lines, or give up after DRAIN_S_MAX. Call it before `os._exit`."""
    if _writer is not None:
        _writer.finish()


def lost_lines() -> int:
    """Return how many lines were dropped from the queue, or could not be written."""
    return 0 if _writer is None else _writer.lost_lines
