"""Messages that do not wait for the next turn of the event loop: `take_each`, and `write_nowait`."""

import asyncio
from typing import Any

import pytest

import ngrpc
from ngrpc.rpc import link
from ngrpc.rpc.call import UNSENT_BYTES_MAX
from tests.ngrpc.conftest import Serve, until

PATH = "/test/Stream"


def handler(behaviour: Any) -> dict[str, Any]:
    return {PATH: ngrpc.stream_stream_rpc_method_handler(behaviour)}


async def test_each_message_is_taken_also_those_that_came_before(serve: Serve) -> None:
    taken: list[bytes] = []
    may_take = asyncio.Event()

    async def behaviour(_: Any, context: Any) -> None:
        await may_take.wait()
        await ngrpc.take_each(context, taken.append)
        await context.write(b"%d" % len(taken))

    async with ngrpc.insecure_channel(f"127.0.0.1:{await serve(handler(behaviour))}") as channel:
        call = channel.stream_stream(PATH)()
        await call.write(b"early")
        await call.write(b"too")
        may_take.set()
        await until(lambda: len(taken) == 2)
        await call.write(b"late")
        await until(lambda: len(taken) == 3)
        await call.done_writing()
        assert await call.read() == b"3"
    assert taken == [b"early", b"too", b"late"]


async def test_compressed_messages_keep_their_place(serve: Serve) -> None:
    taken: list[bytes] = []

    async def behaviour(_: Any, context: Any) -> None:
        await context.write(b"ready")
        await ngrpc.take_each(context, taken.append)

    async with ngrpc.insecure_channel(f"127.0.0.1:{await serve(handler(behaviour))}") as channel:
        call = channel.stream_stream(PATH)(compression=ngrpc.Compression.Gzip)
        await call.read()
        call._stream.send(b"first")
        await until(lambda: taken)
        await call.write(bytes(2000))
        call._stream.send(b"plain")
        await until(lambda: len(taken) == 3)
    assert taken == [b"first", bytes(2000), b"plain"]


@pytest.mark.parametrize("writes", [1, 2])
async def test_what_take_raises_ends_the_handler(serve: Serve, writes: int) -> None:
    taken: list[bytes] = []

    def take(message: bytes) -> None:
        taken.append(message)
        if len(taken) == writes:
            raise ValueError

    async def behaviour(_: Any, context: Any) -> None:
        try:
            await ngrpc.take_each(context, take)
        except ValueError:
            await context.abort(ngrpc.StatusCode.DATA_LOSS, "no good")

    async with ngrpc.insecure_channel(f"127.0.0.1:{await serve(handler(behaviour))}") as channel:
        call = channel.stream_stream(PATH)()
        for number in range(writes):
            await call.write(b"x")
            await until(lambda number=number: len(taken) > number)  # type: ignore[misc]
        assert await call.code() is ngrpc.StatusCode.DATA_LOSS


async def test_write_nowait_while_there_is_room(serve: Serve) -> None:
    may_read = asyncio.Event()

    async def behaviour(requests: Any, context: Any) -> None:
        await may_read.wait()
        await context.write(b"%d" % sum([len(request) async for request in requests]))

    async with ngrpc.insecure_channel(f"127.0.0.1:{await serve(handler(behaviour))}") as channel:
        call = channel.stream_stream(PATH)()
        assert not call.has_room, "it has not begun"
        await call.wait_for_connection()
        sent_bytes = call._link.http2.sent_bytes
        call.write_nowait(b"x" * UNSENT_BYTES_MAX)
        assert call._link.http2.sent_bytes > sent_bytes + UNSENT_BYTES_MAX, "it left at once"
        count = 1
        while call.has_room:  # until the windows of HTTP/2 are full, for nobody reads
            call.write_nowait(b"x" * UNSENT_BYTES_MAX)
            count += 1
        may_read.set()
        await until(lambda: call.has_room)
        await call.done_writing()
        assert not call.has_room
        assert await call.read() == b"%d" % (count * UNSENT_BYTES_MAX)


@pytest.mark.parametrize("raises", [False, True])
async def test_a_handler_that_is_cancelled_by_its_message_harms_no_other_call(
    serve: Serve, raises: bool
) -> None:
    async def behaviour(_: Any, context: Any) -> None:
        def take(_: bytes) -> None:
            context.task.cancel()
            if raises:
                raise ValueError

        await context.write(b"ready")
        await ngrpc.take_each(context, take)

    async with ngrpc.insecure_channel(f"127.0.0.1:{await serve(handler(behaviour))}") as channel:
        other, call = channel.stream_stream(PATH)(), channel.stream_stream(PATH)()
        assert await other.read() == await call.read() == b"ready"
        await call.write(b"x")
        await call.done_writing()  # in the same packet
        assert await call.code() is ngrpc.StatusCode.CANCELLED
        assert other.has_room


async def test_messages_that_arrive_together_are_all_taken_if_the_first_cancels_the_handler(
    serve: Serve,
) -> None:
    taken: list[bytes] = []

    async def behaviour(_: Any, context: Any) -> None:
        def take(message: bytes) -> None:
            taken.append(message)
            context.task.cancel()

        await context.write(b"ready")
        await ngrpc.take_each(context, take)

    async with ngrpc.insecure_channel(f"127.0.0.1:{await serve(handler(behaviour))}") as channel:
        call = channel.stream_stream(PATH)()
        assert await call.read() == b"ready"
        for message in (b"a", b"b", b"c"):  # in one packet
            await call.write(message)
        assert await call.code() is ngrpc.StatusCode.CANCELLED
    assert taken == [b"a", b"b", b"c"]


async def test_what_cannot_be_sent_holds_up_nothing(serve: Serve) -> None:
    async def behaviour(requests: Any, context: Any) -> None:
        await context.write(b"%d" % len([request async for request in requests]))

    async with ngrpc.insecure_channel(f"127.0.0.1:{await serve(handler(behaviour))}") as channel:
        call = channel.stream_stream(PATH)()
        await call.wait_for_connection()
        with pytest.raises(TypeError):
            call.write_nowait("text")
        await call.write(b"x")
        await call.done_writing()
        assert await call.read() == b"1"


async def test_a_large_message_leaves_over_several_iterations_of_the_loop(serve: Serve, monkeypatch) -> None:
    async def behaviour(requests: Any, context: Any) -> None:
        await context.write(b"%d" % sum([len(request) async for request in requests]))

    monkeypatch.setattr(link, "WRITE_BYTES", 1024)
    options = [("ngrpc.max_flush_bytes", 1024)]
    async with ngrpc.insecure_channel(f"127.0.0.1:{await serve(handler(behaviour))}", options) as channel:
        call = channel.stream_stream(PATH)()
        await call.wait_for_connection()
        sent_bytes = call._link.http2.sent_bytes
        call.write_nowait(b"x" * 50_000)
        assert 0 < call._link.http2.sent_bytes - sent_bytes < 25_000
        await call.done_writing()
        assert await call.read() == b"50000"


@pytest.mark.parametrize("writes_through", [False, True])
async def test_a_bulk_writer_does_not_wait_for_the_loop(serve: Serve, writes_through: bool) -> None:
    message = bytes(UNSENT_BYTES_MAX + 1)

    async def behaviour(_: Any, context: Any) -> None:
        if writes_through:
            ngrpc.write_through(context)
        iterations: list[None] = []
        asyncio.get_running_loop().call_soon(iterations.append, None)
        await context.write(message)
        await context.write(b"waited" if iterations else b"at once")

    async with ngrpc.insecure_channel(f"127.0.0.1:{await serve(handler(behaviour))}") as channel:
        call = channel.stream_stream(PATH)()
        assert await call.read() == message
        assert await call.read() == (b"at once" if writes_through else b"waited")
