"""Heartbeats overtake the data on the stream of messages."""

import asyncio

import pytest

from raft.core import messages as m
from raft.core.types import Entry
from raft.transport import heartbeats
from tests.raft.transport.members import heartbeat
from tests.support.raft.cluster import until
from tests.support.relay import Relay

DATA = bytes(4 * heartbeats.DATA_BYTES_MIN)
APPEND = m.AppendEntries(1, 2, 5, 0, 0, [Entry(1, 1, 0, DATA)], 0)


class Congested(Relay):
    """Holds back the connections that carry much, until `open` is set."""

    def __init__(self, target_port: int) -> None:
        super().__init__(target_port)
        self.open = asyncio.Event()
        self._held = set()

    async def hold(self, splice, data: bytes, *, is_outward: bool) -> None:
        if len(data) > 10_000:
            self._held.add(splice)
        if is_outward and splice in self._held:
            await self.open.wait()


@pytest.mark.parametrize(
    ("data", "sign_of_life"),
    [(APPEND, heartbeat(1, 2)), (m.Propose(1, 2, 5, 1, 9, [DATA]), m.HeartbeatReply(1, 2, 5))],
    ids=["leader", "follower"],
)
async def test_a_copy_arrives_before_the_data(start, ports, data, sign_of_life) -> None:
    b = await start(2, ports)
    async with Congested(ports[2]) as link:
        a = await start(1, ports, dialled={2: link.port}, options={"keepalive_timeout_s": 60.0})
        await a.connected(2)
        a.transport.send([data, sign_of_life, sign_of_life])
        await until(lambda: b.handler.messages, "the copy")
        assert b.handler.messages == [sign_of_life]
        link.open.set()
        await until(lambda: len(b.handler.messages) == 4, "the originals")
        assert b.handler.messages == [sign_of_life, data, sign_of_life, sign_of_life]


async def test_the_latest_heartbeat_is_copied_however_soon_it_follows_a_copy(start, ports) -> None:
    """A read waits for it. If it were dropped, the read would wait for the data, or for the next tick."""
    b = await start(2, ports)
    async with Congested(ports[2]) as link:
        a = await start(1, ports, dialled={2: link.port}, options={"keepalive_timeout_s": 60.0})
        await a.connected(2)
        a.transport.send([APPEND])
        for number in (1, 2, 3):
            a.transport.send([heartbeat(1, 2, 10 * number)])
            a.transport.send([heartbeat(1, 2, 10 * number + 1)])
            await until(lambda number=number: len(b.handler.messages) == number, "the copy")
        assert b.handler.messages == [heartbeat(1, 2, index) for index in (11, 21, 31)]
        link.open.set()


async def test_without_data_there_is_no_second_connection(start, ports) -> None:
    b = await start(2, ports)
    async with Relay(ports[2]) as link:
        a = await start(1, ports, dialled={2: link.port})
        await a.connected(2)
        await b.connected(1)
        await until(lambda: len(link.splices) == 1, "the probe for copies has ended")
        a.transport.send([heartbeat(1, 2)] * 4000)
        await until(lambda: len(b.handler.messages) == 4000, "the heartbeats")
        assert len(link.splices) == 1


async def test_a_peer_without_this_stream_gets_every_message_once(start, ports, monkeypatch, caplog) -> None:
    monkeypatch.setattr(heartbeats, "HEARTBEATS_PATH", "/quorumlogpb.Peer/Unknown")
    caplog.set_level("DEBUG", heartbeats.logger.name)
    a, b = await start(1, ports), await start(2, ports)
    await a.connected(2)
    a.transport.send([APPEND, heartbeat(1, 2)])
    await until(lambda: "no heartbeat stream" in caplog.text, "the refusal")
    a.transport.send([heartbeat(1, 2, 1)])
    await until(lambda: len(b.handler.messages) == 3, "the messages")
    assert b.handler.messages == [APPEND, heartbeat(1, 2), heartbeat(1, 2, 1)]
    assert not a.stats.disconnects and not a.handler.fatal
