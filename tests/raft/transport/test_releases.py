"""A member works with the previous release and the next one, and refuses any other by name."""

from __future__ import annotations

import pytest

from raft.pb import peer_pb2 as pb
from raft.release import RELEASE
from raft.transport import codec
from raft.transport.outsiders import OutsiderKind
from tests.raft.transport.members import heartbeat
from tests.raft.transport.raw_stream import RawStream, hello
from tests.support.raft.cluster import until


@pytest.mark.parametrize("release", [0, RELEASE - 1, RELEASE, RELEASE + 1])
async def test_a_neighbouring_release_is_accepted(start, ports, release):
    await start(2, ports)
    async with RawStream(ports[2]) as raw:
        assert not (await raw.shake_hands(release=release)).refusal


@pytest.mark.parametrize("release", [RELEASE - 2, RELEASE + 2])
async def test_a_distant_release_is_refused_by_name(start, ports, caplog, release):
    member = await start(2, ports)
    async with RawStream(ports[2]) as raw:
        reply = await raw.shake_hands(release=release, name="n1")
    assert reply.refusal == pb.REFUSAL_PROTOCOL_VERSION
    assert f"member n1 runs release 0.{release}" in reply.text and "What to do" in reply.text
    assert reply.text in caplog.text
    assert [each.kind for each in member.stats.outsiders.recent()] == [OutsiderKind.OTHER_RELEASE]
    assert not member.handler.handshakes and not member.handler.fatal


async def test_a_handshake_that_lacks_what_the_previous_release_sends_is_refused(start, ports):
    await start(2, ports)
    frame = pb.PeerFrame.FromString(codec.encode_handshake(hello(release=0)))
    frame.handshake.answers_votes = False
    async with RawStream(ports[2]) as raw:
        assert (await raw.say(frame.SerializeToString())).refusal == pb.REFUSAL_PROTOCOL_VERSION


async def test_a_removed_member_of_a_distant_release_learns_of_its_removal(start, ports):
    member = await start(2, ports)
    member.transport.set_peers([], [1])
    async with RawStream(ports[2]) as raw:
        assert (await raw.shake_hands(release=RELEASE - 2)).refusal == pb.REFUSAL_REMOVED


async def test_a_member_that_turns_out_to_be_outdated_is_not_heard_until_it_is_upgraded(start, ports):
    outdated = set()
    member = await start(2, ports, options={"outdated": outdated})
    async with RawStream(ports[2]) as raw:
        assert not (await raw.shake_hands(release=0)).refusal
        outdated.add(1)
        await raw.write(heartbeat(1, 2))
        assert "too old" in (await raw.ending())[1]
    async with RawStream(ports[2]) as raw:
        assert (await raw.shake_hands(release=0)).refusal == pb.REFUSAL_PROTOCOL_VERSION
    assert not member.handler.messages

    async with RawStream(ports[2]) as raw:
        assert not (await raw.shake_hands()).refusal
        await raw.write(heartbeat(1, 2))
        await until(lambda: member.handler.messages, "it is heard")
