"""The JSON gateway, compared with that of a real etcd."""

import json
import socket
from base64 import b64decode, b64encode
from collections.abc import Iterator
from contextlib import closing
from hashlib import sha256
from http.client import HTTPConnection, HTTPResponse

import pytest
from google.protobuf.json_format import MessageToDict

from kvstore.pb.rpc_pb2 import TxnResponse
from kvstore.server import build_methods
from kvstore.server.ports import gateway_json
from kvstore.server.ports.gateway import ROUTES
from tests.kvstore.gateway import comparable, post, requested
from tests.support.etcd import etcd_release, running_etcd
from tests.support.kvstore.replicas import LocalServer


def b64(text: str) -> str:
    return b64encode(text.encode()).decode()


@pytest.fixture(scope="module")
def ports(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[int, int]]:
    directory = tmp_path_factory.mktemp("gateway")
    with running_etcd(directory / "etcd") as etcd:
        server = LocalServer(str(directory / "state"))
        yield server.port, etcd.client_port
        server.stop()


def same(ports: tuple[int, int], path: str, body):
    ours, theirs = (post(port, path, body) for port in ports)
    if etcd_release() >= (3, 6) and ours[0] != 200:  # its errors no longer repeat the message as `error`
        assert ours[1][0].pop("error") == ours[1][0]["message"]
    assert ours == theirs, (path, body)
    return ours


A, B, V = b64("a"), b64("b"), b64("value")
IF_NEW = {"compare": [{"key": B, "target": "CREATE", "create_revision": "0"}]}
OPERATIONS = {
    "success": [{"request_put": {"key": B, "value": V}}],
    "failure": [{"requestTxn": {"success": [{"requestRange": {"key": B}}]}}],
}
CONVERSATION = [
    (200, "kv/put", {"key": A, "value": V}),
    (200, "kv/put", {"key": A, "prevKv": True, "unknown": [1], "value": None}),
    (200, "kv/put", {"key": "+/8=", "value": f"{V[:4]}\r\n{V[4:]}\r\n"}),  # 3.7 needs a multiple of 4 bytes
    (200, "kv/range", {"key": "AA==", "range_end": "AA==", "sort_order": "DESCEND", "sort_target": 0}),
    (200, "kv/range", {"key": b64("missing"), "limit": "1"}),
    (400, "kv/range", {"key": A, "revision": 1000}),
    (400, "kv/range", ""),
    (200, "kv/txn", IF_NEW | OPERATIONS),
    (200, "kv/txn", IF_NEW | OPERATIONS),
    (200, "lease/grant", {"TTL": 1000, "ID": str(2**63 - 1)}),
    (400, "lease/grant", {"TTL": 1000, "ID": 2**63 - 1}),
    (200, "kv/put", {"key": A, "lease": str(2**63 - 1)}),
    (404, "kv/put", {"key": A, "lease": 5}),
    (200, "lease/keepalive", f'{{"ID": "{2**63 - 1}"}}\n{{"ID": 5}}'),
    (200, "lease/leases", {}),
    (200, "kv/lease/revoke", {"ID": str(2**63 - 1)}),
    (200, "lease/timetolive", {"ID": 5}),
    (200, "kv/deleterange", {"key": B, "prev_kv": True}),
    (200, "kv/put", {"key": b64("large"), "value": b64("x" * 1_000_000)}),
    (200, "kv/txn", {"success": [{"request_range": {"key": "AA==", "range_end": "AA=="}}]}),
    (400, "kv/put", {"key": A, "value": b64("x" * 1_600_000)}),
    (200, "kv/compaction", {"revision": 3}),
    (400, "kv/range", {"key": A, "revision": 2}),
    (200, "maintenance/alarm", {"action": "GET"}),
    (400, "auth/authenticate", {"name": "a", "password": "b"}),
]


@pytest.mark.slow
def test_answers_are_those_of_etcd(ports) -> None:
    for status, path, body in CONVERSATION:
        assert same(ports, path, body)[0] == status, path


def test_a_watch_stays_open_and_sends_a_line_for_each_response(ports) -> None:
    seen = []
    for port in ports:
        with requested(port, "watch", {"create_request": {"key": b64("watched"), "filters": []}}) as watch:
            assert watch.chunked
            lines = [watch.readline()]
            for path in ("kv/put", "kv/deleterange"):
                post(port, path, {"key": b64("watched")})
                lines.append(watch.readline())
        seen.append([*map(comparable, lines)])
    assert seen[0] == seen[1]
    assert seen[0][2]["result"]["events"][0]["type"] == "DELETE"


@pytest.mark.parametrize(
    ("path", "body"),
    [
        ("kv/put", {"key": "hello"}),
        ("kv/put", {"key": "a b!"}),
        ("kv/put", {"key": 1}),
        ("kv/put", {"key": A, "lease": "x"}),
        ("kv/put", {"key": A, "lease": 2**64}),
        ("kv/put", '{"key": '),
        ("kv/put", "[]"),
        ("kv/txn", {"success": [[]]}),
        ("kv/txn", {"success": {}}),
    ],
)
def test_bad_json_is_refused_as_by_etcd(ports, path, body) -> None:
    for port in ports:
        status, (error,) = post(port, path, body)
        assert (status, error["code"]) == (400, 3)


def test_differs_a_misspelt_enum_is_refused(ports) -> None:
    """From 3.6 on, etcd takes it for the default, and so compares with EQUAL."""
    statuses = [post(port, "kv/txn", {"compare": [{"key": A, "result": "SMALLER"}]})[0] for port in ports]
    assert statuses == [400, 200 if etcd_release() >= (3, 6) else 400]


def test_differs_base64_needs_no_padding(ports) -> None:
    """As from etcd 3.6 on."""
    statuses = [post(port, "kv/range", {"key": A.rstrip("=")})[0] for port in ports]
    assert statuses == [200, 200 if etcd_release() >= (3, 6) else 400]


@pytest.mark.parametrize(
    "body",
    [
        '{"compare":[{"key":"\\ud800"}]}',
        '{"compare":[' + "{}," * 30_000 + "{}]}",
        "{}{}",
        "[" * 100_000,
        '{"success":[{"request_txn":' * 200 + "{}" + "}]}" * 200,
    ],
    ids=["a surrogate", "many objects", "two objects", "deep lists", "deep txns"],
)
def test_strange_json_is_refused(ports, body) -> None:
    status, (error,) = post(ports[0], "kv/txn", body)
    assert status == 400
    assert error["message"].startswith("invalid JSON request")


def test_a_web_page_cannot_write(server: LocalServer) -> None:
    with requested(server.port, "kv/put", {"key": A}, Origin="https://a.example") as response:
        assert (response.status, response.headers["Grpc-Trailer-Quorumlog-Applied"]) == (403, "no")
    assert server.store.revision == 1


def test_headers_become_metadata(server: LocalServer) -> None:
    status, (error,) = post(server.port, "kv/put", {"key": A}, **{"Grpc-Metadata-X-Ack": "nonsense"})
    assert status == 400
    assert "x-ack" in error["message"]


def test_a_member_that_stops_ends_its_watches_and_refuses_requests(server: LocalServer) -> None:
    async def refuse() -> None:
        server.grpc_server.refuse()

    with requested(server.port, "watch", {"create_request": {"key": A}}) as watch:
        watch.readline()
        server.run(refuse())
        error = json.loads(watch.read())["error"]
    assert (error["grpc_code"], error["code"], error["http_code"]) == (14, 14, 503)
    assert post(server.port, "kv/put", {"key": A})[0] == 503


def test_a_client_that_leaves_gives_up_its_wait_for_a_lock(server: LocalServer) -> None:
    for lease in (1, 2):
        post(server.port, "lease/grant", {"TTL": 1000, "ID": lease})
    assert post(server.port, "lock/lock", {"name": A, "lease": 1})[0] == 200
    with requested(server.port, "watch", {"create_request": {"key": b64("a/2")}}) as watch:
        watch.readline()
        with closing(HTTPConnection("127.0.0.1", server.port)) as waiting:
            waiting.request("POST", "/v3/lock/lock", json.dumps({"name": A, "lease": 2}))
            assert b"DELETE" not in watch.readline()
        assert b"DELETE" in watch.readline()


@pytest.mark.parametrize(
    "more",
    ["HTTP/1.0", "HTTP/1.1\r\nConnection: Upgrade\r\nUpgrade: h2c", "HTTP/1.1\r\nConnection: close"],
    ids=["HTTP/1.0", "an offer to upgrade", "no keep-alive"],
)
def test_a_stream_for_other_kinds_of_clients(server: LocalServer, more: str) -> None:
    post(server.port, "lease/grant", {"TTL": 1000, "ID": 1})
    with socket.create_connection(("127.0.0.1", server.port), timeout=30) as connection:
        connection.sendall(
            f'POST /v3beta/lease/keepalive {more}\r\nContent-Length: 8\r\n\r\n{{"ID":1}}'.encode()
        )
        with HTTPResponse(connection) as response:
            response.begin()
            assert json.load(response)["result"]["TTL"] == "1000"


def test_every_method_of_etcd_that_is_served_has_a_route(server: LocalServer) -> None:
    served = {path for path in build_methods(server.context) if not path.startswith("/quorumlogpb.")}
    assert served - {*ROUTES.values()} <= {"/etcdserverpb.KV/RangeStream"}
    assert {*ROUTES.values()} <= served


def test_a_snapshot_is_a_stream_that_ends_with_its_hash(ports) -> None:
    for port in ports:
        status, lines = post(port, "maintenance/snapshot", {})
        *blobs, digest = (b64decode(line["result"]["blob"]) for line in lines)
        assert (status, digest) == (200, sha256(b"".join(blobs)).digest())
        assert sum(map(len, blobs)) % 512 == 0


def test_locks_and_elections_end_as_in_etcd(ports) -> None:
    same(ports, "lease/grant", {"TTL": 1000, "ID": 7})
    _, (lock,) = post(ports[1], "lock/lock", {"name": b64("lock"), "lease": 7})
    assert post(ports[0], "lock/lock", {"name": b64("lock"), "lease": 7})[1][0]["key"] == lock["key"]
    assert same(ports, "lock/unlock", {"key": lock["key"]})[0] == 200
    assert "kvs" not in same(ports, "kv/range", {"key": lock["key"]})[1][0]

    election = {"name": b64("election")}
    _, (won,) = same(ports, "election/campaign", election | {"lease": 7, "value": A})
    leader = {"leader": won["leader"]}
    assert same(ports, "election/proclaim", leader | {"value": B})[0] == 200
    assert same(ports, "election/leader", election)[1][0]["kv"]["value"] == B
    assert same(ports, "election/resign", leader)[0] == 200
    for path, body in (("proclaim", leader), ("proclaim", {}), ("resign", {}), ("leader", election)):
        assert same(ports, f"election/{path}", body)[0] == 500


@pytest.mark.parametrize(
    ("status", "path", "body"),
    [
        (400, "cluster/member/add", {"peerURLs": ["nonsense"]}),
        (404, "cluster/member/update", {"ID": 5, "peerURLs": ["http://127.0.0.1:5"]}),
        (404, "cluster/member/promote", {"ID": 5}),
        (404, "cluster/member/remove", {"ID": 5}),
        (400, "maintenance/transfer-leadership", {"targetID": 5}),
    ],
)
def test_changes_of_the_cluster_are_refused_as_by_etcd(ports, status, path, body) -> None:
    assert same(ports, path, body)[0] == status


def test_a_member_is_added_promoted_made_the_leader_and_removed(server: LocalServer) -> None:
    def done(path: str, **body):
        status, (answer,) = post(server.port, path, body)
        assert status == 200, answer
        return answer

    added = done("cluster/member/add", peerURLs=["http://127.0.0.1:5"], isLearner=True)["member"]
    assert added["isLearner"]
    moved = {"ID": added["ID"], "peerURLs": ["http://127.0.0.1:6"]}
    assert moved | {"isLearner": True} in done("cluster/member/update", **moved)["members"]
    assert moved in done("cluster/member/promote", ID=added["ID"])["members"]
    assert done("maintenance/transfer-leadership", targetID=added["ID"]) == {}
    assert server.replica.changes[-1] == ("transfer", int(added["ID"]))
    assert len(done("cluster/member/remove", ID=added["ID"])["members"]) == 1


def test_hash_and_hashkv_are_different_methods(server: LocalServer) -> None:
    """In etcd before 3.5.10 they had the same route."""
    post(server.port, "kv/put", {"key": A})
    _, (whole,) = post(server.port, "maintenance/hash", {})
    _, (history,) = post(server.port, "maintenance/hashkv", {})
    assert whole.keys() == {"header", "hash"}
    assert history["compact_revision"] == "-1" and history["hash"] != whole["hash"]


def test_a_large_reply_is_converted_in_small_pieces() -> None:
    reply = TxnResponse(succeeded=True)
    found = reply.responses.add().response_range
    found.header.revision = found.count = 2**40
    for number in range(2_000):
        found.kvs.add(key=b"%d" % number, value=b"\xff" * 20, version=number)
    reply.responses.add().response_put.SetInParent()
    pieces = [*gateway_json.pieces(reply, reply.ByteSize())]
    assert max(map(len, pieces)) < 100
    assert json.loads(b"".join(pieces)) == MessageToDict(reply, preserving_proto_field_name=True)


@pytest.mark.slow
def test_each_response_of_a_stream_is_one_chunk(server: LocalServer) -> None:
    """etcd3gw parses chunks, not lines."""
    with requested(server.port, "watch", {"create_request": {"key": A}}) as watch:

        def next_chunk():
            return json.loads(watch.fp.read(int(watch.fp.readline(), 16) + 2))

        assert next_chunk()["result"]["created"]
        post(server.port, "kv/put", {"key": A, "value": b64("x" * 200_000)})
        assert next_chunk()["result"]["events"][0]["kv"]["value"] == b64("x" * 200_000)
