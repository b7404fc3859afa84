"""ngrpc and grpc.aio as server and as client, in all four combinations, on stubs and servicers by protoc."""

import asyncio
import logging
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import grpc
import grpc.aio
import pytest

import ngrpc

LIBRARIES = {"ngrpc": ngrpc, "grpcio": grpc.aio}
SIZE = [("grpc.max_receive_message_length", 8 * 1024 * 1024)]


def name_of(code: Any) -> str:
    name: str = code.name
    return name


@pytest.fixture(params=["ngrpc-ngrpc", "ngrpc-grpcio", "grpcio-ngrpc"])
def pair(request: pytest.FixtureRequest) -> tuple[Any, Any]:
    """The server and the client. grpcio with itself is not tested here."""
    server, client = request.param.split("-")
    return LIBRARIES[server], LIBRARIES[client]


def servicer_of(echo: Any, events: asyncio.Queue[str]) -> Any:
    class Service(echo.Servicer):
        async def Once(self, request: Any, context: Any) -> Any:
            if request.text == "abort":
                await context.abort(grpc.StatusCode.NOT_FOUND, "keine Äpfel: 100%", (("why-bin", b"\0\xff"),))
            if request.text == "set":
                context.set_code(grpc.StatusCode.DATA_LOSS)
                context.set_details("a bit is gone")
                context.set_trailing_metadata((("bit", "7"),))
            if request.text == "fail":
                raise ValueError("a secret")
            if request.text == "metadata":
                await context.send_initial_metadata((("first", "1"),))
                context.set_trailing_metadata((("last", "2"),))
                found = dict(context.invocation_metadata())
                return echo.Text(text=f"{found['key']} {found['key-bin']!r}")
            if request.text == "wait":
                await wait(context)
            return request

        async def Down(self, request: Any, context: Any) -> AsyncIterator[Any]:
            if request.text == "wait":
                yield request
                await wait(context)
            for number in range(int(request.text)):
                yield echo.Text(text=str(number))

        async def Up(self, request_iterator: Any, context: Any) -> Any:
            return echo.Text(text="+".join([request.text async for request in request_iterator]))

        async def Both(self, request_iterator: Any, context: Any) -> None:
            while (request := await context.read()) is not grpc.aio.EOF and request:
                await context.write(echo.Text(text=request.text.upper()))
                if request.text == "enough":
                    return

    async def wait(context: Any) -> None:
        await events.put("begun")
        try:
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            await events.put("cancelled")
            raise

    return Service()


@pytest.fixture
def events() -> asyncio.Queue[str]:
    return asyncio.Queue()


@pytest.fixture
async def stub(pair: tuple[Any, Any], echo: Any, events: asyncio.Queue[str]) -> AsyncIterator[Any]:
    async with connected(pair, echo, events) as found:
        yield found


@asynccontextmanager
async def connected(
    pair: tuple[Any, Any], echo: Any, events: asyncio.Queue[str], **arguments: Any
) -> AsyncIterator[Any]:
    server = pair[0].server(options=SIZE, **arguments)
    echo.add(servicer_of(echo, events), server)
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    async with pair[1].insecure_channel(f"127.0.0.1:{port}", options=SIZE, **arguments) as channel:
        yield echo.Stub(channel)
    await server.stop(None)


async def test_each_kind_of_call(stub: Any, echo: Any) -> None:
    text = echo.Text
    assert (await stub.Once(text(text="hello"))).text == "hello"
    assert [reply.text async for reply in stub.Down(text(text="3"))] == ["0", "1", "2"]
    assert [reply.text async for reply in stub.Down(text(text="0"))] == []
    assert (await stub.Up(iter([text(text="a"), text(text="b")]))).text == "a+b"

    async def requests() -> AsyncIterator[Any]:
        for word in ("x", "y"):
            yield text(text=word)

    assert [reply.text async for reply in stub.Both(requests())] == ["X", "Y"]


async def test_reading_and_writing_in_turn(stub: Any, echo: Any, pair: tuple[Any, Any]) -> None:
    call = stub.Both()
    for word in ("one", "two"):
        await call.write(echo.Text(text=word))
        assert (await call.read()).text == word.upper()
    await call.done_writing()
    assert not await call.read()
    assert name_of(await call.code()) == "OK"
    call = stub.Up()
    for word in ("a", "b", "c"):
        await call.write(echo.Text(text=word))
    await call.done_writing()
    assert (await call).text == "a+b+c"


async def test_a_server_that_ends_before_the_client(stub: Any, echo: Any) -> None:
    call = stub.Both()
    await call.write(echo.Text(text="enough"))
    assert (await call.read()).text == "ENOUGH"
    assert not await call.read()
    assert name_of(await call.code()) == "OK"


@pytest.mark.sampled(cases=6)
@pytest.mark.parametrize("size", [0, 1, 16_384, 65_536, 3_000_000])
async def test_messages_of_any_size(stub: Any, echo: Any, size: int) -> None:
    text = echo.Text(text="x" * size)
    assert await stub.Once(text) == text
    assert len((await stub.Up([text, text])).text) == 2 * size + 1


@pytest.mark.sampled(cases=1)
async def test_many_at_a_time(stub: Any, echo: Any) -> None:
    texts = [echo.Text(text=str(number) * (number % 50)) for number in range(300)]
    assert await asyncio.gather(*map(stub.Once, texts)) == texts


async def test_errors(stub: Any, echo: Any, pair: tuple[Any, Any], caplog: pytest.LogCaptureFixture) -> None:
    error_type = getattr(pair[1], "AioRpcError", None)
    with pytest.raises(error_type) as caught:
        await stub.Once(echo.Text(text="abort"))
    error = caught.value
    assert (name_of(error.code()), error.details()) == ("NOT_FOUND", "keine Äpfel: 100%")
    assert dict(error.trailing_metadata())["why-bin"] == b"\0\xff"
    with pytest.raises(error_type) as caught:
        await stub.Once(echo.Text(text="set"))
    error = caught.value
    assert (name_of(error.code()), error.details()) == ("DATA_LOSS", "a bit is gone")
    assert dict(error.trailing_metadata())["bit"] == "7"
    with caplog.at_level(logging.CRITICAL), pytest.raises(error_type) as caught:
        await stub.Once(echo.Text(text="fail"))
    assert name_of(caught.value.code()) == "UNKNOWN"
    assert "secret" not in caught.value.details() or pair[0] is not ngrpc or ngrpc.WHY_GRPCIO


async def test_metadata(stub: Any, echo: Any) -> None:
    call = stub.Once(echo.Text(text="metadata"), metadata=(("key", "value"), ("key-bin", b"\0\1")))
    assert dict(await call.initial_metadata())["first"] == "1"
    assert (await call).text == "value b'\\x00\\x01'"
    assert dict(await call.trailing_metadata())["last"] == "2"


async def test_a_deadline(stub: Any, echo: Any, pair: tuple[Any, Any], events: asyncio.Queue[str]) -> None:
    with pytest.raises(pair[1].AioRpcError) as caught:
        await stub.Once(echo.Text(text="wait"), timeout=0.1)
    assert name_of(caught.value.code()) == "DEADLINE_EXCEEDED"
    # On a busy machine the handler may not have begun. If it has, it was cancelled.
    if not events.empty():
        assert [await events.get(), await events.get()] == ["begun", "cancelled"]


async def test_cancelling(stub: Any, echo: Any, events: asyncio.Queue[str]) -> None:
    task = asyncio.ensure_future(_awaited(stub.Once(echo.Text(text="wait"))))
    assert await events.get() == "begun"
    task.cancel()
    assert await events.get() == "cancelled"
    with pytest.raises(asyncio.CancelledError):
        await task
    call = stub.Down(echo.Text(text="wait"))
    assert (await call.read()).text == "wait"
    assert await events.get() == "begun"
    assert call.cancel()
    assert await events.get() == "cancelled"
    with pytest.raises(asyncio.CancelledError):
        await call.read()
    assert not call.cancel()


async def _awaited(call: Any) -> Any:
    return await call


@pytest.mark.sampled(cases=6)
@pytest.mark.parametrize("compression", [grpc.Compression.Gzip, grpc.Compression.Deflate])
async def test_compressed_both_ways(
    pair: tuple[Any, Any], echo: Any, events: asyncio.Queue[str], compression: grpc.Compression
) -> None:
    async with connected(pair, echo, events, compression=compression) as stub:
        text = echo.Text(text="quorum " * 10_000)
        assert await stub.Once(text) == text
        assert (await stub.Once(echo.Text(text="x"))).text == "x"
        assert len((await stub.Up([text, text])).text) == 140_001
        assert [reply.text async for reply in stub.Both([text])] == [text.text.upper()]
