"""A leader whose loop iterations are long must replicate much in each of them."""

from unittest.mock import Mock

import pytest

from ngrpc.options import Settings
from ngrpc.rpc.link import Link
from raft import TransportOptions


class End(Link):
    def __init__(self, arguments, *, is_client):
        super().__init__(Settings.of(arguments), is_client=is_client)
        self.output = bytearray()
        self.transport = Mock(write=self.output.extend)


@pytest.mark.parametrize(("flushes", "size_bytes"), [(1, 2_000_000), (2, 4_000_000)])
async def test_appends_leave_without_waiting_for_a_window_update(flushes, size_bytes):
    leader = End(TransportOptions().client_arguments(), is_client=True)
    follower = End(TransportOptions().server_arguments(), is_client=False)
    follower.flush()
    leader.data_received(bytes(follower.output))
    headers = [(b":method", b"POST"), (b":scheme", b"http"), (b":path", b"/"), (b":authority", b"follower")]
    leader.http2.open(headers).send(bytes(size_bytes))
    for _ in range(flushes):
        leader.flush()
    assert len(leader.output) > size_bytes
