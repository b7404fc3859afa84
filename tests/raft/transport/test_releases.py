"""A member works with the previous release and the next one, and refuses any other by name."""

import pytest

from raft.pb import peer_pb2 as pb
from raft.release import RELEASE
from raft.transport.outsiders import OutsiderKind
from tests.raft.transport.raw_stream import RawStream


@pytest.mark.parametrize("release", [RELEASE - 1, RELEASE, RELEASE + 1])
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


async def test_a_member_that_names_no_release_is_refused(start, ports):
    await start(2, ports)
    async with RawStream(ports[2]) as raw:
        reply = await raw.shake_hands(release=0)
    assert reply.refusal == pb.REFUSAL_PROTOCOL_VERSION and "0.12 or earlier" in reply.text


async def test_a_removed_member_of_a_distant_release_learns_of_its_removal(start, ports):
    member = await start(2, ports)
    member.transport.set_peers([], [1])
    async with RawStream(ports[2]) as raw:
        assert (await raw.shake_hands(release=RELEASE - 2)).refusal == pb.REFUSAL_REMOVED
