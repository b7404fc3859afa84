"""Members of this release beside those of a later one, which knows one more kind of command."""

from pathlib import Path

import grpc
import pytest

from kvstore.pb import rpc_pb2
from quorumlog_cli.history.rpc import Rpc, is_certainly_not_applied, raw
from tests.compatibility.upgrades import later_release
from tests.compatibility.upgrades.later_release import METHOD
from tests.compatibility.upgrades.two_releases import TwoReleases
from tests.support.cluster.judge import verify_equal_members

pytestmark = pytest.mark.slow


class Cluster(TwoReleases):
    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self.old, self.new = self.new, [later_release.__file__]

    async def put(self, index: int, key: bytes, method: str = "KV/Put") -> int:
        """Write through one member, with the old command or the new one. Return a revision that contains
        the write."""
        request = rpc_pb2.PutRequest(key=key, value=b"v")
        async with Rpc(self.members[index].endpoint, timeout_s=20) as rpc:
            await rpc.start(method, request, raw)
            return (await rpc.range(rpc_pb2.RangeRequest(key=key))).header.revision


async def test_a_new_command_waits_for_the_last_member_and_is_never_skipped(tmp_path: Path) -> None:
    with Cluster(tmp_path) as cluster:
        cluster.start()
        await cluster.wait_ready(0, 1, 2)
        await cluster.roll(0, 1, is_new=True)
        with pytest.raises(grpc.aio.AioRpcError, match=r"not capable: .*n3 must be upgraded") as caught:
            await cluster.put(0, b"new", METHOD)
        assert caught.value.code() is grpc.StatusCode.FAILED_PRECONDITION
        assert is_certainly_not_applied(caught.value)
        await cluster.roll(0, 1, is_new=False)

        await cluster.roll(0, 1, 2, is_new=True)
        await cluster.stop(2)
        await cluster.put(0, b"new", METHOD)
        cluster.is_new[2] = False
        cluster.start(2)
        assert await cluster.wait_exit(2) == 1
        assert "which this version does not know" in cluster.members[2].log_tail()
        cluster.is_new[2] = True
        cluster.start(2)
        await cluster.wait_ready(2)
        await verify_equal_members(cluster, await cluster.put(2, b"after", METHOD))
