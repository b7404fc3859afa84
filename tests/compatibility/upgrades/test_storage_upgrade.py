"""Real members of 0.5.0 beside today's, with large values, before and after `storage upgrade`."""

from __future__ import annotations

import json
import random
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvstore.client import Client
from tests.compatibility.upgrades.two_releases import TwoReleases
from tests.support.cluster.cluster import run, started, wait_until
from tests.support.cluster.judge import verify_equal_members
from tests.support.releases import python_arguments, since

pytestmark = pytest.mark.slow

SHORT_LOG = ("--log-bytes-max", "262144", "--log-segment-bytes", "65536", "--state-flush-bytes", "65536")


class Cluster(TwoReleases):
    def __init__(self, directory: Path, old: list[str], **options) -> None:
        super().__init__(directory, old, **options)
        self.acknowledged: dict[bytes, bytes] = {}
        self._random = random.Random(0)

    def client(self) -> Client:
        return Client([self.endpoints[index] for index in self.running()], timeout_s=60)

    async def cli(self, *words: str, is_new: bool = True, status: int = 0, at: int = 0) -> str:
        program = ["-m", "quorumlog"] if is_new else self.old
        found, out, err = await run(
            sys.executable, *program, *words, "--endpoints", self.endpoints[at], "--timeout", "60s"
        )
        assert found == status, out + err
        return err if status else out

    async def write(self) -> None:
        async with self.client() as client:
            for _ in range(30):
                key, value = b"key/%d" % self._random.randrange(100), self._random.randbytes(50_000)
                await client.put(key, value)
                self.acknowledged[key] = value

    async def verify(self, formats: list[int]) -> None:
        for endpoint, expected in zip(self.endpoints, formats, strict=True):
            async with Client([endpoint], timeout_s=60) as client:
                assert {kv.key: kv.value for kv in await client.get_prefix("key/")} == self.acknowledged
                status = await client.status(endpoint)
                assert status.storage_format == expected
        await verify_equal_members(self, status.header.revision)

    async def catch_up_by_snapshot(self, index: int) -> None:
        log = self.members[index].log_path
        before = log.read_text().count("sends a snapshot")

        async def has_needed_one() -> bool:
            await self.stop(index)
            await self.write()
            self.start(index)
            await self.wait_healthy()
            return log.read_text().count("sends a snapshot") > before

        await wait_until(has_needed_one, "it gets a snapshot")

    async def wait_for_new_format(self) -> None:
        async def has_it() -> bool:
            async with self.client() as client:
                return (await client.status(self.endpoints[0])).storage_format == 5

        await wait_until(has_it, "the new format")


@pytest.fixture
def old(tmp_path: Path) -> list[str]:
    since("0.5.0")[0].unpack(tmp_path / "old")
    return python_arguments(tmp_path / "old", "quorumlog")


@pytest.fixture
def cluster(tmp_path: Path, old: list[str]) -> Iterator[Cluster]:
    with Cluster(tmp_path / "cluster", old, extra_args=SHORT_LOG) as made:
        yield made


async def test_an_upgrade_may_be_undone_until_the_operator_ends_it(cluster: Cluster, tmp_path: Path) -> None:
    async def restored_by_old(name: str, *flags: str, is_new: bool = True) -> tuple[int, str, str]:
        path = str(tmp_path / name)
        await cluster.cli("snapshot", "save", path, *flags, is_new=is_new)
        return await run(sys.executable, *cluster.old, "snapshot", "restore", path, "--data-dir", f"{path}.d")

    cluster.start()
    await cluster.wait_ready(0, 1, 2)
    await cluster.write()
    await cluster.roll(0, 1, is_new=True)
    await cluster.catch_up_by_snapshot(2)
    assert "n3 must be upgraded" in await cluster.cli("storage", "upgrade", status=1)
    assert "must be upgraded" in await cluster.cli("storage", "upgrade", status=1, at=2)
    await cluster.roll(2, is_new=True)
    await cluster.catch_up_by_snapshot(1)
    await cluster.verify([2, 2, 2])
    assert (await restored_by_old("before"))[0] == 0

    await cluster.roll(0, 1, 2, is_new=False)
    await cluster.write()
    await cluster.verify([0, 0, 0])

    await cluster.roll(0, 1, 2, is_new=True)
    for _ in range(2):
        assert json.loads(await cluster.cli("storage", "upgrade", "-o", "json")) == {"format": 5}
    await cluster.catch_up_by_snapshot(2)
    await cluster.verify([5, 5, 5])
    assert "it has version 2" in (await restored_by_old("after"))[2]
    assert (await restored_by_old("asked", "--old-format"))[0] == 0
    assert (await restored_by_old("old-command", is_new=False))[0] == 0

    await cluster.stop(1)
    cluster.is_new[1] = False
    cluster.start(1)
    assert await cluster.wait_exit(1) != 0
    assert "format 5" in cluster.members[1].log_tail().splitlines()[-1]
    cluster.kill(0, 2)
    cluster.is_new[1] = True
    await started(cluster)
    await cluster.verify([5, 5, 5])


async def test_a_cluster_with_an_older_founder_counts_as_upgraded(cluster: Cluster) -> None:
    cluster.is_new = [True, True, False]
    cluster.start()
    await cluster.wait_ready(0, 1, 2)
    await cluster.roll(2, is_new=True)
    await cluster.write()
    await cluster.verify([2, 2, 2])


@pytest.mark.parametrize("flags", [(), SHORT_LOG], ids=["from the log", "from a snapshot"])
async def test_an_older_member_cannot_join_a_new_cluster(
    tmp_path: Path, old: list[str], flags: tuple
) -> None:
    with Cluster(tmp_path / "cluster", old, size=1, extra_args=flags) as cluster:
        cluster.is_new = [True, False]
        cluster.start()
        await cluster.wait_ready(0)
        await cluster.wait_for_new_format()
        await cluster.write()
        member = cluster.members[cluster.make_member(joins=True)]
        async with cluster.client() as client:
            await client.member_add(member.peer_url, is_learner=True)
        cluster.start(1)

        async def says_why() -> bool:
            reasons = ("start the version that they run", "format 5, and this program knows 2")
            return any(reason in member.log_tail() for reason in reasons)

        await wait_until(says_why, "the older member says why it cannot join")
        await cluster.write()
