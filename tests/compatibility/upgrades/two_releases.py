"""A cluster whose members each run either an earlier release or this one."""

from __future__ import annotations

import sys

from tests.support.cluster.cluster import LocalCluster, wait_until


class TwoReleases(LocalCluster):
    def __init__(self, directory, old, **options) -> None:
        super().__init__(directory, heartbeat_ms=50, election_ms=500, **options)
        self.old, self.is_new = old, [False] * len(self.members)

    def command(self, index: int, **changed: str) -> list[str]:
        program = ["-m", "quorumlog"] if self.is_new[index] else self.old
        # The flag is left over from an earlier upgrade.
        return [sys.executable, *program, *super().command(index, **changed)[1:], "--upgrade-finished"]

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
