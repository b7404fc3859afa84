"""Members of the previous release and of this one catch up from each other during a compaction."""

import sys

import pytest

from kvstore.client import Client
from kvstore.pb.rpc_pb2 import PutRequest, TxnRequest
from quorumlog_cli.history.rpc import Rpc
from tests.support import ROOT
from tests.support.cluster.cluster import LocalCluster, started
from tests.support.cluster.judge import verify_equal_members
from tests.support.cluster.lagging_member import INSTALLED, SMALL_LOG, Filler, Output, verify_all
from tests.support.releases import PREVIOUS, python_arguments

pytestmark = pytest.mark.slow

STALLED = "the sweep has stalled"
STALLING_MEMBER = f"""
import runpy, sys
sys.path[0] = sys.argv.pop(1)
from kvstore.store import Store

sweep_slice, last = Store.sweep_slice, None

def stall_after_a_removal(store):
    global last
    if last is None:
        done = sweep_slice(store)
        if not done.events:
            return done
        last = type(done)(done.swept, 0, [])
        print({STALLED!r} * (not store.is_swept), flush=True)
    return last

Store.sweep_slice = stall_after_a_removal
runpy.run_module("quorumlog", run_name="__main__")
"""


class StallingSenders(LocalCluster):
    """The first two members never finish a compaction."""

    senders = receiver = ROOT

    def command(self, index, **changed):
        stalling = ["-c", STALLING_MEMBER, str(self.senders)]
        program = stalling if index < 2 else python_arguments(self.receiver, "quorumlog")
        return [sys.executable, *program, *super().command(index, **changed)[1:]]


@pytest.mark.parametrize("older", ["receiver", "senders", None])
async def test_a_member_catches_up_in_the_middle_of_a_compaction(tmp_path, older):
    with StallingSenders(tmp_path / "cluster", election_ms=2000, extra_args=SMALL_LOG) as cluster:
        if older:
            PREVIOUS.unpack(tmp_path / "old")
            setattr(cluster, older, tmp_path / "old")
        outputs = [Output(member) for member in cluster.members]
        await started(cluster)
        cluster.kill(2)
        filler = Filler(cluster)
        await filler.cut_logs([0, 1])
        async with Rpc(cluster.endpoints[0], timeout_s=60) as rpc, Client(cluster.endpoints[:2]) as client:
            for number in range(200):
                puts = [PutRequest(key=b"%d" % key, value=b"%d" % number * key * 5) for key in range(100)]
                reply = await rpc.txn(TxnRequest(success=[{"request_put": put} for put in puts]))
            await client.compact(reply.header.revision)
        for output in outputs[:2]:
            await output.wait(STALLED)
        await filler.write(1, [0, 1])

        cluster.start(2)
        await outputs[2].wait(INSTALLED)
        await verify_all(cluster, filler)
        fallbacks = sum(output.count("instead of a checkpoint") for output in outputs)
        assert fallbacks == 0

        async with Client([cluster.endpoints[2]], timeout_s=60) as client:
            await client.compact(filler.revision, physical=True)
            assert (await client.get("99")).value == b"199" * 495
        await verify_equal_members(cluster, filler.revision)
