"""A rolling upgrade from 0.4.0 and back, under writes. Sessions come only when an operator asks."""

from __future__ import annotations

import asyncio
import sys
from itertools import count

import pytest

from kvstore.client import Client, ClientError, OutcomeUnknown, RequestRefused
from tests.support.cluster.cluster import LocalCluster, wait_until
from tests.support.cluster.judge import verify_equal_members
from tests.support.releases import python_arguments, since

pytestmark = pytest.mark.slow


class TwoReleases(LocalCluster):
    def __init__(self, directory, old) -> None:
        super().__init__(directory, heartbeat_ms=50, election_ms=500)
        self._old, self.is_new = old, [False] * 3

    def command(self, index: int, **changed: str) -> list[str]:
        program = ["-m", "quorumlog"] if self.is_new[index] else self._old
        # The flag is left over from an earlier upgrade.
        return [sys.executable, *program, *super().command(index, **changed)[1:], "--upgrade-finished"]

    async def roll(self, *indices: int, is_new: bool) -> None:
        for index in indices:
            await self.stop(index)
            self.is_new[index] = is_new
            self.start(index)
            await self.wait_healthy()

            async def is_ready(path=self.members[index].log_path) -> bool:
                return "ready to serve" in path.read_text().rpartition("listens for clients")[2]

            await wait_until(is_ready, "it has published what it knows")


async def test_an_upgrade_may_be_undone_until_sessions_are_enabled(tmp_path) -> None:
    since("0.4.0")[0].unpack(tmp_path / "old")
    acknowledged, errors = [], []

    async def write(client: Client) -> None:
        for number in count():
            try:
                await client.put(f"key/{number}", bytes(20_000))
                acknowledged.append(f"key/{number}".encode())
            except ClientError as error:
                errors.append(error)
            await asyncio.sleep(0.02)

    with TwoReleases(tmp_path / "cluster", python_arguments(tmp_path / "old", "quorumlog")) as cluster:
        cluster.start()
        await cluster.wait_healthy()
        async with Client([member.endpoint for member in cluster.members], timeout_s=60) as client:
            writing = asyncio.create_task(write(client))
            await cluster.roll(0, 1, is_new=True)
            async with client.elsewhere(cluster.members[0].endpoint) as upgraded:
                with pytest.raises(RequestRefused, match="n3 must be upgraded"):
                    await upgraded.sessions_enable()
            await cluster.roll(2, is_new=True)
            assert not await client.sessions_enabled()
            await cluster.roll(0, 1, 2, is_new=False)
            await cluster.roll(0, 1, 2, is_new=True)
            assert not await client.sessions_enabled()
            await client.sessions_enable()
            await cluster.roll(0, is_new=True)
            assert await client.sessions_enabled()
            writing.cancel()
            await asyncio.wait([writing])
        assert all(isinstance(error, OutcomeUnknown) for error in errors)
        async with Client([member.endpoint for member in cluster.members], timeout_s=60) as client:
            last = await client.put("last", "in a session")
            found = await client.get_prefix("key/", keys_only=True)
        assert {kv.key for kv in found} >= set(acknowledged) and all(kv.version == 1 for kv in found)
        await verify_equal_members(cluster, last.header.revision)
