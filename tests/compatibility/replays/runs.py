"""Runs the programs with one version: its libraries, its commands, and one member that they share."""

import asyncio
import os
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

from quorumlog_cli.cluster.child import start_child
from tests.compatibility.nodes import Nodes
from tests.compatibility.replays.comparison import Output
from tests.compatibility.replays.effects import effects
from tests.support import ROOT
from tests.support.cluster.cluster import LocalCluster
from tests.support.ports import free_port, free_ports

APPLICATIONS = {path.stem: path for path in sorted(Path(__file__).parent.glob("applications/[!_]*.py"))}
REPLAYS = "workflow_replays"
"""All workflows of programs.py, with one line of output for each case."""
NAMES = [*APPLICATIONS, REPLAYS]


class Member(Nodes):
    """A cluster of one member, which runs the version in the directory `packages`."""

    # Without archived data, it needs neither a long retention nor fixed ports.
    RETENTION_FLAGS = ()
    make_member = LocalCluster.make_member

    def __init__(self, directory: Path, packages: Path) -> None:
        super().__init__(directory, has_coordinator=True)
        self._packages = packages
        self._path = os.pathsep.join(map(str, (packages, ROOT, ROOT / "packages/client")))
        self._peers = ",".join(f"127.0.0.1:{port}" for port in free_ports(3))

    def command(self, index: int, **changed: str) -> list[str]:
        return [*self._within(self.directory), *super().command(index, **changed)]

    def _within(self, directory: Path) -> list[str]:
        """Return the prefix for a command that imports this version, as do the processes that it starts."""
        return ["/usr/bin/env", "-C", str(directory), f"PYTHONPATH={self._path}"]

    async def run(self, name: str, timeout_s: float) -> Output:
        """Run a program in an empty directory."""
        (directory := self.directory / name).mkdir()
        if name == REPLAYS:
            return await self._replay(directory)
        environment = {key: value for key, value in os.environ.items() if not key.startswith("QUORUMLOG_")}
        environment |= {"QUORUMLOG_ENDPOINTS": self.endpoints[0], "QUORUMLOG_COORDINATOR": self.url}
        environment |= {"PORT": str(free_port()), "PEERS": self._peers}
        command = [*self._within(directory), sys.executable, "-u", str(APPLICATIONS[name])]
        process = start_child(command, directory / "stderr", environment, is_piped=True)
        try:
            printed, _ = await asyncio.to_thread(process.communicate, timeout=timeout_s)
        except subprocess.TimeoutExpired as timeout:
            printed, failure = timeout.output or b"", "frozen"
        else:
            failure = f"exit status {process.returncode}" if process.returncode else ""
        finally:
            with process, suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
        return Output(printed.decode(errors="backslashreplace"), failure)

    async def _replay(self, directory: Path) -> Output:
        try:
            found = await effects(self.url, directory, library=self._packages)
        except AssertionError as error:
            (directory / "stderr").write_text(str(error))
            return Output("", "a worker has failed")
        return Output("".join(f"{case}: {found[case]}\n" for case in sorted(found)))
