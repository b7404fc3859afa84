"""Calls that a handler answers without a task."""

import asyncio
import logging
from typing import Any

import pytest

import ngrpc
from ngrpc.rpc.direct_call import DirectCall
from tests.ngrpc.conftest import Serve, until


class Direct:
    """Keeps the direct calls, and answers all others by itself."""

    def __init__(self) -> None:
        self.calls: list[tuple[bytes, DirectCall]] = []
        self.codes: list[ngrpc.StatusCode] = []

    def take(self, request: bytes, call: DirectCall) -> bool:
        if request == b"decline":
            return False
        call.when_over = self.codes.append
        self.calls.append((request, call))
        if request == b"raise":
            raise ValueError("a bug")
        return True

    async def behaviour(self, request: bytes, context: Any) -> bytes:
        return b"usual " + request

    @property
    def handler(self) -> ngrpc.RpcMethodHandler:
        return ngrpc.unary_unary_rpc_method_handler(self.behaviour)._replace(direct=self.take)


@pytest.fixture
def direct() -> Direct:
    return Direct()


@pytest.fixture
async def call(serve: Serve, direct: Direct) -> Any:
    port = await serve({"/a": direct.handler})
    async with ngrpc.insecure_channel(f"127.0.0.1:{port}") as channel:
        yield channel.unary_unary("/a")


async def test_an_answer_and_an_error(call: Any, direct: Direct) -> None:
    good, bad = call(b"1"), call(b"2", timeout=6000)
    await until(lambda: len(direct.calls) == 2)
    assert [request for request, _ in direct.calls] == [b"1", b"2"]
    assert direct.calls[0][1].timeout_s is None and 5900 < (direct.calls[1][1].timeout_s or 0) <= 6000
    direct.calls[0][1].answer(b"one", (("x", "y"),))
    direct.calls[1][1].fail(ngrpc.StatusCode.NOT_FOUND, "no two")
    assert await good == b"one"
    assert ("x", "y") in await good.trailing_metadata()
    with pytest.raises(ngrpc.AioRpcError, match="no two"):
        await bad
    assert direct.codes == [ngrpc.StatusCode.OK, ngrpc.StatusCode.NOT_FOUND]
    direct.calls[0][1].answer(b"again")
    direct.calls[1][1].fail(ngrpc.StatusCode.UNKNOWN, "again")
    assert len(direct.codes) == 2


async def test_the_usual_function_answers_the_others(call: Any, direct: Direct) -> None:
    assert await call(b"decline") == b"usual decline"
    assert await call(b"a", metadata=(("token", "x"),)) == b"usual a"
    assert await call(b"a" * 1000, compression=2) == b"usual " + b"a" * 1000
    assert direct.calls == []


@pytest.mark.parametrize("ignored", [["version"], lambda name: name != "token"], ids=["names", "function"])
async def test_some_metadata_may_be_ignored(serve: Serve, direct: Direct, ignored: Any) -> None:
    port = await serve({"/a": direct.handler}, ignored_metadata=ignored)
    async with ngrpc.insecure_channel(f"127.0.0.1:{port}") as channel:
        call = channel.unary_unary("/a")
        both = (("version", "3"), ("token", "x"))
        assert await call(b"a", metadata=both) == b"usual a"
        assert await call(b"a" * 1000, compression=2) == b"usual " + b"a" * 1000
        answer = call(b"b", metadata=both[:1])
        await until(lambda: direct.calls)
        direct.calls[0][1].answer(b"direct b")
        assert await answer == b"direct b"


async def test_an_unforeseen_error_ends_only_its_call(
    call: Any, direct: Direct, caplog: pytest.LogCaptureFixture
) -> None:
    with pytest.raises(ngrpc.AioRpcError, match="Unexpected <class 'ValueError'>"):
        await call(b"raise")
    assert "a handler failed: ValueError" in caplog.text
    assert await call(b"decline") == b"usual decline"


async def test_a_client_that_goes_is_noticed(call: Any, direct: Direct) -> None:
    gone = call(b"1")
    await until(lambda: direct.calls)
    gone.cancel()
    await until(lambda: direct.codes)
    assert direct.codes == [ngrpc.StatusCode.CANCELLED] and direct.calls[0][1].is_over
    direct.calls[0][1].answer(b"too late")


async def test_a_callback_that_raises_harms_no_other_call(
    serve: Serve, direct: Direct, caplog: pytest.LogCaptureFixture
) -> None:
    port = await serve({"/a": direct.handler})
    channel = ngrpc.insecure_channel(f"127.0.0.1:{port}")
    calls = [channel.unary_unary("/a")(b"%d" % number) for number in range(3)]
    await until(lambda: len(direct.calls) == 3)
    direct.calls[0][1].when_over = lambda code: direct.codes[99]  # type: ignore[assignment,return-value]
    with caplog.at_level(logging.CRITICAL):
        await channel.close()
        await until(lambda: not serve.server.links)
    assert direct.codes == [ngrpc.StatusCode.CANCELLED] * 2
    assert serve.server.call_count == 0
    assert all(call.done() for call in calls)


async def test_a_large_answer_is_over_when_it_is_sent(call: Any, direct: Direct) -> None:
    large = call(b"1")
    await until(lambda: direct.calls)
    direct.calls[0][1].answer(b"x" * 3_000_000)
    assert not direct.codes
    assert len(await large) == 3_000_000
    await until(lambda: direct.codes)


async def test_large_answers_share_the_limit_of_their_connection(serve: Serve, direct: Direct) -> None:
    options = [("ngrpc.max_connection_bytes", 1_000_000), ("grpc.max_receive_message_length", 100_000)]
    port = await serve({"/a": direct.handler}, options=options)
    async with ngrpc.insecure_channel(f"127.0.0.1:{port}") as channel:
        answers = [channel.unary_unary("/a")(b"1") for _ in range(3)]
        await until(lambda: len(direct.calls) == 3)
        for _, call in direct.calls:
            call.answer(b"x" * 2_000_000)
        assert direct.codes == [ngrpc.StatusCode.RESOURCE_EXHAUSTED] * 2
        assert len(await answers[0]) == 2_000_000


async def test_a_server_that_stops_waits_for_it(serve: Serve, direct: Direct) -> None:
    port = await serve({"/a": direct.handler})
    async with ngrpc.insecure_channel(f"127.0.0.1:{port}") as channel:
        answer = channel.unary_unary("/a")(b"1")
        await until(lambda: direct.calls)
        stopping = asyncio.ensure_future(serve.server.stop(30))
        await asyncio.sleep(0)
        direct.calls[0][1].answer(b"one")
        assert await answer == b"one"
        await stopping
    assert serve.server.call_count == 0


async def test_a_lone_answer_leaves_at_once_and_several_share_a_write(call: Any, direct: Direct) -> None:
    lone = call(b"a")
    await until(lambda: direct.calls)
    _, waiting = direct.calls.pop()
    http2 = waiting._link.http2
    waiting.answer(b"lone")
    assert not http2.unsent_bytes and direct.codes == [ngrpc.StatusCode.OK]
    assert await lone == b"lone"

    both = call(b"b"), call(b"c")
    await until(lambda: len(direct.calls) == 2)
    sent_bytes = http2.sent_bytes
    for request, waiting in direct.calls:
        waiting.answer(request)
    assert http2.sent_bytes == sent_bytes
    assert [await one for one in both] == [b"b", b"c"]
