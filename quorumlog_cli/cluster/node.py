"""One node of a local cluster: its files, its addresses, and its process."""

import os
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Final, Literal

type State = Literal["running", "paused", "stopped"]

POLL_S: Final = 0.02


class ClusterError(Exception):
    """A cluster command failed. The message is for the user."""


@dataclass(frozen=True, slots=True)
class Node:
    """A node's paths and ports, and a handle to its process through its pid file."""

    number: int
    home: Path
    client_port: int
    coordinator_port: int

    @property
    def name(self) -> str:
        return f"n{self.number}"

    @property
    def data_dir(self) -> Path:
        return self.home / "data"

    @property
    def log(self) -> Path:
        return self.home / "log"

    @property
    def pid_file(self) -> Path:
        return self.home / "pid"

    @property
    def peer_port(self) -> int:
        return self.client_port + 1

    @property
    def endpoint(self) -> str:
        return f"127.0.0.1:{self.client_port}"

    @property
    def client_url(self) -> str:
        return f"http://{self.endpoint}"

    @property
    def peer_url(self) -> str:
        return f"http://127.0.0.1:{self.peer_port}"

    @property
    def coordinator_url(self) -> str:
        return f"http://127.0.0.1:{self.coordinator_port}"

    def process(self) -> tuple[int, State]:
        """Return the process id and the state. The id is 0 if the node is stopped."""
        try:
            pid, started = map(int, self.pid_file.read_text().split())
        except OSError, ValueError:  # never started, or the disk was full
            return 0, "stopped"
        state, actual_start = process_state(pid)
        if actual_start != started or state == "stopped":
            return 0, "stopped"
        return pid, state

    def write_pid(self, pid: int) -> None:
        """Write the pid file. If the process has already exited, its start time is 0."""
        self.pid_file.write_text(f"{pid} {process_state(pid)[1]}\n")

    @property
    def state(self) -> State:
        return self.process()[1]

    def signal(self, number: int) -> bool:
        """Send a signal. Return False if the node is not running."""
        pid, _ = self.process()
        try:
            if pid:
                os.kill(pid, number)
        except ProcessLookupError:
            return False
        return pid != 0

    def wait_for(self, state: State, timeout_s: float) -> bool:
        """Wait until the node is in `state`. Return False on a timeout."""
        deadline = time.monotonic() + timeout_s
        while self.state != state:
            if time.monotonic() >= deadline:
                return False
            time.sleep(POLL_S)
        return True


def process_state(pid: int) -> tuple[State, int]:
    """Return the state of a process, and its start time, which is 0 if there is no such process.

    A process becomes a zombie as soon as its main thread exits, while other threads may still hold its
    files and its lock. It counts as running until all threads have exited."""
    import psutil  # imported late: most commands inspect no processes

    try:
        process = psutil.Process(pid)
        status = process.status()
        has_exited = status in (psutil.STATUS_ZOMBIE, psutil.STATUS_DEAD) and process.num_threads() <= 1
        # The start time must survive clock changes. Linux records it relative to boot, and macOS as a date.
        started_s = process.create_time() - (psutil.boot_time() if psutil.LINUX else 0)
    except psutil.Error, ValueError, OverflowError:  # it is gone or another user's, or the id is invalid
        return "stopped", 0
    started = round(started_s * os.sysconf("SC_CLK_TCK"))
    return "stopped" if has_exited else "paused" if status == psutil.STATUS_STOPPED else "running", started
