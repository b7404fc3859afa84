"""Real members of 0.7.0 beside today's, with authentication, before and after `storage upgrade`."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from pathlib import Path

import pytest

from kvstore.client import Client, RequestRefused, Unavailable
from tests.cli.helpers import quorumlog
from tests.compatibility.upgrades.two_releases import TwoReleases
from tests.support.cluster.cluster import wait_until
from tests.support.releases import python_arguments, since

pytestmark = pytest.mark.slow

PASSWORD = "open sesame"


class Cluster(TwoReleases):
    writes = 0

    def client(self, index: int, user: str = "root") -> Client:
        return Client([self.endpoints[index]], timeout_s=60, user=user, password=PASSWORD)

    async def wait_healthy(self) -> None:
        """Wait until all members answer. The usual check is an anonymous read, which would be refused."""

        async def all_answer() -> bool:
            with suppress(Unavailable):
                for endpoint in self.endpoints:
                    async with Client([endpoint], timeout_s=60) as client:
                        await client.auth.status()
                return True
            return False

        await wait_until(all_answer, "all members answer", poll_s=0.2)

    async def enable_auth(self) -> None:
        """A member refuses this until it has connected to all others, which may be after they are ready."""
        async with Client([self.endpoints[0]], timeout_s=60) as client:

            async def reaches_all() -> bool:
                return not (await client.status(client.endpoints[0])).unreached

            await wait_until(reaches_all, "the first member reaches the others")
            await client.auth.enable()

    async def verify(self) -> None:
        """Each member obeys a grant and a revocation that another has acknowledged, and has every write."""
        for index in range(3):
            async with self.client(index - 1) as root, self.client(index, "app") as app:
                await root.auth.user_grant_role("app", "root")
                await app.put("counter")
                self.writes += 1
                await root.auth.user_revoke_role("app", "root")
                with pytest.raises(RequestRefused, match="permission denied"):
                    await app.put("counter")
                assert (await root.get("counter")).version == self.writes


async def test_an_upgrade_may_be_undone_until_the_operator_ends_it(tmp_path: Path) -> None:
    since("0.7.0")[0].unpack(tmp_path / "old")
    (metadata := tmp_path / "old" / "quorumlog.dist-info").mkdir()  # or it would report the installed version
    (metadata / "METADATA").write_text("Name: quorumlog\nVersion: 0.7.0\n")
    with Cluster(tmp_path / "cluster", python_arguments(tmp_path / "old", "quorumlog")) as cluster:
        cluster.start()
        await cluster.wait_ready(0, 1, 2)
        async with Client(cluster.endpoints, timeout_s=60) as client:
            await client.auth.user_add("root", PASSWORD)
            await client.auth.user_add("app", PASSWORD)
            await client.auth.user_grant_role("root", "root")
        await cluster.enable_auth()

        await cluster.roll(0, 1, is_new=True)
        command = "storage", "upgrade", "--timeout=60s", f"--user=root:{PASSWORD}"
        done = await asyncio.to_thread(quorumlog, *command, endpoints=",".join(cluster.endpoints))
        assert done.status == 0 and f"{cluster.endpoints[2]} runs release 0.7.0" in done.stderr
        async with cluster.client(0) as root:
            assert await root.storage_upgrade() == 5
        await cluster.verify()
        await cluster.roll(2, is_new=True)
        async with cluster.client(0) as root:
            await root.auth.disable()
        await cluster.enable_auth()  # this ends no upgrade
        await cluster.verify()
        await cluster.roll(0, 1, 2, is_new=False)
        await cluster.verify()

        await cluster.roll(0, 1, 2, is_new=True)
        async with cluster.client(0) as root:
            await root.storage_upgrade()
            await cluster.verify()
            await cluster.stop(2)
            await root.put("later")
        cluster.is_new[2] = False
        cluster.start(2)
        assert await cluster.wait_exit(2) != 0
        assert "a command of kind 15" in cluster.members[2].log_tail()
        cluster.is_new[2] = True
        cluster.start(2)
        await cluster.wait_ready(2)
        await cluster.verify()
