"""Counts with strace how often processes sync their writes to disk.

A system that acknowledges writes without a sync is fast, but loses them in a power cut. strace shows what a
system really does, whatever it claims. It slows processes down, so a separate run counts the syncs, and the
speed of that run is ignored.
"""

from __future__ import annotations

import re
import shutil
import signal
import subprocess
import tempfile
import threading
from collections import Counter
from collections.abc import Callable, Sequence
from pathlib import Path

CALLS = ("fsync", "fdatasync", "msync", "sync", "syncfs", "sync_file_range")
ATTACH_TIMEOUT_S = 10.0

_CALL = re.compile(rf"\b({'|'.join(CALLS)})\(")


class CannotTrace(Exception):
    """strace is not installed, or may not attach to the processes."""


def count_syncs(pids: Sequence[int], run: Callable[[], None]) -> Counter[str]:
    """Return how often the processes made each system call while `run` ran. Raises CannotTrace."""
    if not shutil.which("strace"):
        raise CannotTrace("strace is not installed")
    with tempfile.TemporaryDirectory(prefix="bench-syncs-") as name:
        output = Path(name) / "calls"
        attach = [word for pid in pids for word in ("-p", str(pid))]
        with subprocess.Popen(
            ["strace", "-f", "-e", f"trace={','.join(CALLS)}", "-o", str(output), *attach],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.PIPE,
            text=True,
        ) as tracer:
            try:
                _wait_attached(tracer, set(pids))
                run()
            finally:
                tracer.send_signal(signal.SIGINT)  # strace detaches, and the processes continue
        return Counter(_CALL.findall(output.read_text(encoding="utf-8")))


def _wait_attached(tracer: subprocess.Popen[str], pids: set[int]) -> None:
    assert tracer.stderr is not None
    timeout = threading.Timer(ATTACH_TIMEOUT_S, tracer.kill)
    timeout.start()
    messages = []
    try:
        for line in tracer.stderr:
            messages.append(line.strip())
            found = re.search(r"Process (\d+) attached", line)
            if found:
                pids.discard(int(found[1]))
            if not pids:
                break
    finally:
        timeout.cancel()
    if pids:
        raise CannotTrace(f"strace did not attach: {' / '.join(messages[-3:])}")
    # strace reports each new thread. If nobody read that, the pipe would fill up and block strace.
    threading.Thread(target=tracer.stderr.read, daemon=True).start()
