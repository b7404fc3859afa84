"""Saves and restores backups with the real commands."""

import asyncio
import sys
from contextlib import suppress
from pathlib import Path

from tests.server.archive.archives import surveyed
from tests.support.cluster.cluster import LocalCluster, run, wait_until

QUORUMLOG = str(Path(sys.executable).with_name("quorumlog"))


class Follower:
    """The process of `quorumlog snapshot follow`."""

    def __init__(self, cluster: LocalCluster, directory: Path, *flags: str) -> None:
        self.directory, self.log = directory / "archive", directory / "archive.log"
        self.command = [QUORUMLOG, "snapshot", "follow", str(self.directory), *flags]
        self._cluster = cluster
        self.start()

    def start(self) -> None:
        self.process = self._cluster.spawn(self.command, self.log)

    def close(self) -> None:
        self.process.kill()
        self.process.wait()

    async def has(self, revision: int) -> None:
        async def is_there():
            assert self.process.poll() is None, self.log.read_text()
            with suppress(FileNotFoundError):
                plan = surveyed(self.directory).plan
                return plan and plan.moment.revision >= revision

        await wait_until(is_there, f"the archive has revision {revision}", poll_s=0.2)

    async def says(self, text: str) -> None:
        await wait_until(lambda: asyncio.sleep(0, text in self.log.read_text()), f"the archiver says {text}")


async def snapshot(*arguments: object, status: int = 0) -> tuple[str, str]:
    """Run `quorumlog snapshot ...`. Return its output and its error output."""
    found, out, err = await run(QUORUMLOG, "snapshot", *map(str, arguments))
    assert found == status, (found, out, err)
    if status:
        assert err.startswith("quorumlog snapshot") and err.count("\n") == 1, err
    return out, err


async def restore(cluster: LocalCluster, index: int, file: Path, *more: str, status: int = 0) -> str:
    member = cluster.members[index]
    flags = {
        "--name": member.name,
        "--data-dir": str(member.data_dir),
        "--initial-cluster": ",".join(f"{one.name}={one.peer_url}" for one in cluster.members),
        "--initial-cluster-token": cluster.token,
        "--initial-advertise-peer-urls": member.peer_url,
    }
    words = [word for pair in flags.items() for word in pair]
    return (await snapshot("restore", file, *words, *more, status=status))[1]
