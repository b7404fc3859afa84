"""A connection whose transport is closed without notice."""

import asyncio

import pytest

from ngrpc.options import Settings
from ngrpc.rpc.client import ClientLink
from ngrpc.sockets.addresses import HostPort, connect


@pytest.mark.parametrize(
    "use", [lambda link: link.end("handshake timeout"), lambda link: link.http2.ping()], ids=["end", "flush"]
)
async def test_a_link_ends_if_its_dial_is_cancelled_as_it_succeeds(serve, caplog, use):
    class Cancelled(ClientLink):
        def connection_made(self, transport):
            super().connection_made(transport)
            dial.cancel()

    link = Cancelled(Settings())
    dial = asyncio.create_task(connect(HostPort("127.0.0.1", await serve({})), lambda: link))
    await asyncio.wait([dial])
    use(link)
    link.flush()
    await link.closed
    assert not caplog.records
