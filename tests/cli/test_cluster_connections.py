"""Which bytes of a connection are a request and its response, and which requests a test selects."""

import gzip
import json
from base64 import b64encode

import hpack
import pytest

from kvstore.pb import lock_pb2, rpc_pb2
from kvstore.server.ports.gateway import ROUTES
from quorumlog_cli.testing.connections import Connection
from quorumlog_cli.testing.exchanges import Loss
from quorumlog_cli.testing.requests import OPERATIONS, OTHER, Keys, Request

PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
DATA, HEADERS, RST_STREAM, SETTINGS, PING, CONTINUATION = 0, 1, 3, 4, 6, 9
PUT = rpc_pb2.PutRequest(key=b"balance", value=b"secret")


def frame(kind, stream, payload=b"", flags=0):
    return len(payload).to_bytes(3) + bytes([kind, flags]) + stream.to_bytes(4) + payload


def headers(stream, path, encoder=None):
    return frame(HEADERS, stream, (encoder or hpack.Encoder()).encode({":path": path}), flags=4)


def prefixed(body, is_compressed=False):
    return bytes([is_compressed]) + len(body).to_bytes(4) + body


def grpc(path, message):
    return PREFACE + headers(1, path) + frame(DATA, 1, prefixed(message.SerializeToString()))


def post(path, **fields):
    body = json.dumps(fields, default=lambda data: b64encode(data).decode())
    return f"POST {path} HTTP/1.1\r\nContent-Length: {len(body)}\r\n\r\n{body}".encode()


def send(data, chunk_bytes=1 << 20, connection=None):
    """Return the requests in `data`, all of which must be passed on."""
    connection = connection or Connection()
    chunks = [data[start : start + chunk_bytes] for start in range(0, len(data), chunk_bytes)]
    pieces = [piece for chunk in chunks for piece in connection.from_client(chunk)]
    assert b"".join(piece.data for piece in pieces) == data
    return [sent for piece in pieces for sent in piece.completed]


@pytest.mark.parametrize("chunk_bytes", [1, 7, 1000])
@pytest.mark.parametrize("response", [frame(DATA, 3, b"ok"), frame(HEADERS, 3, b"error", flags=5)])
def test_http2_only_the_response_on_the_stream_of_a_request(chunk_bytes, response):
    connection, encoder, needle = Connection(), hpack.Encoder(), prefixed(b"a needle")
    data = PREFACE + headers(1, "/s/Put", encoder) + headers(3, "/s/Put", encoder)
    data += frame(DATA, 3, needle[:9]) + frame(DATA, 1, prefixed(b"hay")) + frame(DATA, 3, needle[9:])
    hay, found = send(data, chunk_bytes, connection)
    assert found.request == Request("", "/s/Put", b"a needle")
    others = frame(SETTINGS, 0) + frame(PING, 0, bytes(8)) + frame(DATA, 1, b"x") + frame(HEADERS, 3, flags=4)
    assert connection.from_server(others + response[:-1]).started == [hay]
    assert connection.from_server(response[-1:]).started == [found]


def test_http2_with_padding_priority_continuation_and_compression():
    block = hpack.Encoder().encode({":path": "/etcdserverpb.KV/Put", "grpc-encoding": "gzip"})
    data = PREFACE + frame(HEADERS, 1, b"\2" + bytes(5) + block[:4] + bytes(2), flags=0x28)
    data += frame(CONTINUATION, 1, block[4:], flags=4)
    data += frame(DATA, 1, b"\1" + prefixed(gzip.compress(PUT.SerializeToString()), True) + b"\0", flags=8)
    [sent] = send(data)
    assert sent.request.message == PUT


def test_a_call_is_open_until_either_side_ends_it():
    connection = Connection()
    send(PREFACE + b"".join(headers(stream, "/s/Put") for stream in (1, 3, 5)), connection=connection)
    send(frame(RST_STREAM, 1, bytes(4)), connection=connection)
    connection.from_server(frame(HEADERS, 3, flags=5))
    assert [connection.is_open(stream) for stream in (1, 3, 5)] == [False, False, True]


@pytest.mark.parametrize("chunk_bytes", [1, 1000])
def test_http1_the_final_response(chunk_bytes):
    connection = Connection()
    send(b"POST /submit?x HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n", chunk_bytes, connection)
    [sent] = send(b"2\r\n{}\r\n0\r\n\r\n", chunk_bytes, connection)
    assert sent.request == Request("POST", "/submit", b"{}")
    assert connection.from_server(b"HTTP/1.1 100 Continue\r\n\r\n").started == []
    assert connection.from_server(b"HTTP/1.1 200 OK\r\n").started == [sent]
    assert connection.from_server(b"the body").started == []


def told(connection, data, chunk_bytes):
    chunks = [data[start : start + chunk_bytes] for start in range(0, len(data), chunk_bytes)]
    completed = [each for chunk in chunks for each in connection.from_server(chunk).completed]
    return [f"{sent.request}: {response}" for sent, response in completed]


@pytest.mark.parametrize("chunk_bytes", [1, 1000])
def test_http2_each_message_belongs_to_one_of_the_watches_of_a_call(chunk_bytes):
    def messages(kind, *fields):
        return frame(DATA, 1, b"".join(prefixed(kind(**each).SerializeToString()) for each in fields))

    connection = Connection()
    first, second = ({"create_request": {"key": key}} for key in (b"a", b"b"))
    requests = messages(rpc_pb2.WatchRequest, first, {"progress_request": {}}, second)
    send(PREFACE + headers(1, "/s/Watch") + requests, connection=connection)
    event = {"events": [{"kv": {"key": b"a", "mod_revision": 4}}]}
    data = messages(
        rpc_pb2.WatchResponse,
        {"created": True},
        {"watch_id": -1},
        event,
        {"created": True, "watch_id": 1},
        event,
    )
    data += frame(HEADERS, 1, hpack.Encoder().encode({"grpc-status": "14", "grpc-message": "no%20leader"}), 5)
    assert told(connection, data, chunk_bytes) == [
        'watch "a": created, revision 0',
        'watch "a": event put "a", revision 4',
        'watch "b": created, revision 0',
        'watch "a": event put "a", revision 4',
        'watch "b": error: no leader',
    ]


@pytest.mark.parametrize("chunk_bytes", [1, 1000])
def test_http1_an_error_and_then_the_lines_of_a_watch(chunk_bytes):
    connection = Connection()
    send(post("/v3/kv/put", key=b"a"), connection=connection)
    data = b'HTTP/1.1 503 No\r\nContent-Length: 16\r\n\r\n{"error":"busy"}'
    assert told(connection, data, chunk_bytes) == ['put "a": error: busy']
    send(post("/v3/watch", create_request={"key": b"a"}), connection=connection)
    data = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n"
    for result in {"created": True}, {"events": [{"type": "DELETE", "kv": {"key": "YQ=="}}]}:
        line = json.dumps({"result": result}).encode() + b"\n"
        data += b"%x\r\n%s\r\n" % (len(line), line)
    assert told(connection, data, chunk_bytes)[1:] == ['watch "a": event delete "a", revision 0']


def test_what_is_not_http_is_passed_on():
    assert send(b"\x16\x03\x01 a TLS handshake", 5) == []


@pytest.mark.parametrize("data", [grpc("/s/Put", PUT), post("/v3/kv/put", key=b"k" * 40_000)], ids=len)
def test_a_request_can_be_repeated_on_another_connection(data):
    [sent] = send(data, 100)
    [again] = send(sent.serialize_standalone())
    assert again.request == sent.request


@pytest.mark.parametrize(
    "data",
    [
        grpc("/etcdserverpb.KV/Put", PUT),
        grpc("/quorumlog.Sessions/Put", PUT),
        post("/v3/kv/put", key=b"balance", value=b"secret"),
        post("/v3beta/kv/put", key=b"balance", unknown=1),
    ],
    ids=len,
)
def test_operation_and_key_select_alike_in_grpc_and_json(data):
    [sent] = send(data)
    assert Loss(operation="put", key=b"balance").matches(sent)
    assert not any(
        loss.matches(sent) for loss in (Loss(operation="txn"), Loss(key=b"bal"), Loss(key=b"secret"))
    )
    assert str(sent.request) == 'put "balance"'


def test_the_keys_and_leases_of_a_txn_a_range_and_a_lock():
    put = {"requestPut": {"key": b"b", "lease": "7"}}
    failure = [{"request_txn": {"success": [put]}}, {"request_range": {"key": b"c", "range_end": b"d"}}]
    [txn] = send(post("/v3/kv/txn", compare=[{"key": b"a"}], failure=failure))
    assert txn.request.keys == [Keys(b"a"), Keys(b"b"), Keys(b"c", b"d")]
    assert (txn.request.written_keys, txn.request.leases) == ([Keys(b"b")], {7})
    assert Loss(key=b"cat").matches(txn) and not Loss(key=b"dog").matches(txn)
    [lock] = send(grpc("/v3lockpb.Lock/Lock", lock_pb2.LockRequest(name=b"job\x1b", lease=9)))
    assert lock.request.leases == {9} and Loss(key=b"job\x1b").matches(lock)
    assert "\x1b" not in str(lock.request)


@pytest.mark.parametrize("body", [b"", b"{", b"[1]", b"1", b'{"key": 1}', b"\xff", b"[" * 100_000], ids=len)
def test_an_invalid_body_has_no_keys(body):
    assert Request("POST", "/v3/kv/put", body).keys == Request("", "/s/Put", body).keys == []


def test_each_route_of_the_gateway_has_the_operation_of_its_method():
    operations = {path: Request("POST", path, b"").operation for path in ROUTES}
    assert operations == {path: Request("", method, b"").operation for path, method in ROUTES.items()}
    assert set(operations.values()) == {*OPERATIONS, OTHER}


def test_a_grpc_probe_never_matches():
    [sent] = send(PREFACE + headers(1, "/quorumlog.Sessions/Open") + frame(DATA, 1, bytes(5)))
    assert not Loss(repeats=True).matches(sent)


@pytest.mark.parametrize(
    ("loss", "matches"), [(Loss(b""), False), (Loss(b"/v1/"), True), (Loss(b"", repeats=True), True)]
)
def test_a_health_check_is_not_the_next_request(loss, matches):
    check, submit = send(b"GET /v1/ready HTTP/1.1\r\n\r\n" + post("/v1/submit"), 1)
    assert loss.matches(check) == matches and loss.matches(submit)
