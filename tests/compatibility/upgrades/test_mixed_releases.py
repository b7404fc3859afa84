"""Members of three releases in one cluster: the first one, the current one, and one that knows one more
command."""

from __future__ import annotations

import sys
from pathlib import Path

import grpc
import pytest

from kvstore.pb import rpc_pb2
from quorumlog_cli.history.rpc import Rpc, is_certainly_not_applied, raw
from tests.compatibility.upgrades.later_release import METHOD
from tests.support import ROOT
from tests.support.cluster.cluster import LocalCluster, started, wait_until
from tests.support.cluster.judge import verify_equal_members
from tests.support.releases import FIRST, python_arguments

pytestmark = pytest.mark.slow

SERVE = {
    "today": ["-m", "quorumlog"],
    "later": [str(ROOT / "tests" / "compatibility" / "upgrades" / "later_release.py")],
}


@pytest.fixture(scope="module")
def first_release(tmp_path_factory: pytest.TempPathFactory) -> list[str]:
    """Return the arguments with which Python runs the first release."""
    source = tmp_path_factory.mktemp("first")
    FIRST.unpack(source)
    return python_arguments(source, "quorumlog")


class MixedCluster(LocalCluster):
    """Each member keeps the release with which it was last started."""

    def __init__(self, directory: Path, first_release: list[str]) -> None:
        super().__init__(directory, heartbeat_ms=50, election_ms=500)
        self._serve = SERVE | {"first": first_release}
        self.releases = ["first"] * len(self.members)

    def command(self, index: int, **changed: str) -> list[str]:
        return [sys.executable, *self._serve[self.releases[index]], *super().command(index, **changed)[1:]]

    async def restart(self, index: int, release: str) -> None:
        if self.members[index].is_running:
            await self.stop(index)
        self.releases[index] = release
        self.start(index)

    async def roll(self, release: str) -> None:
        """Restart all members with `release`, one after the other."""
        for index in range(len(self.members)):
            await self.restart(index, release)
            await self.wait_healthy()
            await self.put(index, b"with %d on %s" % (index, release.encode()))

    async def put(self, index: int, key: bytes, method: str = "KV/Put") -> int:
        """Write through one member, with the old command or the new one. Return a revision that contains
        the write."""
        request = rpc_pb2.PutRequest(key=key, value=b"v")
        async with Rpc(self.members[index].endpoint, timeout_s=20) as rpc:
            await rpc.start(method, request, raw)
            return (await rpc.range(rpc_pb2.RangeRequest(key=key))).header.revision

    async def wait_published(self) -> None:
        """Return when each member has published its abilities, and so is ready."""

        async def are_ready() -> bool:
            texts = (member.log_path.read_text() for member in self.members)
            # Each start logs this line before it serves, so an earlier "ready" does not count.
            return all("ready to serve" in text.rpartition("the log holds")[2] for text in texts)

        await wait_until(are_ready, "all members are ready")


async def test_an_upgrade_may_be_undone_until_something_new_is_used(
    tmp_path: Path, first_release: list[str]
) -> None:
    with MixedCluster(tmp_path, first_release) as cluster:
        await started(cluster)
        for index in (0, 1):
            await cluster.restart(index, "later")
            await cluster.wait_healthy()
        with pytest.raises(grpc.aio.AioRpcError, match=r"not capable: .*n3 must be upgraded") as caught:
            await cluster.put(0, b"new", METHOD)
        assert caught.value.code() is grpc.StatusCode.FAILED_PRECONDITION
        assert is_certainly_not_applied(caught.value)
        await cluster.restart(2, "later")
        await cluster.wait_healthy()
        for release in ("first", "today"):
            await cluster.roll(release)
        await verify_equal_members(cluster, await cluster.put(2, b"after"))


async def test_all_releases_apply_a_delete_that_spares_the_records(
    tmp_path: Path, first_release: list[str]
) -> None:
    record, everything = b"quorumlog/tx/record", {"key": b"\0", "range_end": b"\0"}
    with MixedCluster(tmp_path, first_release) as cluster:
        await started(cluster)
        await cluster.restart(0, "today")
        await cluster.wait_healthy()
        for key in (b"a", record, b"z"):
            await cluster.put(1, key)  # the first release reserves nothing
        async with Rpc(cluster.members[0].endpoint, timeout_s=20) as rpc:
            await rpc.start("KV/DeleteRange", rpc_pb2.DeleteRangeRequest(**everything), raw)
        async with Rpc(cluster.members[2].endpoint, timeout_s=20) as rpc:
            left = await rpc.range(rpc_pb2.RangeRequest(**everything))
        assert [kv.key for kv in left.kvs] == [record]
        await verify_equal_members(cluster, left.header.revision)


async def test_a_member_never_skips_an_unknown_command(tmp_path: Path, first_release: list[str]) -> None:
    with MixedCluster(tmp_path, first_release) as cluster:
        await started(cluster)
        # A new cluster would allow at once what the first release does not know.
        await cluster.roll("later")
        await cluster.wait_published()
        await cluster.stop(2)
        await cluster.put(0, b"new", METHOD)
        await cluster.restart(2, "first")  # it knows nothing yet, and learns from the others

        async def is_refused() -> bool:
            return "membership of version 3" in cluster.members[2].log_path.read_text()

        await wait_until(is_refused, "the first release meets what it cannot read")
        async with Rpc(cluster.members[2].endpoint) as rpc:
            assert not (await rpc.range(rpc_pb2.RangeRequest(key=b"new", serializable=True))).kvs
        await cluster.restart(2, "later")
        await cluster.wait_healthy()
        for release, words in (
            ("first", "has format version 3"),
            ("today", "which this version does not know"),
        ):
            await cluster.restart(2, release)
            await cluster.put(0, b"by the others", METHOD)
            assert await cluster.wait_exit(2) == 1
            assert words in cluster.members[2].log_tail()
            await cluster.restart(2, "later")
            await cluster.wait_healthy()
        await verify_equal_members(cluster, await cluster.put(2, b"after", METHOD))
