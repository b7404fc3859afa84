"""A rolling upgrade from 0.4.0 and back, under writes. Sessions come only when an operator asks."""

from __future__ import annotations

import asyncio
from itertools import count

import pytest

from kvstore.client import Client, ClientError, OutcomeUnknown, RequestRefused
from tests.compatibility.upgrades.two_releases import TwoReleases
from tests.support.cluster.judge import verify_equal_members
from tests.support.releases import python_arguments, since

pytestmark = pytest.mark.slow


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
