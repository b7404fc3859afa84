"""Steps over gRPC wait until no member has release 0.9.0, and such a member never calls them wrongly."""

from __future__ import annotations

from pathlib import Path

import aiohttp
import pytest

from quorumlog import Coordinator, Rejected, Saga, Unavailable
from tests.compatibility.upgrades.two_releases import TwoReleases
from tests.support.cluster.cluster import wait_until
from tests.support.cluster.coordinators import Coordinators
from tests.support.coordinator.over_grpc import Recorder
from tests.support.releases import python_arguments, since

pytestmark = pytest.mark.slow


class Cluster(TwoReleases, Coordinators):
    async def show(self, index: int, gid: str) -> dict:
        async def listens() -> dict | None:
            try:
                async with aiohttp.request("GET", f"{self.urls[index]}/v1/transactions/{gid}") as response:
                    found = await response.json()
            except aiohttp.ClientConnectorError:
                return None
            return None if "leader" in found.get("error", "") else found

        return await wait_until(listens, "the coordinator answers")


async def test_grpc_waits_for_the_last_member(tmp_path: Path) -> None:
    since("0.9.0")[0].unpack(tmp_path / "old")
    with Cluster(tmp_path / "data", python_arguments(tmp_path / "old", "quorumlog")) as cluster:
        cluster.is_new = [True, True, False]
        cluster.start()
        await cluster.wait_ready(0, 1, 2)
        async with Recorder().running() as service, Coordinator(cluster.urls[0], timeout_s=2) as new:
            saga = Saga(gid="done").step(service.url(), payload=b"\xff")
            with pytest.raises(Unavailable, match="once all nodes are upgraded"):
                await new.run(saga)
            async with Coordinator(cluster.urls[2]) as old:
                with pytest.raises(Rejected):
                    await old.run(saga)
            await cluster.roll(2, is_new=True)
            async with Coordinator(cluster.urls) as client:
                await client.run(saga)
                await client.submit(Saga(gid="open").step(service.url("FAILED_PRECONDITION")))
            assert (await service.next()).message == b"\xff"
            await cluster.roll(2, is_new=False)
            assert (await cluster.show(2, "done"))["status"] == "succeed"
            assert "written by a newer version" in (await cluster.show(2, "open"))["error"]
