"""On grpcio, the calls that arrive while others run start together."""

import asyncio

import grpc
import pytest

from ngrpc.fallback import grpcio, grpcio_groups
from ngrpc.fallback.grpcio_groups import CallGroups
from tests.ngrpc.conftest import until
from tests.support.grpc_handlers import Paths


class Handler:
    """Records each request, and answers b"slow" only when the test allows it."""

    def __init__(self) -> None:
        self.begun: list[bytes] = []
        self.may_end = asyncio.Event()

    async def handle(self, request: bytes, context: object) -> bytes:
        self.begun.append(request)
        if request == b"slow":
            await self.may_end.wait()
        await asyncio.sleep(0)
        return b",".join(self.begun)


@pytest.fixture
def no_time_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(grpcio_groups, "WAIT_S_MAX", 3600)


@pytest.mark.usefixtures("no_time_limit")
async def test_a_server_starts_waiting_calls_in_one_iteration(monkeypatch: pytest.MonkeyPatch) -> None:
    handler, groups = Handler(), CallGroups()
    monkeypatch.setattr("ngrpc.fallback.relay.CallGroups", lambda: groups)
    methods = {"/a/B": grpc.unary_unary_rpc_method_handler(handler.handle)}
    server = grpcio.server(handlers=[Paths(methods)], http1=asyncio.Protocol)
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    try:
        async with grpcio.insecure_channel(f"127.0.0.1:{port}") as channel:
            slow = channel.unary_unary("/a/B")(b"slow")
            await until(lambda: handler.begun)
            others = [channel.unary_unary("/a/B")(b"x") for _ in range(3)]
            await until(lambda: groups._next.calls + len(handler.begun) == 4)
            handler.may_end.set()
            assert await asyncio.gather(slow, *others) == [b"slow", *[b"slow,x,x,x"] * 3]
    finally:
        await server.stop(None)


async def test_a_call_that_blocks_does_not_block_the_others() -> None:
    handler = Handler()
    call = CallGroups().grouped(handler.handle)
    slow = asyncio.create_task(call(b"slow", None))
    await until(lambda: handler.begun)
    assert await asyncio.wait_for(call(b"x", None), 60) == b"slow,x"
    handler.may_end.set()
    await slow


@pytest.mark.usefixtures("no_time_limit")
@pytest.mark.parametrize("order", [(0, 1), (1, 0)])
async def test_cancelled_calls_leave_the_server_idle(order: tuple[int, int]) -> None:
    handler = Handler()
    call = CallGroups().grouped(handler.handle)
    tasks = [asyncio.create_task(call(b"slow", None)) for _ in order]
    await until(lambda: handler.begun)
    for index in order:
        tasks[index].cancel()
        await asyncio.wait([tasks[index]])
    assert (await asyncio.wait_for(call(b"x", None), 60)).endswith(b",x")
