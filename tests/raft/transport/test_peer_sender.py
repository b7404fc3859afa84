"""An outgoing stream, in situations that are rare on a real network."""

import asyncio
import gc
import random
from types import SimpleNamespace
from typing import Any, cast

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raft.transport.codec import OutboundFrame
from raft.transport.handshake import StreamFailed
from raft.transport.interface import Peer, TransportStats
from raft.transport.options import TransportOptions
from raft.transport.peer_sender import Backoff, PeerSender
from tests.support.virtual_loop import run_virtually


class BrokenCall:
    """A stream on which writes fail, and whose end comes late."""

    has_room = False

    def __init__(self) -> None:
        self.cancelled = asyncio.Event()
        self.over = asyncio.Event()

    async def read(self) -> bytes:
        await self.over.wait()
        raise RuntimeError("the stream broke")

    async def write(self, frame: bytes) -> None:
        raise asyncio.InvalidStateError("it is over")

    def cancel(self) -> None:
        self.cancelled.set()


class Handler:
    def on_unreachable(self, node_id: int) -> None: ...

    def on_unsent(self, messages: Any) -> None: ...


async def test_a_stop_while_a_stream_ends_leaves_no_error_unread() -> None:
    unread: list[dict[str, Any]] = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: unread.append(context))
    sender = PeerSender(
        Peer(2, "n2", ("127.0.0.1:1",)),
        cast(Any, SimpleNamespace(shake_hands=lambda *_, **__: None)),
        TransportOptions(),
        TransportStats(),
        cast(Any, Handler()),
        random.Random(1),
    )
    call = BrokenCall()
    pump = asyncio.create_task(sender._pump(cast(Any, call)))
    await asyncio.sleep(0)
    assert sender.connected
    sender.send(OutboundFrame(2, b"x", [], False, None))
    await call.cancelled.wait()
    pump.cancel()
    with pytest.raises(asyncio.CancelledError):
        await pump
    call.over.set()
    await asyncio.sleep(0)
    await asyncio.sleep(0)
    gc.collect()
    assert unread == []


def test_only_the_first_call_of_each_process_ends_the_backoff() -> None:
    async def main() -> None:
        options, dials = TransportOptions(reconnect_first_s=100, reconnect_max_s=100), []
        sender = PeerSender(
            Peer(2, "n2", ("127.0.0.1:1",)), None, options, TransportStats(), Handler(), random.Random(1)
        )

        async def dial() -> None:
            dials.append(1)
            raise StreamFailed("nobody listens")

        sender._run_stream = dial
        running, counts = asyncio.create_task(sender.run()), []
        for run_id in (7, 7, 8):
            await asyncio.sleep(1)
            sender.inbound_began(run_id)
            await asyncio.sleep(0.001)
            counts.append(len(dials))
        running.cancel()
        assert counts == [2, 2, 3]

    run_virtually(main())


@given(st.integers(0, 2**32))
def test_back_off_grows_to_its_limit_and_starts_again(seed: int) -> None:
    backoff = Backoff(0.1, 1.0, random.Random(seed))
    pauses = [backoff.next_s() for _ in range(8)]
    for pause, limit in zip(pauses, (0.1, 0.2, 0.4, 0.8, 1.0, 1.0, 1.0, 1.0), strict=True):
        assert limit / 2 <= pause <= limit
    backoff.reset()
    assert backoff.next_s() <= 0.1
