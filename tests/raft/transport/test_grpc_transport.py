"""The gRPC transport over real connections on loopback."""

import asyncio
import contextlib
import socket
from collections.abc import Callable
from typing import Any

import grpc
import pytest

import ngrpc
from raft.core import messages as m
from raft.core.errors import StorageError
from raft.core.types import Entry, NodeId
from raft.pb import peer_pb2 as pb
from raft.transport import codec
from raft.transport.handshake import OTHER_DISK, StartIdStore
from raft.transport.interface import (
    PIPE_FRAME_BYTES_MAX,
    IdentityRefused,
    ListenError,
    Peer,
)
from tests.raft.transport.cable import Cable
from tests.raft.transport.members import CLUSTER, GrpcEnd, heartbeat, peer
from tests.raft.transport.raw_stream import RawStream
from tests.support.raft.cluster import until

Start = Callable[..., Any]


class Remembering(StartIdStore):
    """Knows the given starts, and records what other members remember."""

    own = 0

    def __init__(self, own: int, **known: int) -> None:
        self.own = own
        self.known = {int(name[1:]): start for name, start in known.items()}
        self.heard: list[int] = []

    def last_known_start(self, node_id: NodeId) -> int:
        return self.known.get(node_id, 0)

    def check_reported_start(self, start: int) -> None:
        self.heard.append(start)

    def remember(self, node_id: NodeId, start: int) -> None:
        self.known[node_id] = start


def append(sender: NodeId, to: NodeId, size: int, prev_index: int = 0) -> m.AppendEntries:
    return m.AppendEntries(
        sender, to, 5, prev_index, 1 if prev_index else 0, [Entry(prev_index + 1, 1, 0, bytes(size))], 0
    )


# What it is for -----------------------------------------------------------------------------------


@pytest.mark.slow
async def test_an_entry_of_the_largest_size_passes(start: Start, ports: dict[NodeId, int]) -> None:
    a, b = await start(1, ports), await start(2, ports)
    await a.connected(2)
    from raft.core.entry_codec import ENTRY_DATA_BYTES_MAX

    a.transport.send([append(1, 2, ENTRY_DATA_BYTES_MAX), m.TimeoutNow(1, 2, 5)])
    await until(lambda: len(b.handler.messages) == 2, "the large entry and what follows it", 60)
    assert len(b.handler.messages[0].entries[0].data) == ENTRY_DATA_BYTES_MAX


async def test_a_handshake_names_the_last_known_start_of_the_other_member(
    start: Start, ports: dict[NodeId, int]
) -> None:
    """This happens before the present start is stored. Otherwise a crash could hide that the member was set
    back."""
    old, new = Remembering(21, n1=10), Remembering(11)
    a = await start(1, ports, starts=new, dialled={2: ports[2]})
    b = await start(2, ports, starts=old, dialled={3: ports[3]}, incarnations={1: 101})
    b.transport._admission.peers[1] = Peer(1, "n1", (f"127.0.0.1:{ports[1]}",))
    await a.connected(2)
    assert new.heard == [10] and new.known == {2: 21}
    assert old.heard == [0] and old.known == {1: 10}, "the member that was dialled cannot know what was heard"


async def test_a_restarted_member_is_dialled_again(start: Start, ports: dict[NodeId, int]) -> None:
    a, b = await start(1, ports), await start(2, ports)
    await a.connected(2)
    await b.transport.stop()
    await until(lambda: a.handler.unreachable, "the loss is reported")
    assert set(a.handler.unreachable) == {2} and not a.transport.connected()
    again = await start(2, ports)
    await a.connected(2)
    a.transport.send([heartbeat(1, 2)])
    await until(lambda: again.handler.messages, "a message to the new process")


@pytest.fixture
def without_room(monkeypatch: pytest.MonkeyPatch) -> None:
    """Every frame has to wait in the queue."""
    monkeypatch.setattr(ngrpc.ClientCall, "has_room", False, raising=False)


async def test_no_frame_overtakes_those_that_wait(
    start: Start, ports: dict[NodeId, int], monkeypatch: pytest.MonkeyPatch
) -> None:
    a, b = await start(1, ports), await start(2, ports)
    await a.connected(2)
    with monkeypatch.context() as patch:
        patch.setattr(ngrpc.ClientCall, "has_room", False, raising=False)
        a.transport.send([heartbeat(1, 2, 0)])
    a.transport.send([heartbeat(1, 2, 1)])
    await until(lambda: len(b.handler.messages) == 2, "both")
    assert b.handler.messages == [heartbeat(1, 2, 0), heartbeat(1, 2, 1)]
    assert (a.stats.frames_sent, a.stats.messages_sent) == (1, 2)


async def test_a_handler_may_send_while_it_takes_messages(start: Start, ports: dict[NodeId, int]) -> None:
    a, b = await start(1, ports), await start(2, ports)
    await a.connected(2)
    await b.connected(1)
    b.handler.on_messages = lambda got: b.transport.send([heartbeat(2, 1, x.commit_index) for x in got])
    for number in range(20):
        a.transport.send([heartbeat(1, 2, number)])
    await until(lambda: len(a.handler.messages) == 20, "the replies")
    assert a.handler.messages == [heartbeat(2, 1, number) for number in range(20)]


async def test_a_full_queue_drops_appends_and_says_so(
    start: Start, ports: dict[NodeId, int], without_room: None
) -> None:
    options = dict(
        reconnect_first_s=0.01, reconnect_max_s=0.05, queue_bytes_max=10_000, queue_messages_max=20
    )
    a, b = await start(1, ports, options=options), await start(2, ports)
    await a.connected(2)
    a.handler.unreachable.clear()
    proposal = m.Propose(1, 2, 5, 1, a.own.run_id, [bytes(3000)])
    large = [append(1, 2, 3000, i) for i in range(5)]
    a.transport.send([*large, heartbeat(1, 2, 1), proposal])
    await until(lambda: a.handler.unreachable and a.handler.unsent, "the overflow is reported")
    assert a.handler.unsent == [proposal] and set(a.handler.unreachable) == {2}
    await until(lambda: len(b.handler.messages) == 4, "what fitted, and the heartbeat")
    assert b.handler.messages == [*large[:3], heartbeat(1, 2, 1)], "the newest are dropped"
    a.transport.send([heartbeat(1, 2, i) for i in range(30)])
    await until(lambda: len(b.handler.messages) == 24, "up to the limit of messages")
    assert a.stats.dropped_overflow == 3 + 10


async def test_a_single_message_larger_than_the_queue_still_goes(
    start: Start, ports: dict[NodeId, int], without_room: None
) -> None:
    options = dict(reconnect_first_s=0.01, reconnect_max_s=0.05, queue_bytes_max=100)
    a, b = await start(1, ports, options=options), await start(2, ports)
    await a.connected(2)
    a.transport.send([append(1, 2, 50_000)])
    await until(lambda: b.handler.messages, "the large append")


# Who may speak ------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("changes", "text"),
    [
        ({"cluster_id": 78}, "belongs to cluster 4d, not 4e"),
        ({"node_id": 9, "name": "n9"}, "9 is not a member of this cluster"),
    ],
)
async def test_a_stranger_is_refused_and_dials_again(
    start: Start,
    ports: dict[NodeId, int],
    caplog: pytest.LogCaptureFixture,
    changes: dict[str, Any],
    text: str,
) -> None:
    b = await start(2, ports)
    node_id = changes.pop("node_id", 1)
    a = await start(node_id, {**ports, node_id: ports[1]}, dialled={2: ports[2]}, **changes)
    await until(lambda: a.stats.refusals_received >= 3, "refused, again and again")
    assert not a.handler.fatal and not a.transport.connected()
    warnings = [record.getMessage() for record in caplog.records if text in record.getMessage()]
    assert len(warnings) == 1, "said once, not at every attempt"
    a.transport.send([heartbeat(node_id, 2)])
    assert not b.handler.messages


async def test_a_stream_to_the_wrong_member_is_refused(
    start: Start, ports: dict[NodeId, int], caplog: pytest.LogCaptureFixture
) -> None:
    await start(2, ports)
    a = await start(1, ports, dialled={3: ports[2]})
    await until(lambda: a.stats.refusals_received >= 2, "refused")
    await until(lambda: "this is member 2, not 3" in caplog.text, "the reason is logged")
    assert not a.handler.fatal


async def test_another_protocol_version_is_refused(
    start: Start,
    ports: dict[NodeId, int],
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    real = codec.encode_handshake

    def from_the_future(handshake: codec.Handshake) -> bytes:
        fields = {name: getattr(handshake, name) for name in handshake.__slots__}
        return real(codec.Handshake(**{**fields, "protocol_version": 2}))

    monkeypatch.setattr(codec, "encode_handshake", from_the_future)
    await start(2, ports)
    a = await start(1, ports)
    await until(lambda: "speaks version 1 of the peer protocol" in caplog.text, "the reason is logged")
    assert not a.handler.fatal


async def test_a_member_whose_data_directory_was_replaced_must_stop(
    start: Start, ports: dict[NodeId, int]
) -> None:
    """It has forgotten its votes, and could vote twice in a term (known bug 47)."""
    b = await start(2, ports, incarnations={1: 999})
    a = await start(1, ports)
    await until(lambda: a.handler.fatal, "the refused member is told to stop")
    assert isinstance(a.handler.fatal[0], IdentityRefused)
    said = str(a.handler.fatal[0])
    assert "keep this directory" in said and "remove the member and add it again" in said
    assert not b.handler.fatal and b.stats.refusals_sent >= 1
    await a.transport.stop()
    await until(lambda: b.transport._senders[1]._last_failure.endswith("Connection refused"), "it is gone")
    assert b.stats.unreached[1] == OTHER_DISK, "this is why it ended"


async def test_nothing_is_sent_to_a_peer_whose_data_directory_was_replaced(
    start: Start, ports: dict[NodeId, int], caplog: pytest.LogCaptureFixture
) -> None:
    a = await start(1, ports, incarnations={2: 999})
    await start(2, ports, dialled={1: ports[3]})
    await until(lambda: "its data directory is not the one known" in caplog.text, "a warning")
    assert not a.handler.fatal and not a.transport.connected()


async def test_a_disk_error_while_an_incarnation_is_written_is_fatal(
    start: Start, ports: dict[NodeId, int]
) -> None:
    b = await start(2, ports)
    b.check_fails = StorageError("no space left")
    await start(1, ports)
    await until(lambda: b.handler.fatal, "b stops")
    assert b.handler.fatal[0] is b.check_fails


# What else may come over a port -------------------------------------------------------------------


async def test_messages_that_do_not_fit_the_handshake_are_dropped_and_counted(
    start: Start, ports: dict[NodeId, int], caplog: pytest.LogCaptureFixture
) -> None:
    b = await start(2, ports)
    async with RawStream(ports[2]) as raw:
        assert (await raw.shake_hands()).refusal == 0
        await raw.write(heartbeat(3, 2), heartbeat(1, 3), heartbeat(1, 2, 1))
        await raw.write(heartbeat(3, 2), heartbeat(1, 2, 2))
        await until(lambda: len(b.handler.messages) == 2, "the two that fit")
        assert b.handler.messages == [heartbeat(1, 2, 1), heartbeat(1, 2, 2)]
        assert b.stats.dropped_misaddressed == 3
        assert caplog.text.count("with the wrong sender or receiver") == 1


@pytest.mark.parametrize(
    "bad",
    [
        b"\xff\xff\xff",
        codec.frame_of([pb.PeerMessage(sender=1, to=2, propose=pb.Propose()).SerializeToString()]),
        codec.encode_handshake(codec.Handshake(1, CLUSTER, 1, 2, 101, 5, "again")),
    ],
)
async def test_a_frame_that_cannot_be_read_ends_the_stream_and_nothing_else(
    start: Start, ports: dict[NodeId, int], bad: bytes
) -> None:
    b = await start(2, ports)
    async with RawStream(ports[2]) as raw:
        await raw.shake_hands()
        await raw.write(heartbeat(1, 2, 1))
        await raw.call.write(bad)
        assert (await raw.ending())[0] is grpc.StatusCode.INVALID_ARGUMENT
    assert b.stats.malformed_frames == 1 and b.handler.messages == [heartbeat(1, 2, 1)]
    a = await start(1, ports)
    await a.connected(2)


@pytest.mark.parametrize("first", [b"\xff\xff", b"", codec.frame_of([b""])])
async def test_a_stream_that_does_not_begin_with_a_handshake_is_refused(
    start: Start, ports: dict[NodeId, int], first: bytes
) -> None:
    await start(2, ports)
    async with RawStream(ports[2]) as raw:
        await raw.call.write(first)
        reply = codec.decode_handshake_reply(await raw.call.read())
        assert reply.refusal == pb.REFUSAL_MALFORMED and reply.text


async def test_a_stream_that_never_begins_is_ended(start: Start, ports: dict[NodeId, int]) -> None:
    options = dict(handshake_timeout_s=0.1)
    b = await start(2, ports, options=options)
    async with RawStream(ports[2]) as raw:
        assert (await raw.ending())[0] is grpc.StatusCode.OK
    assert b.stats.refusals_sent == 1


@pytest.mark.slow
async def test_an_oversize_frame_ends_the_stream_and_nothing_else(
    start: Start, ports: dict[NodeId, int]
) -> None:
    b = await start(2, ports)
    async with RawStream(ports[2]) as raw:
        await raw.shake_hands()
        await raw.call.write(bytes(codec.FRAME_BYTES_MAX + 1))
        assert (await raw.ending())[0] is grpc.StatusCode.INVALID_ARGUMENT
    async with RawStream(ports[2]) as raw:
        await raw.shake_hands()
        await raw.call.write(bytes(PIPE_FRAME_BYTES_MAX + 1))
        assert (await raw.ending())[0] is grpc.StatusCode.RESOURCE_EXHAUSTED, "above the limit of gRPC itself"
    assert not b.handler.messages and not b.handler.fatal
    a = await start(1, ports)
    await a.connected(2)


@pytest.mark.parametrize(
    "garbage",
    [
        b"GET / HTTP/1.1\r\nHost: x\r\n\r\n",
        bytes(range(256)) * 40,
        b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\xff\xff",
    ],
)
async def test_garbage_on_the_port_harms_nobody(
    start: Start, ports: dict[NodeId, int], garbage: bytes
) -> None:
    a, b = await start(1, ports), await start(2, ports)
    await a.connected(2)
    reader, writer = await asyncio.open_connection("127.0.0.1", ports[2])
    writer.write(garbage)
    await writer.drain()
    with contextlib.suppress(ConnectionError, TimeoutError):
        async with asyncio.timeout(0.2):
            await reader.read()
    writer.close()
    with contextlib.suppress(ConnectionError):
        await writer.wait_closed()
    a.transport.send([heartbeat(1, 2)])
    await until(lambda: b.handler.messages, "a message after the garbage")
    assert a.stats.disconnects == 0


async def test_a_taken_port_is_named(start: Start, ports: dict[NodeId, int]) -> None:
    with (
        socket.create_server(("127.0.0.1", ports[1])),
        pytest.raises(ListenError, match=rf"127\.0\.0\.1:{ports[1]}: another process"),
    ):
        await start(1, ports)


async def test_a_start_that_fails_half_way_leaves_no_port_taken(ports: dict[NodeId, int]) -> None:
    end = GrpcEnd(1, ports)
    with socket.create_server(("127.0.0.1", ports[2])):
        end.transport._listen = (f"127.0.0.1:{ports[1]}", f"127.0.0.1:{ports[2]}")
        with pytest.raises(ListenError, match=str(ports[2])):
            await end.start()
    await end.transport.stop()
    again = await GrpcEnd(1, ports).start()
    await again.transport.stop()


async def test_an_unreachable_member_is_logged_once_and_not_at_the_start(
    start: Start, ports: dict[NodeId, int], caplog: pytest.LogCaptureFixture
) -> None:
    a = await start(1, ports, dialled={2: ports[2]})
    await until(lambda: "no stream to n2" in caplog.text, "a warning")
    sender = a.transport._senders[2]
    await until(lambda: sender._unreachable_count >= 10, "more attempts")
    assert [record.getMessage() for record in caplog.records] == [
        f"no stream to n2 (2): 127.0.0.1:{ports[2]}: Connection refused"
    ]


async def test_each_member_knows_whom_its_messages_do_not_reach(
    start: Start, ports: dict[NodeId, int]
) -> None:
    """Member 2 dials member 1, which has a wrong address for member 2."""
    a, b = await start(1, ports, dialled={2: ports[1]}), await start(2, ports, dialled={1: ports[1]})
    await b.connected(1)
    await until(lambda: a.stats.unreached, "it was refused")
    assert a.stats.unreached == {2: f"127.0.0.1:{ports[1]}: refused: this is member 1, not 2"}
    assert b.stats.unreached == {}
    a.transport.set_peers([peer(2, ports[2])], [])
    await a.connected(2)
    assert a.stats.unreached == {}


async def test_a_peer_that_speaks_out_of_turn_is_dialled_again(
    start: Start, ports: dict[NodeId, int], monkeypatch: pytest.MonkeyPatch
) -> None:
    b = await start(2, ports)
    real = b.transport._handle_frame

    def take_frame(*arguments: Any) -> None:
        real(*arguments)
        tasks.append(asyncio.ensure_future(contexts[0].write(b"psst")))

    contexts: list[Any] = []
    tasks: list[asyncio.Future[None]] = []
    receive = b.transport._receive

    async def remember(hello: codec.Handshake, context: Any, *rest: Any) -> None:
        contexts.append(context)
        await receive(hello, context, *rest)

    monkeypatch.setattr(b.transport, "_receive", remember)
    monkeypatch.setattr(b.transport, "_handle_frame", take_frame)
    a = await start(1, ports, dialled={2: ports[2]})
    await a.connected(2)
    a.transport.send([heartbeat(1, 2)])
    await until(lambda: a.stats.disconnects == 1, "the stream is given up")
    await asyncio.gather(*tasks)
    await a.connected(2)


@pytest.mark.slow
async def test_a_connection_that_died_silently_is_detected(start: Start, ports: dict[NodeId, int]) -> None:
    await start(2, ports)
    async with Cable(ports[2]) as cable:
        a = await start(1, ports, dialled={2: cable.port})
        await a.connected(2)
        cable.open.clear()
        await until(lambda: a.stats.disconnects == 1, "the silence is noticed")
        cable.open.set()
        await a.connected(2)


async def test_stop_before_start_and_with_a_dial_under_way(ports: dict[NodeId, int]) -> None:
    end = GrpcEnd(1, ports)
    await end.transport.stop()
    end = GrpcEnd(1, ports)
    await end.start()
    await end.transport.stop()
    end.transport.send([heartbeat(1, 2)])
