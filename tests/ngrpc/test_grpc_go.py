"""grpc-go at the other end: etcdctl calls ngrpc's server, and a real etcd answers ngrpc's client."""

import asyncio
from typing import Any

import pytest

import ngrpc
from kvstore.pb import rpc_pb2 as pb
from tests.ngrpc.conftest import Serve
from tests.support.etcd import ETCDCTL

PUT, RANGE, WATCH = "/etcdserverpb.KV/Put", "/etcdserverpb.KV/Range", "/etcdserverpb.Watch/Watch"


async def start_etcdctl(port: int, *arguments: str) -> asyncio.subprocess.Process:
    return await asyncio.create_subprocess_exec(
        ETCDCTL,
        f"--endpoints=127.0.0.1:{port}",
        "--dial-timeout=60s",
        "--command-timeout=60s",
        *arguments,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
    )


async def etcdctl(port: int, *arguments: str) -> tuple[str, str]:
    """Return the output and the errors."""
    process = await start_etcdctl(port, *arguments)
    answer, errors = await process.communicate()
    return answer.decode(), errors.decode() if process.returncode else ""


@pytest.mark.sampled(cases=1)
async def test_etcdctl_is_answered(serve: Serve) -> None:
    """A store of one dict, which cannot delete."""
    stored: dict[bytes, bytes] = {}
    is_event_printed = asyncio.Event()

    async def put(request: Any, context: Any) -> Any:
        stored[request.key] = request.value
        return pb.PutResponse()

    async def get(request: Any, context: Any) -> Any:
        if request.key == b"secret":
            await context.abort(ngrpc.StatusCode.PERMISSION_DENIED, "etcdserver: permission denied")
        reply = pb.RangeResponse()
        if request.key in stored:
            reply.kvs.add(key=request.key, value=stored[request.key])
        return reply

    async def watch(requests: Any, context: Any) -> None:
        header = pb.ResponseHeader(revision=1)
        async for _ in requests:
            await context.write(pb.WatchResponse(header=header, created=True))
            reply = pb.WatchResponse(header=header)
            reply.events.add().kv.key = b"seen"
            await context.write(reply)
            await is_event_printed.wait()  # a client may drop events that it has when a watch is cancelled
            await context.write(pb.WatchResponse(header=header, canceled=True))

    serialize = {"response_serializer": lambda reply: reply.SerializeToString()}
    port = await serve(
        {
            PUT: ngrpc.unary_unary_rpc_method_handler(put, pb.PutRequest.FromString, **serialize),
            RANGE: ngrpc.unary_unary_rpc_method_handler(get, pb.RangeRequest.FromString, **serialize),
            WATCH: ngrpc.stream_stream_rpc_method_handler(watch, pb.WatchRequest.FromString, **serialize),
        }
    )
    large = "x" * 100_000
    assert await etcdctl(port, "put", "key", large) == ("OK\n", "")
    assert await etcdctl(port, "get", "key") == (f"key\n{large}\n", "")
    assert "permission denied" in (await etcdctl(port, "get", "secret"))[1]
    assert "Method not found!" in (await etcdctl(port, "del", "key"))[1]
    watching = await start_etcdctl(port, "watch", "key")
    assert watching.stdout is not None
    assert [await watching.stdout.readline() for _ in range(2)] == [b"PUT\n", b"seen\n"]
    is_event_printed.set()
    assert b"watch is canceled by the server" in (await watching.communicate())[1]


@pytest.mark.sampled(cases=1)
async def test_etcd_answers(etcd: str, key: str) -> None:
    async with ngrpc.insecure_channel(etcd) as channel:

        def serialized(request: Any) -> bytes:
            data: bytes = request.SerializeToString()
            return data

        put = channel.unary_unary(PUT, serialized, pb.PutResponse.FromString)
        get = channel.unary_unary(RANGE, serialized, pb.RangeResponse.FromString)
        watching = channel.stream_stream(WATCH, serialized, pb.WatchResponse.FromString)()
        request = pb.WatchRequest()
        request.create_request.key = key.encode()
        await watching.write(request)
        assert (await watching.read()).created
        value = b"x" * 1_000_000
        await asyncio.gather(*(put(pb.PutRequest(key=key.encode(), value=value)) for _ in range(20)))
        assert (await get(pb.RangeRequest(key=key.encode()))).kvs[0].version == 20
        seen = 0
        while seen < 20:
            seen += len((await watching.read()).events)
        watching.cancel()
        with pytest.raises(ngrpc.AioRpcError) as caught:
            await put(pb.PutRequest())
        assert caught.value.code() is ngrpc.StatusCode.INVALID_ARGUMENT
        assert caught.value.details() == "etcdserver: key is not provided"
