"""Members of two clusters meet. Neither stops the other, and both report it."""

import pytest

from raft import OutsiderKind
from raft.pb import peer_pb2 as pb
from tests.raft.transport.members import peer
from tests.raft.transport.raw_stream import RawStream
from tests.support.raft.cluster import until


@pytest.mark.parametrize(
    ("other", "kind"),
    [
        ({"cluster_id": 9}, OutsiderKind.OTHER_CLUSTER),
        ({"founding": lambda: 8}, OutsiderKind.OTHER_FOUNDING),
    ],
)
async def test_both_ends_report_the_other_cluster(start, ports, other, kind) -> None:
    """Each knows the other's id with another data directory, which is fatal within one cluster."""
    dialled = await start(2, ports, dialled={1: ports[3]}, founding=lambda: 7, incarnations={1: 9})
    own = {"addresses": ("bad address", "n1:2380"), "incarnations": {2: 9}}
    dialling = await start(1, ports, dialled={2: ports[2]}, **own, **other)
    await until(lambda: dialling.stats.refusals_received >= 3, "refused, again and again")
    assert dialled.stats.outsiders.recent() == [(kind, 1, "n1:2380")]
    assert dialling.stats.outsiders.recent() == [(kind, 2, f"127.0.0.1:{ports[2]}")]
    assert not dialled.handler.fatal and not dialling.handler.fatal


@pytest.mark.parametrize(("own", "other"), [(7, 7), (7, 0), (0, 7)])
async def test_a_mark_that_is_not_known_matches_any(start, ports, own, other) -> None:
    await start(2, ports, founding=lambda: own)
    await (await start(1, ports, founding=lambda: other)).connected(2)


async def test_another_cluster_cannot_tell_a_member_that_it_was_removed(start, ports) -> None:
    other = await start(2, ports, founding=lambda: 7)
    other.transport.set_peers([peer(3, ports[3])], [1])
    async with RawStream(ports[2]) as raw:
        assert (await raw.shake_hands(founding=8)).refusal == pb.REFUSAL_FOUNDING


async def test_nothing_is_sent_to_another_cluster_that_accepts_an_unlisted_peer(start, ports) -> None:
    await start(2, ports, dialled={3: ports[3]}, founding=lambda: 7)
    member = await start(1, ports, founding=lambda: 8, addresses=(f"127.0.0.1:{ports[1]}",))
    await until(lambda: "another cluster" in member.stats.unreached.get(2, ""), "it is told")
    assert not member.stats.connects
