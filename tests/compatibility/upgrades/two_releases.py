"""A cluster whose members each run either the previous release or this one."""

import sys

from tests.support.cluster.cluster import LocalCluster, wait_until
from tests.support.releases import PREVIOUS, python_arguments


class TwoReleases(LocalCluster):
    """`old` and `new` are the arguments with which Python runs each release. All members begin as old."""

    def __init__(self, directory, **options) -> None:
        super().__init__(directory, heartbeat_ms=50, election_ms=500, **options)
        PREVIOUS.unpack(directory / "old")
        self.old, self.new = python_arguments(directory / "old", "quorumlog"), ["-m", "quorumlog"]
        self.is_new = [False] * len(self.members)

    def command(self, index: int, **changed: str) -> list[str]:
        program = self.new if self.is_new[index] else self.old
        return [sys.executable, *program, *super().command(index, **changed)[1:]]

    async def roll(self, *indices: int, is_new: bool) -> None:
        for index in indices:
            await self.stop(index)
            self.is_new[index] = is_new
            self.start(index)
            await self.wait_ready(index)

    async def wait_ready(self, *indices: int) -> None:
        async def are_ready() -> bool:
            logs = (self.members[index].log_path.read_text() for index in indices)
            return all("ready to serve" in log.rpartition("listens for clients")[2] for log in logs)

        await self.wait_healthy()
        await wait_until(are_ready, "they have published what they know")
