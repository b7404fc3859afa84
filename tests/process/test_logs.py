"""What members write to their log files."""

import asyncio

import grpc
import pytest

from kvstore.pb import rpc_pb2
from quorumlog_cli.history.rpc import Rpc, raw
from tests.process.conftest import MakeCluster
from tests.support.cluster.cluster import started

pytestmark = [pytest.mark.ours, pytest.mark.slow]


async def test_logs_hold_no_key_and_no_value(make_cluster: MakeCluster) -> None:
    """People read logs and copy them to places that must not see the data."""
    canary = b"canary-7d1f"
    cluster = await started(make_cluster())
    leader = await cluster.leader()
    async with Rpc(cluster.members[leader].endpoint) as rpc:
        put = rpc_pb2.PutRequest(key=canary, value=canary)
        await rpc.put(put)
        await rpc.range(rpc_pb2.RangeRequest(key=canary))
        twice = rpc_pb2.TxnRequest(success=[rpc_pb2.RequestOp(request_put=put)] * 2)
        requests = [
            ("KV/Put", rpc_pb2.PutRequest(key=canary, value=canary, lease=7)),
            ("KV/Put", rpc_pb2.PutRequest(key=canary, value=canary * 150_000)),
            ("KV/Put", rpc_pb2.PutRequest(key=canary, value=canary * 300_000)),
            ("KV/Txn", twice),
            ("KV/Range", rpc_pb2.RangeRequest(key=canary, revision=1 << 50)),
            ("KV/Put", b"\xff" + canary * 10),
            ("KV/Put", b"\x0a\x7f" + canary),
        ]
        for method, request in requests:
            with pytest.raises(grpc.aio.AioRpcError):
                await rpc.start(method, request, raw)
        # Writes are in progress when the leader dies, and when the next one gets the signal to stop.
        calls = [rpc.start("KV/Put", put, raw) for _ in range(50)]
        await calls[0]
        cluster.kill(leader)
        await asyncio.gather(*calls, return_exceptions=True)
    cluster.start(leader)
    await cluster.wait_healthy()
    for index in range(3):
        await cluster.stop(index)
    for member in cluster.members:
        data = member.log_path.read_bytes()
        assert data, f"{member.name} logged nothing at all"
        for form in (canary, canary.hex().encode(), b"Y2FuYXJ5LTdkMW"):
            assert form not in data, f"{member.name} logged the canary"
