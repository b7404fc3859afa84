"""Finds the program of a server, and runs it with a temporary directory."""

import os
import shutil
import signal
import subprocess
import time
from pathlib import Path
from tempfile import mkdtemp
from typing import Any, ClassVar, Final

START_S_MAX: Final = 180
"""On a busy machine with two cores, RabbitMQ can take over a minute."""
DIE_WITH_PARENT: Final = ("setpriv", "--pdeathsig", "KILL")
"""The kernel ends a server when the thread that started it is gone, however a test or a long run ends."""
IS_ROOT: Final = os.geteuid() == 0

_CACHE: Final = "/var/cache" if IS_ROOT else os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache"
INSTALLED: Final = os.environ.get("QUORUMLOG_TEST_SERVERS") or f"{_CACHE}/quorumlog-tests"
"""The directory of `tests/install-servers`."""
_PATH: Final = (
    *Path("/usr/lib/postgresql").glob("*/bin"),
    f"{INSTALLED}/bin",
    "/usr/lib/rabbitmq/bin",
    os.environ.get("PATH", ""),
    "/usr/sbin",
)


def find(program: str) -> str | None:
    return shutil.which(program, path=os.pathsep.join(map(str, _PATH)))


class Process:
    """A server that runs from its creation until `stop`."""

    program: ClassVar[str | None]
    """None if it is not installed."""

    def __init__(self) -> None:
        self.directory = Path(mkdtemp(prefix="db-"))  # the path of a socket must be short
        self._process: subprocess.Popen[bytes] | None = None
        try:
            self._create()
            self.start()
        except BaseException:
            self.stop()
            raise

    @property
    def is_running(self) -> bool:
        return self._process is not None

    def start(self) -> None:
        deadline = time.monotonic() + START_S_MAX
        while True:
            if self._process is None or self._process.poll() is not None:  # the old one may not be gone
                with (self.directory / "log").open("ab") as log:
                    command = [*DIE_WITH_PARENT, *self._command()]
                    self._process = subprocess.Popen(command, stdout=log, stderr=log, **self._options())
            try:
                return self._probe()
            except Exception as error:
                if time.monotonic() > deadline:
                    log_end = (self.directory / "log").read_text()[-2000:]
                    raise RuntimeError(f"{self.program} did not start: {log_end}") from error
            time.sleep(0.02)  # the pause between two checks of the condition

    def shut_down(self, how: signal.Signals = signal.SIGTERM) -> None:
        """End it gracefully. `start` continues with the same data."""
        if self._process is not None:
            self._process.send_signal(how)
            self._process.wait()
            self._process = None

    def kill(self) -> None:
        """End it without a warning. `start` continues with the same data."""
        if self._process is not None:
            self._process.kill()
            self._process.wait()
            self._process = None

    def stop(self) -> None:
        self.kill()
        shutil.rmtree(self.directory, ignore_errors=True)

    def _create(self) -> None:
        """Create what the server needs."""

    def _command(self) -> list[str]:
        raise NotImplementedError

    def _options(self) -> dict[str, Any]:
        """Return more arguments for `subprocess.Popen`."""
        return {}

    def _probe(self) -> None:
        """Raise an exception unless the server accepts clients."""
        raise NotImplementedError
