"""A rolling upgrade and downgrade of a cluster with authentication."""

from contextlib import suppress
from pathlib import Path

import pytest

from kvstore.client import Client, RequestRefused, Unavailable
from tests.compatibility.upgrades.two_releases import TwoReleases
from tests.support.cluster.cluster import wait_until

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


async def test_both_releases_obey_the_same_permissions(tmp_path: Path) -> None:
    with Cluster(tmp_path) as cluster:
        cluster.start()
        await cluster.wait_ready(0, 1, 2)
        async with Client(cluster.endpoints, timeout_s=60) as client:
            await client.auth.user_add("root", PASSWORD)
            await client.auth.user_add("app", PASSWORD)
            await client.auth.user_grant_role("root", "root")
        await cluster.enable_auth()
        for is_new in (True, False):
            for indices in ((0,), (1, 2)):
                await cluster.roll(*indices, is_new=is_new)
                await cluster.verify()
