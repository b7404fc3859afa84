"""A member whose disk fills up in the middle of a rolling upgrade."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from kvstore.client import Client, ClientError
from tests.compatibility.upgrades.two_releases import TwoReleases
from tests.support.cluster.bad_disk import Mount
from tests.support.cluster.cluster import HANG_S
from tests.support.cluster.lagging_member import Output
from tests.support.cluster.troubles import MIB, fill
from tests.support.releases import python_arguments, since

pytestmark = pytest.mark.slow


async def test_beside_older_members_it_stays_and_all_refuse_writes_until_it_has_room(tmp_path: Path) -> None:
    since("0.6.0")[0].unpack(tmp_path / "old")
    old = python_arguments(tmp_path / "old", "quorumlog")
    small_reserve = [f"--log-segment-bytes={MIB}", f"--state-flush-bytes={MIB}"]
    with TwoReleases(tmp_path / "cluster", old, extra_args=small_reserve) as cluster:
        member = cluster.members[0]
        async with Mount(cluster, member.data_dir, 150 * MIB) as disk:
            member.place, member.data_dir = member.place._replace(prefix=disk.prefix), disk.inside / "data"
            cluster.start()
            await cluster.wait_ready(0, 1, 2)
            await cluster.roll(0, is_new=True)
            said = Output(cluster.members[1])
            await asyncio.to_thread(fill, disk.inside / "other", MIB)
            await said.wait("no space for new writes")
            async with Client(cluster.endpoints[1], timeout_s=HANG_S) as client:
                with pytest.raises(ClientError, match="space"):
                    await client.put("key", "refused")
                (disk.inside / "other").unlink()
                await said.wait("there is space again")
                await client.put("key", "accepted")
            async with Client(member.endpoint, timeout_s=HANG_S) as client:
                assert (await client.get("key")).value == b"accepted"
            assert "stepped aside" not in member.log_path.read_text()
