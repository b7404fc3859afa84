"""Peers that are not in the configuration yet: who is answered, for how long, and what they cannot do."""

import contextlib
from collections.abc import Callable
from typing import Any

import pytest

import ngrpc
from raft.core.errors import MemberRemoved
from raft.core.types import NodeId
from raft.pb import peer_pb2 as pb
from raft.transport import codec, peer_sender
from raft.transport.describe import describe_cluster
from raft.transport.interface import ClusterUnreachable, IdentityRefused, Peer, PipeBroken
from raft.transport.options import PIPE_PATH, TransportOptions
from raft.transport.unlisted_peers import UNLISTED_PEERS_MAX
from tests.raft.transport.members import GrpcEnd, heartbeat, peer
from tests.raft.transport.raw_stream import RawStream, hello
from tests.support.ports import free_ports
from tests.support.raft.cluster import until

Start = Callable[..., Any]
Ports = dict[NodeId, int]

LONG = {"guest_grace_s": 1000.0, "handshake_timeout_s": 30.0}
SHORT = {"guest_grace_s": 0.05}


@pytest.fixture
def ports() -> Ports:
    return dict(enumerate(free_ports(4), 1))


@pytest.fixture
def start(start: Start) -> Start:
    """start(node_id, ports, ...) makes and starts a GrpcEnd that gives its address in handshakes."""

    async def make(node_id: NodeId, ports: Ports, **changes: Any) -> GrpcEnd:
        changes.setdefault("addresses", (f"127.0.0.1:{ports[node_id]}",))
        end: GrpcEnd = await start(node_id, ports, **changes)
        return end

    return make


async def unlisted_and_host(start: Start, ports: Ports, **options: Any) -> tuple[GrpcEnd, GrpcEnd]:
    """Start member 1, which knows member 2, and member 2, which knows nobody."""
    host = await start(2, ports, dialled={}, options=options or LONG)
    unlisted = await start(1, ports, dialled={2: [ports[2]]})
    await until(
        lambda: unlisted.transport.connected() == {2} and host.transport.connected() == {1}, "both ways"
    )
    return unlisted, host


# What they get ------------------------------------------------------------------------------------


async def test_an_unlisted_peer_is_heard_and_answered(start: Start, ports: Ports) -> None:
    unlisted, host = await unlisted_and_host(start, ports)
    unlisted.transport.send([heartbeat(1, 2)])
    host.transport.send([heartbeat(2, 1)])
    await until(lambda: unlisted.handler.messages and host.handler.messages, "messages both ways")
    assert (1, 101) in host.handler.handshakes and (2, 102) in unlisted.handler.handshakes


async def test_pipes_go_both_ways(start: Start, ports: Ports) -> None:
    unlisted, host = await unlisted_and_host(start, ports)
    async with unlisted.transport.open_pipe(2) as there, host.transport.open_pipe(1) as back:
        await there.send(b"x")
        await back.send(b"y")
    assert unlisted.handler.endings == host.handler.endings == ["returned"]


async def test_an_unlisted_peer_is_forgotten_when_its_last_stream_is_long_gone(
    start: Start, ports: Ports
) -> None:
    unlisted, host = await unlisted_and_host(start, ports, **SHORT)
    await unlisted.transport.stop()
    await until(lambda: not host.grpc._unlisted, "forgotten")
    assert not host.grpc._senders and not host.grpc._processes._members
    await until(lambda: not host.grpc._tasks, "its sender has ended")
    with pytest.raises(PipeBroken, match="1: it is not a member of this cluster"):
        async with host.transport.open_pipe(1):
            pass


async def test_an_unlisted_peer_that_comes_back_within_the_grace_was_never_gone(
    start: Start, ports: Ports
) -> None:
    void = (f"127.0.0.1:{ports[3]}",)
    host = await start(2, ports, dialled={}, options=LONG, addresses=void)
    listener = await start(1, ports, dialled={}, run_id=5)  # that of a RawStream
    listener.transport.set_peers([peer(2, ports[3])], [])  # it listens, and dials into the void
    at = (f"127.0.0.1:{ports[1]}",)
    async with RawStream(ports[2]) as raw:
        assert (await raw.shake_hands(addresses=at)).refusal == 0
        await until(lambda: host.transport.connected() == {1}, "it is dialled")
    await until(lambda: not host.grpc._inbound, "its stream has ended")
    unlisted = host.grpc._unlisted._peers[1]
    await until(lambda: unlisted.expiry is not None, "its grace has begun")
    async with RawStream(ports[2]) as raw:
        assert (await raw.shake_hands(addresses=at)).refusal == 0
        assert unlisted.expiry is None and host.grpc._unlisted._peers[1] is unlisted
        assert host.transport.stats.connects == 1 and host.transport.stats.disconnects == 0


async def test_an_unlisted_peer_that_comes_from_elsewhere_is_answered_there(
    start: Start, ports: Ports
) -> None:
    unlisted, host = await unlisted_and_host(start, ports)
    before = host.grpc._senders[1]
    async with RawStream(ports[2], PIPE_PATH) as raw:
        at = (f"127.0.0.1:{ports[3]}",)
        assert (await raw.shake_hands(addresses=at, run_id=unlisted.own.run_id)).refusal == 0
        await until(lambda: host.grpc._senders[1] is not before, "dialled anew")
        assert host.grpc._senders[1].peer.addresses == at and host.grpc._senders[1].is_unlisted


async def test_a_pipe_alone_makes_an_unlisted_peer(start: Start, ports: Ports) -> None:
    host = await start(2, ports, dialled={}, options=SHORT)
    async with RawStream(ports[2], PIPE_PATH) as raw:
        assert (await raw.shake_hands(addresses=(f"127.0.0.1:{ports[1]}",))).refusal == 0
        await until(lambda: host.handler.senders == [1], "it is served")
        assert 1 in host.grpc._unlisted
    await until(lambda: not host.grpc._unlisted, "forgotten")


# UnlistedPeers and peers ---------------------------------------------------------------------------------


async def test_an_unlisted_peer_that_becomes_a_peer_keeps_its_streams(start: Start, ports: Ports) -> None:
    unlisted, host = await unlisted_and_host(start, ports)
    sender = host.grpc._senders[1]
    assert sender.is_unlisted
    host.transport.set_peers([peer(1, ports[1])], [])
    assert not host.grpc._unlisted and host.grpc._senders[1] is sender and not sender.is_unlisted
    host.transport.send([heartbeat(2, 1)])
    unlisted.transport.send([heartbeat(1, 2)])
    await until(lambda: unlisted.handler.messages and host.handler.messages, "messages both ways")
    for end in (unlisted, host):
        assert end.transport.stats.connects == 1 and end.transport.stats.disconnects == 0


async def test_configured_addresses_take_precedence_over_those_in_a_handshake(
    start: Start, ports: Ports
) -> None:
    unlisted, host = await unlisted_and_host(start, ports)
    sender = host.grpc._senders[1]
    host.transport.set_peers([peer(1, ports[3])], [])
    assert host.grpc._senders[1] is not sender and not host.grpc._unlisted
    await until(lambda: host.handler.unreachable == [1], "the loss is reported")
    async with RawStream(ports[2], PIPE_PATH) as raw:
        at = (f"127.0.0.1:{ports[4]}",)
        assert (await raw.shake_hands(addresses=at, run_id=unlisted.own.run_id)).refusal == 0
        assert host.grpc._senders[1].peer.addresses == (f"127.0.0.1:{ports[3]}",)
        assert not host.grpc._unlisted
    unlisted.transport.send([heartbeat(1, 2)])
    await until(lambda: host.handler.messages, "its own stream goes on")
    assert unlisted.transport.stats.disconnects == 0


async def test_a_peer_that_has_moved_is_answered_at_the_address_in_its_handshake(
    start: Start, ports: Ports
) -> None:
    """This member learns the new address from the log, which it does not get while it cannot answer."""
    host = await start(2, ports, dialled={1: [ports[3]]})
    moved = await start(1, ports, dialled={2: [ports[2]]})
    await until(lambda: host.transport.connected() == {1}, "it is answered")
    assert not host.grpc._unlisted
    host.transport.set_peers([peer(1, ports[1])], [])  # the log has come
    assert host.transport.connected() == {1}, "the answer to who asked for the change is on its way"
    await moved.transport.stop()
    await until(lambda: host.handler.gone == [1], "its end is noticed")


async def test_a_refusal_at_an_address_from_a_handshake_is_not_fatal(start: Start, ports: Ports) -> None:
    host = await start(2, ports, dialled={1: [ports[3]]})
    other = await start(1, ports, dialled={}, incarnations={2: 999})
    async with RawStream(ports[2]) as raw:
        assert (await raw.shake_hands(addresses=(f"127.0.0.1:{ports[1]}", "no address"))).refusal == 0
        await until(lambda: host.transport.stats.refusals_received >= 3, "refused, again and again")
    assert not host.handler.fatal and not other.handler.fatal


async def test_a_former_peer_returns_as_an_unlisted_peer(start: Start, ports: Ports) -> None:
    """A configuration that was never committed may be rolled back, and appended again."""
    unlisted, host = await unlisted_and_host(start, ports)
    host.transport.set_peers([peer(1, ports[1])], [])
    host.transport.set_peers([], [])
    await until(lambda: unlisted.transport.stats.connects == 2, "it dials again")
    await until(lambda: host.transport.connected() == {1} and 1 in host.grpc._unlisted, "as an unlisted peer")


async def test_an_unlisted_peer_that_is_removed_learns_it(start: Start, ports: Ports) -> None:
    unlisted, host = await unlisted_and_host(start, ports)
    host.transport.set_peers([], [1])
    assert not host.grpc._unlisted and not host.grpc._senders
    await until(lambda: unlisted.handler.fatal, "it dials again")
    assert isinstance(unlisted.handler.fatal[0], MemberRemoved) and not host.handler.fatal


# What they cannot do ------------------------------------------------------------------------------


@pytest.mark.parametrize("refused_as", ["removed", "incarnation"])
async def test_a_refusal_by_an_unlisted_peer_is_not_fatal(
    start: Start, ports: Ports, refused_as: str
) -> None:
    """Anybody can make this member dial them, and then refuse it."""
    host = await start(2, ports, dialled={3: [ports[3]]}, options=LONG)
    unlisted = await start(1, ports, dialled={}, incarnations={2: 999} if refused_as == "incarnation" else {})
    unlisted.transport.set_peers([peer(2, ports[2])], [2] if refused_as == "removed" else [])
    await until(lambda: host.transport.stats.refusals_received >= 3, "refused, again and again")
    assert not host.handler.fatal
    host.transport.set_peers([peer(1, ports[1])], [])
    await until(lambda: host.handler.fatal, "of a peer it is")
    expected = MemberRemoved if refused_as == "removed" else IdentityRefused
    assert isinstance(host.handler.fatal[0], expected)


async def test_a_member_without_peers_believes_unlisted_ones_that_its_disk_was_emptied(
    start: Start, ports: Ports
) -> None:
    """The first member of a cluster that has grown would otherwise start a new cluster with its old
    command."""
    host = await start(2, ports, dialled={})
    await start(1, ports, dialled={2: [ports[2]]}, incarnations={2: 999})
    await until(lambda: host.handler.fatal, "it is refused where it answers")
    assert isinstance(host.handler.fatal[0], IdentityRefused)


async def test_a_fault_in_answering_an_unlisted_peer_is_not_fatal(
    start: Start, ports: Ports, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A name that could not be resolved once ended all members."""
    unlisted, host = await unlisted_and_host(start, ports)

    async def broken(*_: Any) -> Any:
        raise RuntimeError("something that nobody has thought of")

    monkeypatch.setattr(peer_sender, "probe", broken)
    await unlisted.transport.stop()
    await until(lambda: not host.grpc._senders, "it is no longer answered")
    assert not host.handler.fatal
    host.transport.set_peers([peer(1, ports[1])], [])
    await start(1, ports, dialled={2: [ports[2]]})
    await until(lambda: host.transport.connected() == {1}, "as a peer it is")


@pytest.mark.slow
async def test_the_number_of_unlisted_peers_is_limited(start: Start, ports: Ports) -> None:
    host = await start(2, ports, dialled={1: [ports[1]]}, options=LONG)
    at = {"addresses": (f"127.0.0.1:{ports[3]}",)}
    async with contextlib.AsyncExitStack() as stack:
        raws = [await stack.enter_async_context(RawStream(ports[2])) for _ in range(UNLISTED_PEERS_MAX)]
        for i, raw in enumerate(raws):
            assert (await raw.shake_hands(sender=100 + i, **at)).refusal == 0
        for sender in range(1000, 1100):
            async with RawStream(ports[2]) as late:
                reply = await late.shake_hands(sender=sender, **at)
                assert reply.refusal == pb.REFUSAL_UNKNOWN_SENDER
                assert f"{UNLISTED_PEERS_MAX} other unlisted members already occupy all slots" in reply.text
        assert len(host.grpc._unlisted) == UNLISTED_PEERS_MAX == len(host.grpc._tasks) - 1
        assert set(host.incarnations) == {100 + i for i in range(UNLISTED_PEERS_MAX)}, (
            "of the refused nothing is kept"
        )
        known = await stack.enter_async_context(RawStream(ports[2]))
        assert (await known.shake_hands()).refusal == 0, "a peer needs no room"
        await raws[3].__aexit__()
        await until(lambda: host.grpc._unlisted._peers[103].expiry is not None, "one is gone")
        next_ = await stack.enter_async_context(RawStream(ports[2]))
        assert (await next_.shake_hands(sender=2000, **at)).refusal == 0
        assert len(host.grpc._unlisted) == UNLISTED_PEERS_MAX and 103 not in host.grpc._unlisted
        assert 103 not in host.grpc._senders and 2000 in host.grpc._senders
        await until(lambda: len(host.grpc._tasks) == UNLISTED_PEERS_MAX + 1, "no task is left of it")


async def test_an_unlisted_peer_must_give_an_address(start: Start, ports: Ports) -> None:
    await start(2, ports, dialled={})
    async with RawStream(ports[2]) as raw:
        reply = await raw.shake_hands()
        assert reply.refusal == pb.REFUSAL_UNKNOWN_SENDER
        assert reply.text == "1 is not a member of this cluster, and gives no address to reply to"


@pytest.mark.sampled(cases=9)
@pytest.mark.parametrize(
    "address",
    [
        "",
        ":1",
        "host",
        "host:",
        "host:0",
        "host:70000",
        "host:-1",
        "host:+1",
        "host:\u0661",
        "a b:1",
        "h\n:1",
        "unix:/run/socket",
        "unix:///run/socket",
        "dns:///host:1",
        "dns://elsewhere/host:1",
        "ipv4:127.0.0.1:1",
        "http://host:1",
        "host:1/path",
        "user@host:1",
        "[::1:1",
        "::1:1",
        "h" * 254 + ":1",
        "a..b:1",
        "a" * 64 + ".b:1",
    ],
)
async def test_an_unlisted_peer_with_a_bad_address_is_refused(
    start: Start, ports: Ports, address: str
) -> None:
    host = await start(2, ports, dialled={})
    async with RawStream(ports[2]) as raw:
        reply = await raw.shake_hands(addresses=("127.0.0.1:1", address))
        assert reply.refusal == pb.REFUSAL_UNKNOWN_SENDER and "and gives a bad address" in reply.text
    assert not host.grpc._unlisted and not host.grpc._tasks and not host.incarnations


@pytest.mark.parametrize(
    "addresses",
    [["x:1"] * (codec.ADDRESSES_MAX + 1), [""] * 10_000, ["127.0.0.1:2380"] * 10_000, ["x" * 300]],
)
async def test_a_handshake_with_too_many_addresses_is_malformed(
    start: Start, ports: Ports, addresses: list[str]
) -> None:
    host = await start(2, ports, dialled={})
    frame = pb.PeerFrame.FromString(codec.encode_handshake(hello()))
    frame.handshake.addresses.extend(addresses)
    async with RawStream(ports[2]) as raw:
        assert (await raw.say(frame.SerializeToString())).refusal == pb.REFUSAL_MALFORMED
    assert not host.grpc._unlisted and not host.grpc._tasks and not host.incarnations


async def test_a_first_frame_is_not_parsed_if_it_is_large(
    start: Start, ports: Ports, monkeypatch: pytest.MonkeyPatch
) -> None:
    await start(2, ports, dialled={})
    parsed: list[int] = []
    real = codec.decode_frame
    monkeypatch.setattr(codec, "decode_frame", lambda data: parsed.append(len(data)) or real(data))
    async with RawStream(ports[2]) as raw:
        reply = await raw.say(codec.frame_of([b""] * codec.HANDSHAKE_BYTES_MAX))
        assert reply.refusal == pb.REFUSAL_MALFORMED and "a first frame of" in reply.text
    assert not parsed


async def test_a_host_named_as_a_scheme_of_grpc_is_a_host(
    start: Start, ports: Ports, monkeypatch: pytest.MonkeyPatch
) -> None:
    """gRPC would take "unix:1" for a file."""
    targets: list[str] = []
    real = ngrpc.insecure_channel

    def insecure_channel(target: str, **arguments: Any) -> ngrpc.Channel:
        targets.append(target)
        return real(f"127.0.0.1:{ports[3]}", **arguments)

    monkeypatch.setattr(ngrpc, "insecure_channel", insecure_channel)
    a = await start(1, ports, dialled={})
    a.transport.set_peers([Peer(2, "n2", ("unix:1",))], [])
    with pytest.raises(PipeBroken):
        async with a.transport.open_pipe(2):
            pass
    with pytest.raises(ClusterUnreachable):
        await describe_cluster("unix:1", timeout_s=5.0, options=TransportOptions())
    await until(lambda: len(targets) >= 3, "a stream, a pipe and a question")
    assert set(targets) == {"dns:///unix:1"}
