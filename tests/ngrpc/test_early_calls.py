"""Calls that are sent without waiting for the HTTP/2 handshake."""

import asyncio

import ngrpc
from ngrpc.rpc import client
from ngrpc.sockets.addresses import parse_target


async def test_only_the_early_method_reaches_an_address_that_fails_the_handshake(serve, monkeypatch):
    received = []

    async def hang_up(reader, writer):
        received.append(await reader.readuntil(b"early request"))
        writer.write(b"HTTP/1.1 400 Bad Request\r\n\r\n")
        failing.close()
        received.append(await reader.read())
        writer.close()

    async def echo(request, context):
        return request

    async def resolve(_):
        return [parse_target(f"127.0.0.1:{each}") for each in (failing.sockets[0].getsockname()[1], port)]

    port = await serve(dict.fromkeys(["/t/Early", "/t/Late"], ngrpc.unary_unary_rpc_method_handler(echo)))
    monkeypatch.setattr(client, "resolve_endpoint", resolve)
    options = ("ngrpc.early_method", "/t/Early"), ("ngrpc.first_dial_races", False)
    async with (
        await asyncio.start_server(hang_up, "127.0.0.1", 0) as failing,
        ngrpc.insecure_channel("members.test:1", options) as channel,
    ):
        late = channel.unary_unary("/t/Late")(b"late request")
        assert await channel.unary_unary("/t/Early")(b"early request") == b"early request"
        assert await late == b"late request"
    assert received and b"late request" not in b"".join(received)
