"""Runs the command lines of containers, each with its own address, its mounts and a read-only root.

The programs are those of this machine, and run as the user of the test. Names resolve by a private
/etc/hosts. Everything is inside the namespaces of `netns.enter`, so the machine does not change.
"""

import asyncio
import itertools
import os
import shlex
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path

from quorumlog_cli.cluster.child import start_child
from tests.support import ROOT
from tests.support.cluster.cluster import HANG_S
from tests.support.cluster.netns import Namespaces

DEPLOY = ROOT / "deploy"
MOUNT_ROOTS = ("/run", "/var/lib")
"""A container sees these as empty, so that mount points can be made in them."""
HOSTS_BYTES = 4096
"""The hosts file is overwritten at this length, so that no reader finds it truncated."""


class Engine:
    """The network that containers share, and the directory with their volumes and logs."""

    def __init__(self, directory: Path, networks: Namespaces) -> None:
        self.directory = directory
        self.networks = networks

    def volume(self, name: str) -> Path:
        """Return the directory of a volume. A new one looks like a new file system."""
        (self.directory / name / "lost+found").mkdir(parents=True, exist_ok=True)
        return self.directory / name

    def publish(self, names: Sequence[tuple[str, str]]) -> None:
        """Replace all host names, given as pairs of an address and a name."""
        text = "".join(f"{address} {name}\n" for address, name in [("127.0.0.1", "localhost"), *names])
        with (self.directory / "hosts").open("r+") as hosts:
            hosts.write(text.ljust(HOSTS_BYTES, "\n"))


@contextmanager
def running_engine(directory: Path) -> Iterator[Engine]:
    with Namespaces(directory / "networks") as networks:
        # Otherwise the bridge takes the MAC address of a port, and changes it when containers are added.
        subprocess.run(["ip", "link", "set", "peers", "address", "02:00:00:00:00:01"], check=True)
        for name, text in (("hosts", ""), ("nsswitch.conf", "hosts: files\n")):
            (directory / name).write_text(text)
            subprocess.run(["mount", "-n", "--bind", directory / name, f"/etc/{name}"], check=True)
        yield Engine(directory, networks)


class Container:
    """A container at an address that no other has had. Its process dies with the test."""

    def __init__(
        self,
        engine: Engine,
        name: str,
        command: Sequence[str],
        environment: Mapping[str, str],
        mounts: Mapping[str, Path],
    ) -> None:
        assert all(target.startswith(MOUNT_ROOTS) for target in mounts), mounts
        index = engine.networks.add()
        self.name, self.command = name, command
        self.address = engine.networks.address(index, "peers")
        self.log = engine.directory / f"{index:02}-{name}.log"
        self.environment = {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}", **environment}
        setup = itertools.chain(
            (("mount", "-n", "-t", "tmpfs", "empty", root) for root in MOUNT_ROOTS),
            [("mkdir", "-p", *mounts)],
            (("mount", "-n", "--bind", str(source), target) for target, source in mounts.items()),
            (("mount", "-n", "-o", "remount,bind,ro", root) for root in (*MOUNT_ROOTS, "/")),
        )
        script = "; ".join([*map(shlex.join, setup), "cd /", 'exec "$@"'])
        self._prefix = [*engine.networks.prefix(index), "unshare", "--mount", "sh", "-ec", script, "sh"]

    def start(self) -> None:
        self.process = start_child([*self._prefix, *self.command], self.log, self.environment)

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()

    async def stop(self) -> None:
        self.process.terminate()
        assert await asyncio.to_thread(self.process.wait, HANG_S) == 0, f"{self.name} did not stop cleanly"

    def assert_running(self) -> None:
        assert self.process.poll() is None, f"{self.name} has exited"

    async def run(self, *command: str) -> subprocess.CompletedProcess[str]:
        """Run a command in the container, as `kubectl exec` does."""
        return await asyncio.to_thread(
            subprocess.run,
            [*self._prefix, *command],
            env=self.environment,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=2 * HANG_S,
        )

    async def quorumlog(self, arguments: str) -> str:
        """Run a subcommand that must succeed, and return its output."""
        done = await self.run("quorumlog", *arguments.split())
        assert done.returncode == 0, f"{arguments}: {done.stdout}{done.stderr}"
        return done.stdout
