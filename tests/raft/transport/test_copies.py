"""Two processes claim to be member 1. The one that answers at its address is the member."""

import asyncio
import socket

import pytest

from raft import CopyOfMember, ListenError, OutsiderKind
from raft.transport.copies import CopyCheck, PeerProcesses, Refusal
from raft.transport.outsiders import LISTED_S, OUTSIDERS_MAX, Outsider, Outsiders
from tests.raft.transport.members import heartbeat
from tests.support.raft.cluster import until

OLD, NEW = 5, 6


class Peers(PeerProcesses):
    """Member 1 was last seen as OLD, which advertised the address "advertised"."""

    def __init__(self, answers: dict[str, int], *, is_connected: bool = False) -> None:
        self.answers, self.replaced = answers, []
        super().__init__(self.identify, lambda _: is_connected, lambda _, run: self.replaced.append(run))
        self.admit(1, OLD, ["advertised"])

    async def identify(self, node_id: int, incarnation: int, address: str) -> int:
        if address == "first":
            await asyncio.sleep(0)  # the others answer sooner
        return self.answers.get(address, 0)

    async def judge(self, run_id: int) -> Refusal | None:
        return await self.refusal(1, 101, run_id, ["first", "second"])


@pytest.mark.parametrize(
    ("answers", "is_connected", "refusal"),
    [
        ({"first": NEW}, False, None),
        ({"first": NEW}, True, None),
        ({"first": NEW, "advertised": OLD}, True, None),
        ({"advertised": NEW}, True, None),
        ({}, False, None),
        ({}, True, Refusal.CONNECTED),
        ({"first": OLD}, False, Refusal.COPY),
        ({"first": 7}, False, Refusal.COPY),
        ({"first": OLD, "second": NEW}, True, Refusal.COPY),
        ({"advertised": OLD}, True, Refusal.COPY),
    ],
)
async def test_the_first_address_with_an_answer_decides(answers, is_connected, refusal) -> None:
    peers = Peers(answers, is_connected=is_connected)
    assert await peers.judge(NEW) is refusal
    assert peers.replaced == [OLD], "a judgement changes nothing"


async def test_a_known_copy_does_not_pass_for_a_move_but_may_become_the_member() -> None:
    peers = Peers({"first": OLD})
    assert await peers.judge(NEW) is Refusal.COPY
    peers.answers = {}
    assert await peers.judge(NEW) is Refusal.COPY
    peers.answers = {"first": NEW}
    assert await peers.judge(NEW) is None


def address(port: int) -> str:
    return f"127.0.0.1:{port}"


async def elsewhere(start, ports, **changes):
    """Start a process of member 1 at the third port."""
    dialled = {2: ports[2]}
    return await start(1, {1: ports[3]}, dialled=dialled, addresses=(address(ports[3]),), **changes)


async def exchange(one, other) -> None:
    await one.connected(2)
    await other.connected(1)
    one.transport.send([heartbeat(1, 2, 8)])
    other.transport.send([heartbeat(2, 1)])
    await until(lambda: one.handler.messages and heartbeat(1, 2, 8) in other.handler.messages, "messages")


async def test_a_copy_is_refused_and_the_member_notices_nothing(start, ports, caplog) -> None:
    peer, member = await start(2, ports), await start(1, ports)
    await exchange(member, peer)
    copy = await elsewhere(start, ports)
    await until(lambda: copy.stats.refusals_received >= 3, "refused, again and again")
    assert "copy of the member's data directory" in copy.stats.unreached[2]
    assert not member.handler.fatal and member.stats.disconnects == peer.stats.disconnects == 0
    assert peer.stats.outsiders.recent() == [Outsider(OutsiderKind.COPY, 1, address(ports[3]))]
    assert caplog.text.count("not communicating with it") == 1


async def test_a_copy_is_refused_by_a_peer_that_has_not_met_the_member(start, ports) -> None:
    await start(1, ports, dialled={})
    await start(2, ports, dialled={1: ports[1]}, options={"reconnect_first_s": 60, "reconnect_max_s": 60})
    copy = await elsewhere(start, ports)
    await until(lambda: copy.stats.refusals_received, "refused")


async def test_the_member_displaces_a_copy_that_passed_for_a_move(start, ports) -> None:
    recorded = []
    peer = await start(2, ports)
    check = CopyCheck(lambda: [address(ports[1])], is_due_at_start=True, record=recorded.append)
    copy = await elsewhere(start, ports, copy_check=check)
    await exchange(copy, peer)
    peer.handler.messages.clear()
    member = await start(1, ports)
    await until(lambda: copy.handler.fatal, "the copy stops")
    assert isinstance(copy.handler.fatal[0], CopyOfMember) and recorded == [address(ports[1])]
    await exchange(member, peer)
    assert not member.handler.fatal


async def test_a_process_that_may_be_a_copy_asks_before_it_dials(start, ports) -> None:
    peer, member = await start(2, ports), await start(1, ports)
    check = CopyCheck(lambda: [address(ports[1])], is_due_at_start=True)
    with pytest.raises(CopyOfMember, match=address(ports[1])):
        await elsewhere(start, ports, copy_check=check)
    assert not peer.stats.refusals_sent
    assert member.stats.outsiders.recent() == [Outsider(OutsiderKind.COPY, 1, address(ports[3]))]
    with pytest.raises(ListenError):
        await start(1, ports, copy_check=check)


@pytest.mark.parametrize("other", [{"incarnation": 9}, {"cluster_id": 9}])
async def test_a_stranger_at_the_old_address_does_not_stop_a_member_that_moved(start, ports, other) -> None:
    await start(1, ports, dialled={}, **other)
    peer = await start(2, ports, incarnations={1: 101})
    check = CopyCheck(lambda: [address(ports[1])], is_due_at_start=True)
    await exchange(await elsewhere(start, ports, copy_check=check), peer)


async def test_a_member_that_moved_is_dialled_although_its_old_address_hangs(start, ports) -> None:
    with socket.create_server(("127.0.0.1", ports[1])):
        peer = await start(2, ports, options={"handshake_timeout_s": 600, "keepalive_timeout_s": 600})
        moved = await elsewhere(start, ports)
        await moved.connected(2)
        assert peer.grpc._senders[1]._address != address(ports[1]), "that dial is given up"
        await exchange(moved, peer)


async def test_a_member_that_moved_gets_pipes_before_its_new_address_is_configured(start, ports) -> None:
    """Otherwise it would get no snapshot, and never serve if it had fallen behind during the move."""
    peer = await start(2, ports)
    moved = await elsewhere(start, ports)
    await exchange(moved, peer)
    async with peer.transport.open_pipe(1):
        await until(lambda: moved.handler.senders == [2], "it serves the pipe")


async def test_a_peer_with_an_outdated_address_cannot_stop_the_member(start, ports) -> None:
    left_over = await start(1, ports, dialled={})
    peer = await start(2, ports)
    member = await elsewhere(start, ports, copy_check=CopyCheck(lambda: [address(ports[3])]))
    await until(lambda: member.stats.refusals_received >= 3, "refused, again and again")
    assert not member.handler.fatal and not left_over.handler.fatal
    assert not member.stats.outsiders.recent(), "it has only found itself"
    assert peer.stats.outsiders.recent()


def test_outsiders_are_listed_for_a_while_and_within_a_limit() -> None:
    now_s = 0.0
    outsiders = Outsiders(lambda: now_s)
    for node_id in range(OUTSIDERS_MAX + 5):
        outsiders.record(OutsiderKind.OTHER_CLUSTER, node_id, "")
    assert len(outsiders.recent()) == OUTSIDERS_MAX
    now_s = 1.0
    outsiders.record(OutsiderKind.OTHER_CLUSTER, 3, "")
    now_s = LISTED_S[OutsiderKind.OTHER_CLUSTER]
    assert [each.node_id for each in outsiders.recent()] == [3]
    assert outsiders.handshakes[OutsiderKind.OTHER_CLUSTER] == OUTSIDERS_MAX + 6
