"""HTTP/2 and gRPC's framing, without sockets."""

import gc
import subprocess
import sys
from contextlib import suppress

import pytest

from ngrpc import _http2
from ngrpc._http2 import Compressed, Connection, ConnectionFault, Memory, NotHttp2, Stream
from tests.ngrpc.wire import Wire, framed, taken
from tests.support.http2_client import REQUEST

PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"


def test_a_call_from_begin_to_end() -> None:
    wire = Wire()
    ours, theirs = wire.call((b"grpc-timeout", b"5S"), (b"user", b"ada"))
    assert (theirs.path, theirs.timeout, theirs.is_grpc) == (b"/test.Service/Method", b"5S", True)
    assert theirs.headers == [(b"user", b"ada")]
    ours.send(b"ping")
    ours.finish()
    wire.pass_on()
    assert (taken(theirs), theirs.is_ended, theirs.is_closed) == ([b"ping"], True, False)
    theirs.begin([(b"greeting", b"hello")])
    theirs.send(b"pong")
    theirs.finish([(b"grpc-status", b"0"), (b"mood", b"good")])
    wire.pass_on()
    assert taken(ours) == [b"pong"]
    assert ours.headers == [(b":status", b"200"), (b"greeting", b"hello")]
    assert ours.trailers == [(b"grpc-status", b"0"), (b"mood", b"good")]
    for stream, connection in ((ours, wire.client), (theirs, wire.server)):
        assert (stream.is_closed, stream.error_code) == (True, 0)
        assert (connection.held_bytes, connection.unsent_bytes, connection.streams) == (0, 0, {})


def test_a_status_alone_is_one_block_of_headers() -> None:
    wire = Wire()
    ours, theirs = wire.call()
    ours.finish()
    theirs.finish([(b"grpc-status", b"12"), (b"grpc-message", b"no")])
    wire.pass_on()
    assert ours.trailers is None
    assert ours.headers == [(b":status", b"200"), (b"grpc-status", b"12"), (b"grpc-message", b"no")]


def _conversation() -> tuple[bytes, bytes]:
    """Return the bytes that a client and a server send in a call with several kinds of messages."""
    wire = Wire()
    said: dict[Connection, bytes] = {wire.client: b"", wire.server: b""}
    stream = wire.client.open([*REQUEST, (b"key", b"value")])
    for message in (b"", b"x" * 300, Compressed(b"packed")):
        stream.send(message)
    stream.finish()
    answered = False
    while True:
        to_server, to_client = wire.client.output(), wire.server.output()
        said[wire.client] += to_server
        said[wire.server] += to_client
        if not to_server and not to_client:
            break
        wire.to_server(to_server)
        wire.client.receive(to_client)
        if wire.accepted and not answered:
            answered = True
            wire.accepted[0].send(b"answer")
            wire.accepted[0].finish()
    return said[wire.client], said[wire.server]


def test_requests_that_are_cut_at_every_byte() -> None:
    said, _ = _conversation()
    for cut in range(len(said) + 1):
        server = Connection(False)
        news = [*server.receive(said[:cut]), *server.receive(said[cut:])]
        stream = news[-1]
        assert stream.headers == [(b"key", b"value")], cut
        messages = taken(stream)
        assert messages == [b"", b"x" * 300, b"packed"], cut
        assert [type(message) for message in messages] == [bytes, bytes, Compressed], cut
        assert stream.is_ended, cut


def test_responses_that_come_byte_by_byte() -> None:
    _, said = _conversation()
    client = Connection(True)
    stream = client.open(REQUEST)
    stream.finish()
    client.output()
    for byte in said:
        client.receive(bytes([byte]))
    assert taken(stream) == [b"answer"]
    assert stream.trailers == [(b"grpc-status", b"0")]
    assert stream.is_closed


def test_a_message_larger_than_all_windows_arrives() -> None:
    wire = Wire(server={"window_bytes": 1000, "connection_window_bytes": 65535})
    ours, theirs = wire.call()
    message = bytes(range(256)) * 2000
    ours.send(message)
    wire.pass_on()
    assert taken(theirs) == [message]


def test_a_window_opens_when_messages_are_taken() -> None:
    wire = Wire(server={"window_bytes": 100_000, "connection_window_bytes": 1_000_000})
    ours, theirs = wire.call()
    messages = [bytes([number]) * 10_000 for number in range(40)]
    for message in messages:
        ours.send(message)
    wire.pass_on()
    assert ours.unsent_bytes > 200_000, "the server takes no more than its window"
    # Nothing else triggers output: the client cannot send more, and the server need not.
    wire.server.on_output = wire.pass_on
    assert taken(theirs) == messages


def test_a_slow_stream_does_not_stop_another() -> None:
    wire = Wire(server={"window_bytes": 70_000, "connection_window_bytes": 100_000})
    slow, _ = wire.call()
    slow.send(b"a" * 66_000)
    slow.send(b"b" * 500_000)
    wire.pass_on()
    assert slow.unsent_bytes
    fast, theirs = wire.call()
    fast.send(b"c" * 300_000)
    wire.pass_on()
    assert taken(theirs) == [b"c" * 300_000]


def test_a_message_that_is_too_large_is_refused_by_its_prefix() -> None:
    wire = Wire(server={"message_bytes_max": 1000})
    ours, theirs = wire.call()
    ours.send(b"x" * 1000)
    ours.send(b"y" * 1001)
    wire.pass_on()
    assert theirs.fault == "received message larger than max (1001 vs. 1000)"
    assert theirs.fault_status == 8
    assert taken(theirs) == [b"x" * 1000]
    ours.send(b"z" * 500_000)
    wire.pass_on()
    assert not ours.unsent_bytes, "what nobody wants must not stand in the way"
    assert wire.server.held_bytes < 1000


def test_memory_grows_with_received_data_and_not_with_the_claimed_length() -> None:
    wire = Wire(server={"message_bytes_max": 2**32})
    stream = wire.client.open(REQUEST)
    stream.send(b"")
    wire.pass_on()
    frame = framed(b"tiny", length=2**32 - 1)
    wire.server.receive(len(frame).to_bytes(3, "big") + b"\0\0" + stream.id.to_bytes(4, "big") + frame)
    assert wire.server.held_bytes < 500


def test_received_data_of_all_streams_is_limited() -> None:
    limit = 200_000
    wire = Wire(server={"held_bytes_max": limit, "streams_max": 1000})
    streams = [wire.client.open(REQUEST) for _ in range(50)]
    for stream in streams:
        stream.send(b"x" * 50_000)
        stream.send(b"y" * 10)
    data = wire.client.output(10_000_000)
    for start in range(0, len(data), 1000):
        wire.to_server(data[start : start + 1000])
        assert wire.server.held_bytes < limit + 40_000
    wire.pass_on()
    refused = [stream for stream in wire.accepted if stream.fault]
    assert refused and len(refused) < 50
    assert {stream.fault_status for stream in refused} == {8}
    for stream in wire.accepted:
        stream.finish([(b"grpc-status", b"8")])
    wire.pass_on()
    assert wire.server.held_bytes == 0


def test_queued_frames_count_as_memory_of_the_connection() -> None:
    wire = Wire(server={"held_bytes_max": 1_000_000, "streams_max": 10_000})
    wire.pass_on()
    streams = [wire.client.open(REQUEST) for _ in range(1000)]
    wire.to_server(wire.client.output())
    assert not wire.server.is_full
    for stream in wire.accepted:
        stream.finish([(b"grpc-status", b"5"), (b"grpc-message", b"x" * 1000)])
    assert wire.server.is_full
    wire.pass_on()
    assert not wire.server.is_full
    assert all(stream.is_ended for stream in streams)


def test_greedy_connections_leave_room_for_others() -> None:
    memory = Memory(2_000_000)
    wires = [Wire(server={"memory": memory, "window_bytes": 500_000}) for _ in range(20)]
    for wire in wires:
        for _ in range(10):
            ours, _ = wire.call()
            ours.send(bytes(100_000))
            wire.pass_on()
        assert memory.used_bytes < memory.bytes_max
    refused = [stream.fault for stream in wires[1].accepted if stream.fault]
    assert refused[0] == "too much unread data on this server"
    wire = Wire(server={"memory": memory})
    ours, theirs = wire.call()
    ours.send(bytes(50_000))
    wire.pass_on()
    assert theirs.fault is None
    for wire in wires:
        wire.server.close()
    assert memory.used_bytes < 100_000
    del wires, wire, ours, theirs
    gc.collect()
    assert memory.used_bytes == 0


def test_headers_are_limited() -> None:
    wire = Wire(server={"header_bytes_max": 2000})
    _, theirs = wire.call(*((b"key-%d" % number, b"x" * 100) for number in range(100)))
    assert theirs.fault == "received more headers than max (2000 bytes)"
    assert wire.server.held_bytes < 2000
    _, theirs = wire.call((b"key", b"value"))
    assert theirs.fault is None


def test_a_last_message_that_ends_too_early() -> None:
    wire = Wire()
    ours, theirs = wire.call()
    frame = framed(b"half", length=8)
    data = len(frame).to_bytes(3, "big") + b"\0\x01" + ours.id.to_bytes(4, "big") + frame
    wire.to_server(data)
    assert (theirs.fault, theirs.fault_status) == ("the last message ended too early", 13)


def test_an_invalid_compression_flag_is_refused() -> None:
    wire = Wire()
    ours, theirs = wire.call()
    frame = b"\x02\0\0\0\0"
    wire.to_server(len(frame).to_bytes(3, "big") + b"\0\0" + ours.id.to_bytes(4, "big") + frame)
    assert (theirs.fault, theirs.fault_status) == ("received message with an invalid prefix", 13)


def test_a_reset_empties_both_sides() -> None:
    wire = Wire(server={"window_bytes": 1000})
    ours, theirs = wire.call()
    ours.send(b"x" * 100_000)
    theirs.send(b"y" * 100)
    wire.pass_on()
    ours.reset(_http2.CANCEL)
    wire.pass_on()
    assert (theirs.is_closed, theirs.error_code) == (True, _http2.CANCEL)
    for connection in (wire.client, wire.server):
        assert (connection.held_bytes, connection.unsent_bytes, connection.streams) == (0, 0, {})
    for stream in (ours, theirs):  # nothing more happens to it
        stream.send(b"late")
        stream.finish()
        stream.reset(_http2.CANCEL)
    wire.pass_on()
    assert taken(ours) == [b"y" * 100]


def test_a_call_cancelled_before_it_was_sent_harms_no_other() -> None:
    wire = Wire(server={"streams_max": 1})
    open_, theirs = wire.call()
    waiting, unsent = wire.client.open(REQUEST), wire.client.open(REQUEST)
    wire.pass_on()  # the server takes one at a time
    for stream in (waiting, unsent, waiting):
        stream.reset(_http2.CANCEL)
        wire.pass_on()
    open_.finish()
    theirs.finish()
    wire.pass_on()
    assert (open_.is_closed, open_.error_code) == (True, 0)
    assert (waiting.is_closed, unsent.is_closed, wire.client.is_leaving) == (True, True, False)
    assert len(wire.accepted) == 1


def test_calls_that_wait_for_a_place_leave_nothing_behind() -> None:
    wire = Wire(server={"streams_max": 1})
    first, theirs = wire.call()
    waiting = [wire.client.open(REQUEST) for _ in range(1000)]
    wire.pass_on()
    for stream in waiting[:-1]:
        stream.send(b"never sent")
        stream.reset(_http2.CANCEL)
    assert (list(wire.client.waiting), wire.client.unsent_bytes) == ([waiting[-1]], 0)
    first.finish()
    theirs.finish()
    wire.pass_on()
    assert (len(wire.accepted), waiting[-1].id) == (2, 3)


def test_calls_that_wait_when_a_server_leaves_were_refused() -> None:
    wire = Wire(server={"streams_max": 1})
    wire.call()
    waiting = wire.client.open(REQUEST)
    wire.server.leave()
    wire.pass_on()
    assert (waiting.is_closed, waiting.error_code) == (True, _http2.REFUSED_STREAM)


def test_clients_may_give_up_many_calls_at_once() -> None:
    wire = Wire(server={"streams_max": 10_000})
    ours, theirs = wire.call()
    given_up = [wire.client.open(REQUEST) for _ in range(3000)]
    wire.pass_on()
    for stream in given_up:
        stream.reset(_http2.CANCEL)
    wire.pass_on()
    ours.finish()
    theirs.finish()
    wire.pass_on()
    assert (ours.is_closed, ours.error_code, wire.client.goodbye) == (True, 0, None)


def test_spaces_at_the_ends_of_values_arrive() -> None:
    wire = Wire()
    ours, theirs = wire.call((b"key", b" value "))
    ours.finish()
    theirs.finish([(b"grpc-status", b"5"), (b"grpc-message", b"no such key: ")])
    wire.pass_on()
    assert theirs.headers == [(b"key", b" value ")]
    assert ours.headers[2] == (b"grpc-message", b"no such key: ")


def test_a_server_that_has_answered_stops_the_request() -> None:
    wire = Wire()
    ours, theirs = wire.call()
    theirs.finish([(b"grpc-status", b"5")])
    wire.pass_on()
    assert (ours.is_closed, ours.error_code) == (True, 0)
    assert ours.headers[1] == (b"grpc-status", b"5")


def test_closing_returns_all_open_and_changed_streams() -> None:
    wire = Wire()
    answered, theirs = wire.call()
    answered.finish()
    opened, _ = wire.call()
    wire.client.take_news()
    theirs.finish()
    flood = ping(bytes(8)) * 1001  # more than anybody answers
    with pytest.raises(ConnectionFault, match="the other side sends pings"):
        wire.client.receive(wire.server.output() + flood)
    assert answered.is_closed
    assert set(wire.client.close()) == {answered, opened}
    assert wire.client.close() == ()


def test_calls_on_their_way_are_accepted_while_leaving() -> None:
    wire = Wire()
    first, _ = wire.call()
    wire.server.announce_leave()
    on_its_way = wire.client.open(REQUEST)  # begun before the news has come
    wire.pass_on()
    assert wire.client.is_leaving
    with pytest.raises(ConnectionFault):
        wire.client.open(REQUEST)
    assert len(wire.accepted) == 2
    for ours, theirs in zip((first, on_its_way), wire.accepted, strict=True):
        assert not wire.server.is_over
        ours.finish()
        theirs.finish()
        wire.pass_on()
        assert (ours.is_closed, ours.trailers or ours.headers[1:]) == (True, [(b"grpc-status", b"0")])
    assert wire.server.is_over and wire.client.is_over


def test_calls_after_the_end_are_refused_with_a_reason() -> None:
    wire = Wire()
    wire.pass_on()
    wire.server.leave()
    late = wire.client.open(REQUEST)
    wire.pass_on()
    assert (late.is_closed, late.error_code) == (True, _http2.REFUSED_STREAM)
    assert wire.accepted == []


def test_a_client_hears_why_a_server_leaves() -> None:
    wire = Wire()
    wire.pass_on()
    wire.server.terminate(_http2.ENHANCE_YOUR_CALM)
    wire.pass_on()
    assert wire.client.goodbye == "ENHANCE_YOUR_CALM"


@pytest.mark.parametrize(
    "first", [b"GET / HTTP/1.1\r\n\r\n", b"\x16\x03\x01\x02\0", b"PRI * HTTP/1.0\r\n\r\n"]
)
def test_other_protocols_are_refused(first: bytes) -> None:
    with pytest.raises(NotHttp2):
        Connection(False).receive(first)


def test_frames_in_the_wrong_order_end_the_connection() -> None:
    server = Connection(False)
    server.receive(
        PREFACE + b"\0\0\x01\0\0\0\0\0\x01x"
    )  # DATA on a stream that nobody opened, and no SETTINGS
    assert server.output()
    assert server.is_over


def test_interim_responses_are_no_responses() -> None:
    wire = Wire()
    ours, theirs = wire.call()
    ours.finish()
    # A HEADERS frame that does not end the stream, with ":status: 103" as a literal without indexing.
    block = b"\x08\x03103"
    wire.client.receive(len(block).to_bytes(3, "big") + b"\x01\x04" + ours.id.to_bytes(4, "big") + block)
    assert not ours.is_begun
    theirs.send(b"answer")
    theirs.finish()
    wire.pass_on()
    assert ours.headers == [(b":status", b"200")]
    assert ours.trailers == [(b"grpc-status", b"0")]


def test_headers_that_cannot_be_sent_reset_the_stream() -> None:
    wire = Wire()
    ours, theirs = wire.call()
    ours.finish()
    theirs.finish([(b"grpc-status", b"2"), (b"grpc-message", b"x" * 1_100_000)])
    wire.pass_on()
    assert (ours.is_closed, ours.error_code) == (True, _http2.INTERNAL_ERROR)


def test_arguments_other_than_bytes_are_refused() -> None:
    wire = Wire()
    ours, theirs = wire.call()
    with pytest.raises(TypeError):
        ours.send("text")  # type: ignore[arg-type]
    with pytest.raises(TypeError):
        theirs.finish([("grpc-status", "0")])  # type: ignore[list-item]
    with pytest.raises(TypeError):
        wire.client.open([(b"key", None)])  # type: ignore[list-item]
    with pytest.raises(TypeError):
        wire.client.receive(None)  # type: ignore[arg-type]
    with pytest.raises(TypeError):
        Stream()
    ours.finish()
    theirs.finish()
    wire.pass_on()
    assert ours.is_closed


def test_a_subclass_of_bytes_is_not_taken_for_compressed() -> None:
    class Text(bytes):
        pass

    wire = Wire()
    ours, theirs = wire.call()
    ours.send(Text(b"plain"))
    wire.pass_on()
    message = theirs.take()
    assert (message, type(message)) == (b"plain", bytes)


def test_streams_outlive_whoever_made_them() -> None:
    wire = Wire()
    ours, theirs = wire.call()
    theirs.send(b"x" * 200_000)
    theirs.send(b"y")
    wire.pass_on()
    del wire
    gc.collect()
    assert taken(ours) == [b"x" * 200_000, b"y"]
    theirs.finish()
    ours.reset(_http2.CANCEL)


def test_a_finalizer_may_close_a_connection_that_is_being_used() -> None:
    closed: list[Connection] = []
    thresholds = gc.get_threshold()

    def close(phase: str, info: object) -> None:
        for connection in closed:
            connection.close()

    gc.callbacks.append(close)
    try:
        for use in ("open", "begin", "finish"):
            for allocations in range(1, 10):
                wire = Wire()
                _, theirs = wire.call()
                spare = [[] for _ in range(200)]  # type: ignore[var-annotated]  # Python reuses earlier ones
                gc.collect(0)  # the next collection comes after so many allocations
                closed.append(wire.client if use == "open" else wire.server)
                gc.set_threshold(allocations)
                with suppress(ConnectionFault):
                    if use == "open":
                        wire.client.open(REQUEST)
                    else:
                        getattr(theirs, use)([(b"grpc-status", b"0")])
                gc.set_threshold(*thresholds)
                closed.clear()
                del spare
    finally:
        gc.set_threshold(*thresholds)
        gc.callbacks.remove(close)


SHORT_OF_MEMORY = f"""
import _testcapi
from ngrpc._http2 import Connection, ConnectionFault

for failing in range(8):
    client = Connection(True)
    stream = client.open({REQUEST!r})
    stream.send(bytes(60_000))
    _testcapi.set_nomemory(failing, failing + 1)
    try:
        client.output()
    except (MemoryError, ConnectionFault):
        print("failed")
    finally:
        _testcapi.remove_mem_hooks()
    assert client.close() == [stream], failing
"""


def test_a_connection_can_be_closed_after_memory_was_short() -> None:
    """This needs a process with one thread. Any thread may get the allocation that fails, even pytest's."""
    pytest.importorskip("_testcapi")
    done = subprocess.run([sys.executable, "-c", SHORT_OF_MEMORY], capture_output=True, text=True, timeout=60)
    assert (done.returncode, done.stderr) == (0, "")
    assert "failed" in done.stdout


def with_header(name: bytes, value: bytes) -> list[tuple[bytes, bytes]]:
    return [(each, value if each == name else old) for each, old in REQUEST]


@pytest.mark.parametrize("authority", [b"#initially=[http://127.0.0.1:2379]", b"a b", b""])
def test_any_authority_is_accepted(authority: bytes) -> None:
    """etcd's Go client 3.5.0 sends the first."""
    wire = Wire()
    ours = wire.client.open(with_header(b":authority", authority))
    wire.pass_on()
    assert not ours.is_closed and wire.accepted[0].is_begun


@pytest.mark.parametrize(
    "headers",
    [
        REQUEST[1:],
        [*REQUEST[:2], *REQUEST[3:]],
        [*REQUEST[1:], REQUEST[0]],
        [REQUEST[2], *REQUEST],
        [(b":status", b"200"), *REQUEST],
        with_header(b":path", b""),
        with_header(b":path", b"/ HTTP/1.1"),
        with_header(b":method", b"GET /other"),
        with_header(b":authority", b"a\r\nb"),
        [*REQUEST, (b"a", b"b\r\nauthorization: c")],
        [*REQUEST, (b"a: b", b"c")],
        [*REQUEST, (b"", b"c")],
        [*REQUEST, (b"transfer-encoding", b"chunked")],
        *([*REQUEST, (b"content-length", length)] for length in (b"5", b"7", b"", b"+6", b"9" * 30)),
        [*REQUEST, (b"content-length", b"6"), (b"content-length", b"6")],
    ],
)
def test_a_malformed_request_is_reset(headers: list[tuple[bytes, bytes]]) -> None:
    wire = Wire()
    malformed, correct = wire.client.open(headers), wire.client.open([*REQUEST, (b"content-length", b"6")])
    for stream in (malformed, correct):
        stream.send(b"a")
        stream.finish()
    wire.pass_on()
    assert (malformed.error_code, correct.is_closed) == (_http2.PROTOCOL_ERROR, False)


def ping(content, *, is_ack=False):
    return b"\0\0\x08\x06" + bytes([is_ack]) + bytes(4) + content


def test_only_one_bdp_ping_at_a_time_waits_for_its_answer():
    wire, reported, bdp = Wire(), [], bytes([2, 4, 16, 16, 9, 14, 7, 7])
    wire.call()
    server = wire.server
    server.on_bdp_ping = lambda: reported.append(bdp)
    for count in 1, 2:
        server.receive(ping(bdp) + ping(b"anything") + ping(bdp))
        assert server.output() == ping(b"anything", is_ack=True) + ping(bdp, is_ack=True)
        assert len(reported) == count
        server.ack_bdp_ping()
        server.ack_bdp_ping()
        assert server.output() == ping(bdp, is_ack=True)
