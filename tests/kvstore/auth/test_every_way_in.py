"""Calls every RPC and every JSON route as nobody, with a bad token, and as a user without permissions."""

import grpc
import pytest
from google.protobuf.json_format import MessageToDict

from kvstore.pb import rpc_pb2 as pb
from kvstore.pb.command_pb2 import LeaseCommand
from kvstore.server import build_methods
from kvstore.server.ports.gateway import ROUTES
from kvstore.server.requests.access_rules import RULES
from kvstore.server.requests.calls import Method
from tests.kvstore.gateway import post, requested
from tests.support.kvstore.auth import PASSWORD, Server, new_password

OPEN = {"Auth/Authenticate", "Auth/AuthStatus"}
FOR_ANY_USER = {
    *("Lease/LeaseGrant", "Lease/LeaseLeases", "Cluster/MemberList", "Maintenance/Status"),
    *("Ack/Get", "Ack/ConfirmWrite", "Ack/Barrier", "Sessions/Open", "History/Readable", "History/Source"),
}
"""Every other method must refuse a user without permissions, so a new one fails here until it has a rule."""

FIELDS = {
    "key": b"k",
    "ID": 7,
    "keys": True,
    "action": pb.AlarmRequest.ACTIVATE,
    "compare": [{"key": b"k"}],
    "create_request": {"key": b"k"},
    "leader": {"key": b"k"},
}
"""What makes a request concern the key "k", which is attached to lease 7."""


def short(path: str) -> str:
    return path.rpartition(".")[2]


def request_for(method):
    names = method.request_type.DESCRIPTOR.fields_by_name
    return method.request_type(**{name: value for name, value in FIELDS.items() if name in names})


def by_grpc(server: Server, method, token: str | None) -> str:
    """Return the error's message, or the text of the first response."""
    metadata = () if token is None else (("token", token),)
    request, channel = request_for(method).SerializeToString(), server.client.channel
    try:
        if isinstance(method, Method):  # only a unary call can take the direct path
            return repr(channel.unary_unary(method.path)(request, metadata=metadata, timeout=30))
        call = channel.stream_stream(method.path)(iter([request]), metadata=metadata, timeout=30)
        try:
            return repr(next(call))
        finally:
            call.cancel()
    except grpc.RpcError as error:
        return error.details()


def by_json(server: Server, route: str, method, token: str | None) -> str:
    headers = {} if token is None else {"Authorization": token}
    with requested(server.port, route, MessageToDict(request_for(method)), **headers) as response:
        return response.readline().decode()


def refusal(answer: str) -> str | None:
    known = ("user name is empty", "invalid auth token", "permission denied")
    return next((each for each in known if each in answer), None)


def expected(path: str) -> list[str | None]:
    if short(path) in OPEN:
        return [None, None, None]
    return [
        "user name is empty",
        "invalid auth token",
        None if short(path) in FOR_ANY_USER else "permission denied",
    ]


@pytest.fixture
def callers(server: Server) -> list[str | None]:
    server.apply(LeaseCommand(grant={"id": 7, "ttl_s": 1000}), pb.PutRequest(key=b"k", lease=7))
    return [None, "made.up", server.token("nobody")]


def test_every_rpc(server: Server, callers) -> None:
    methods, before = build_methods(server.context), (server.store.revision, server.store.auth)
    assert methods.keys() == RULES.keys()
    for path, method in methods.items():
        assert [refusal(by_grpc(server, method, token)) for token in callers] == expected(path), path
    assert (server.store.revision, server.store.auth) == before and not server.replica.changes


def test_every_write_at_a_member_that_lags(server: Server, callers) -> None:
    before = server.store.revision, server.store.leases.ids()
    for path, method in build_methods(server.context).items():
        rule = RULES[path]
        required = rule(request_for(method)) if callable(rule) else rule
        if required and required.is_write and not method.counted_as:  # those need a session
            login = pb.AuthenticateRequest(name="root", password=PASSWORD)
            token = server.call(None, "Auth/Authenticate", login).token
            server.unapplied = [new_password("root")]
            assert refusal(by_grpc(server, method, token)) == "invalid auth token", path
    assert (server.store.revision, server.store.leases.ids()) == before and not server.replica.changes


def test_every_json_route(server: Server, callers) -> None:
    methods = build_methods(server.context)
    for route, path in ROUTES.items():
        if route.startswith("/v3/"):
            answers = [by_json(server, route.removeprefix("/v3/"), methods[path], token) for token in callers]
            assert list(map(refusal, answers)) == expected(path), route


def test_a_method_without_a_rule_is_not_served(server: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delitem(RULES, "/etcdserverpb.KV/Put")
    with pytest.raises(KeyError, match="KV/Put"):
        build_methods(server.context)


def test_json_logs_in_and_takes_a_bearer_token(server: Server) -> None:
    _, [answer] = post(server.port, "auth/authenticate", {"name": "root", "password": PASSWORD})
    for header in (answer["token"], f"Bearer {answer['token']}"):
        assert post(server.port, "auth/user/list", {}, Authorization=header)[1][0]["users"][0] == "ada"
