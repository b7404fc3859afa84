"""Copies of a member beside a cluster of another release."""

import asyncio
import shutil
from contextlib import suppress
from pathlib import Path

import pytest

from kvstore.client import Client
from tests.compatibility.upgrades.two_releases import TwoReleases
from tests.support.cluster.cluster import wait_until
from tests.support.ports import free_port

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("is_copy_new", [True, False])
async def test_the_copy_is_told_and_the_members_stay(tmp_path: Path, is_copy_new: bool) -> None:
    with TwoReleases(tmp_path / "cluster") as cluster:
        cluster.start()
        await cluster.wait_ready(0, 1, 2)
        await cluster.stop(0)
        shutil.copytree(cluster.members[0].data_dir, tmp_path / "copy")
        cluster.start(0)
        await cluster.wait_ready(0)
        if not is_copy_new:
            await cluster.roll(0, 1, 2, is_new=True)
        cluster.is_new[0] = is_copy_new
        client_url, peer_url = (f"http://127.0.0.1:{free_port()}" for _ in range(2))
        flags = {"listen_client_urls": client_url, "listen_peer_urls": peer_url}
        command = cluster.command(0, data_dir=str(tmp_path / "copy"), **flags)
        log = tmp_path / "copy.log"

        async def is_told() -> bool:
            return "runs with a copy of" in log.read_text()

        with log.open("w") as output:
            copy = await asyncio.create_subprocess_exec(*command, stderr=output)
        try:
            await wait_until(is_told, "the copy is told why")
        finally:
            with suppress(ProcessLookupError):
                copy.kill()
            await copy.wait()
        for member in cluster.members:
            async with Client([member.endpoint], timeout_s=30) as client:
                await client.put("still", "here")
        assert all(member.is_running for member in cluster.members)
