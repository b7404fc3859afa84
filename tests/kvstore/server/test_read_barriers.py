"""A linearizable read never shares a read barrier that began before it arrived.

Such a barrier may have taken its index before a write that the reader already knows to be acknowledged.
"""

import asyncio
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from kvstore.pb.rpc_pb2 import RangeRequest
from kvstore.server import ApiContext, build_methods
from kvstore.store import Store
from tests.support.kvstore.helpers import DEADLINE_S
from tests.support.kvstore.replicas import LocalCall, LocalReplica

GET, RANGE = RangeRequest(key=b"a"), RangeRequest(key=b"a", range_end=b"b")
READS = {
    "direct get": (GET, True),
    "direct range": (RANGE, True),
    "general get": (GET, False),
    "general range": (RANGE, False),
}


class GatedReplica(LocalReplica):
    """Each read barrier waits until the test opens its gate."""

    def __init__(self, store: Store) -> None:
        super().__init__(store)
        self.gates: asyncio.Queue[asyncio.Event] = asyncio.Queue()

    async def read_barrier(self, *, timeout_s: float) -> None:
        gate = asyncio.Event()
        self.gates.put_nowait(gate)
        await gate.wait()


class DirectCall(LocalCall):
    is_over = False

    def __init__(self) -> None:
        super().__init__()
        self.reply: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()

    def answer(self, reply: bytes, trailers: Any = ()) -> None:
        self.reply.set_result(reply)

    def has_room_for(self, reply):
        return True

    def fall_back(self, waited_s: float) -> None:
        """A range also leaves the barrier this way, if the store has no compiled part."""
        self.reply.set_result(b"")


@pytest.fixture
def store(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Store]:
    monkeypatch.setattr(Store, "looks_small", lambda self, request: True)
    store = Store(str(tmp_path))
    yield store
    store.close()


@pytest.mark.parametrize("later", READS)
@pytest.mark.parametrize("earlier", READS)
async def test_a_read_waits_for_a_barrier_that_begins_after_it(
    store: Store, earlier: str, later: str
) -> None:
    replica = GatedReplica(store)
    method = build_methods(ApiContext(store, replica))["/etcdserverpb.KV/Range"]

    def read(request: RangeRequest, is_direct: bool) -> asyncio.Future[Any]:
        if not is_direct:
            return asyncio.ensure_future(method.handler(request, LocalCall(request.SerializeToString())))
        call = DirectCall()
        assert method.fast_path(request.SerializeToString(), call)
        return call.reply

    async with asyncio.timeout(DEADLINE_S):
        first = read(*READS[earlier])
        running = await replica.gates.get()
        second = read(*READS[later])
        running.set()
        await first
        following = asyncio.ensure_future(replica.gates.get())
        await asyncio.wait([second, following], return_when=asyncio.FIRST_COMPLETED)
        assert not second.done(), "it was answered by the barrier that was running when it arrived"
        following.result().set()
        await second
