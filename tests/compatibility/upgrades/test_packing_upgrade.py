"""Real coordinators of 0.6.0 beside today's, before and after transactions are packed."""

from __future__ import annotations

import asyncio
import json
import sys
from pathlib import Path

import aiohttp
import pytest

from coordinator.storage import keys, packing
from coordinator.storage.format_record import Format
from kvstore.client import Client, RequestRefused
from tests.cli.helpers import quorumlog
from tests.soak.in_flight import Participant
from tests.support.cluster.cluster import LocalCluster, wait_until
from tests.support.cluster.coordinators import Coordinators, CoordinatorsOnEtcd
from tests.support.releases import python_arguments, since

pytestmark = pytest.mark.slow


class Mixed:
    """Processes that each run 0.6.0 or this release, and a participant."""

    def __init__(self, cluster: Coordinators, store: LocalCluster, directory: Path) -> None:
        since("0.6.0")[0].unpack(directory / "old")
        self.cluster, self.store, self.participant = cluster, store, Participant()
        self.is_new = [False] * len(cluster.members)
        old, command = python_arguments(directory / "old", "quorumlog"), cluster.command
        cluster.command = lambda index, **changed: [
            sys.executable,
            *(["-m", "quorumlog"] if self.is_new[index] else old),
            *command(index, **changed)[1:],
        ]

    async def roll(self, *indices: int, is_new: bool, **flags: str) -> None:
        for index in indices:
            await self.cluster.stop(index)
            self.is_new[index] = is_new
            self.cluster.start(index, **flags)
            await self.cluster.finish(60)

    async def submit(self, gid: str, at: int) -> bool:
        """Run a saga, or retry it. Return whether it has succeeded."""
        steps = [{"action": f"http://127.0.0.1:{self.participant.port}/", "compensate": ""}]
        body = {"gid": gid, "trans_type": "saga", "steps": steps, "payloads": ["{}"], "wait_result": True}
        async with (
            aiohttp.ClientSession() as session,
            session.post(f"{self.cluster.urls[at]}/api/dtmsvr/submit", json=body) as response,
        ):
            return response.status == 200

    async def run(self, gid: str, at: int) -> None:
        await wait_until(lambda: self.submit(gid, at), f"{gid} has succeeded", poll_s=0.2)

    async def value(self, key: str) -> bytes:
        async with Client(self.store.endpoints, timeout_s=60) as client:
            return found.value if (found := await client.get(key)) else b""

    async def wait_for_switch(self) -> None:
        async def has_switched() -> bool:
            return Format.decode(await self.value(keys.FORMAT)).is_packed

        await wait_until(has_switched, "transactions are packed", poll_s=0.2)

    async def wait_for_removal(self, gid: str) -> None:
        async def is_removed() -> bool:
            state = await self.value(keys.state_key(gid))
            return not (state and (packing.is_packed(state) or "calls" in json.loads(state)))

        await wait_until(is_removed, f"{gid} is removed", poll_s=0.2)

    async def go_there_and_back(self) -> None:
        everyone = range(len(self.is_new))
        await self.run("old", 0)
        await self.roll(*everyone, is_new=True, coordinator_retention="1s")
        await self.run("removed", 0)
        await self.wait_for_removal("removed")
        await self.roll(*everyone, is_new=True)
        await self.run("kept", 0)
        await self.roll(*everyone, is_new=False)
        for gid in ("old", "removed", "kept"):
            await self.run(gid, 0)

    async def check_that_old_ones_pause(self) -> None:
        """The first process must have a short retention."""
        await self.wait_for_switch()
        for gid in ("old", "removed", "kept", "packed"):
            await self.run(gid, 0)
        await self.wait_for_removal("packed")
        assert not await self.value(keys.state_key("packed"))
        await self.roll(1, is_new=False)
        assert not await self.submit("packed", 1)
        await self.run("packed", 0)
        assert self.participant.calls.keys() == {"old", "removed", "kept", "packed"}
        assert self.participant.calls["packed"] == self.participant.calls["removed"] == 1


async def test_members_can_go_back_until_storage_upgrade(tmp_path: Path) -> None:
    with Coordinators(tmp_path / "cluster") as cluster:
        mixed = Mixed(cluster, cluster, tmp_path)
        cluster.start()
        await cluster.finish(60)
        async with mixed.participant.listening(), Client(cluster.endpoints[:1], timeout_s=60) as client:
            await mixed.go_there_and_back()
            await mixed.roll(0, 1, is_new=True, coordinator_retention="1s")
            with pytest.raises(RequestRefused, match="n3 must be upgraded"):
                await client.storage_upgrade()
            await mixed.roll(2, is_new=True, coordinator_retention="1s")

            async def is_accepted() -> bool:
                try:
                    return await client.storage_upgrade() == 5
                except RequestRefused:  # the last member has yet to publish its release
                    return False

            await wait_until(is_accepted, "the upgrade is accepted", poll_s=0.2)
            await mixed.check_that_old_ones_pause()


async def test_the_command_warns_if_a_member_of_0_6_has_answered_it(tmp_path: Path) -> None:
    with Coordinators(tmp_path / "cluster", size=1) as cluster:
        Mixed(cluster, cluster, tmp_path)
        cluster.start()
        await cluster.finish(60)
        done = await asyncio.to_thread(
            quorumlog, "storage", "upgrade", "--timeout=60s", endpoints=cluster.endpoints[0]
        )
        assert done.status == 0 and "transactions are not packed yet" in done.stderr


async def test_coordinators_on_etcd_can_go_back_until_one_has_the_flag(tmp_path: Path) -> None:
    etcd = LocalCluster(tmp_path / "etcd", kind="etcd", size=1)
    with CoordinatorsOnEtcd(tmp_path / "cluster", etcd, size=2) as cluster:
        mixed = Mixed(cluster, etcd, tmp_path)
        etcd.start()
        cluster.start()
        await cluster.finish(60)
        async with mixed.participant.listening():
            await mixed.go_there_and_back()
            await mixed.roll(1, 0, is_new=True, coordinator_retention="1s", upgrade_storage="true")
            await mixed.check_that_old_ones_pause()
