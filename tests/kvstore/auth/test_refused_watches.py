"""Watch streams of callers that are not authenticated."""

from contextlib import closing

import grpc
import pytest

from kvstore.client import AuthenticationFailed, Client
from kvstore.pb import rpc_pb2 as pb
from kvstore.pb.auth_state_pb2 import AuthCommand
from kvstore.server.services import guards
from tests.kvstore.gateway import post
from tests.kvstore.watching import WatchClient
from tests.support.kvstore.auth import PASSWORD, Server, new_password

INVALID = "rpc error: code = Unauthenticated desc = etcdserver: invalid auth token"
ANONYMOUS = "rpc error: code = InvalidArgument desc = etcdserver: user name is empty"


def stream(server: Server, token: str = ""):
    return closing(WatchClient(server.client.channel, metadata=(("token", token),) if token else ()))


def expired_token(server: Server) -> str:
    token = server.token("ada")
    server.context.access.tokens._ttl_s = -1
    return token


@pytest.mark.parametrize(
    ("token", "reason"), [(expired_token, INVALID), (lambda _: "made.up", INVALID), (lambda _: "", ANONYMOUS)]
)
def test_each_create_request_is_refused_and_nothing_else_is_answered(server: Server, token, reason) -> None:
    with stream(server, token(server)) as watches:
        for watch_id in (0, 7):
            watches.ask_progress()
            watches.cancel(watch_id)
            watches.create(b"a/1", watch_id=watch_id)
            response = watches.next()
            assert response.header.revision == server.store.revision
            response.ClearField("header")
            assert response == pb.WatchResponse(
                watch_id=-1, created=True, canceled=True, cancel_reason=reason
            )
        assert not server.context.watches.streams


def test_a_stream_is_served_once_authentication_is_disabled(server: Server) -> None:
    with stream(server) as watches:
        assert watches.begin(b"k").canceled
        server.apply(AuthCommand(disable={}))
        assert not watches.begin(b"k").canceled and not watches.begin(b"other").canceled
        server.apply(pb.PutRequest(key=b"k"))
        assert watches.next().events[0].kv.key == b"k"


def test_a_half_closed_stream_ends_so_that_its_client_retries(server: Server) -> None:
    with stream(server) as watches:
        assert watches.begin(b"k").canceled
        watches.half_close()
        with pytest.raises(grpc.RpcError, match="user name is empty"):
            watches.next()
        assert watches.call.code() is grpc.StatusCode.UNAVAILABLE


def test_a_stream_stays_open_until_there_are_too_many(server: Server, monkeypatch) -> None:
    monkeypatch.setattr(guards, "IDLE_STREAMS_MAX", 2)
    with stream(server) as oldest:
        assert oldest.begin(b"k").canceled
        with stream(server) as second, stream(server, server.token("ada")) as valid:
            assert second.begin(b"k").canceled and not valid.begin(b"a/1").canceled
            assert oldest.call.is_active()
            with stream(server) as third:
                assert third.begin(b"k").canceled
                with pytest.raises(grpc.RpcError, match="user name is empty"):
                    oldest.next()
                assert oldest.call.code() is grpc.StatusCode.UNAVAILABLE
                assert second.begin(b"k").canceled


def test_a_json_stream_ends_with_the_error(server: Server) -> None:
    status, [refusal, end] = post(server.port, "watch", {"create_request": {}}, Authorization="made.up")
    assert status == 200 and refusal["result"]["cancel_reason"] == INVALID
    assert (end["error"]["code"], end["error"]["message"]) == (16, "etcdserver: invalid auth token")


async def test_our_client_says_that_it_needs_a_user(server: Server) -> None:
    async with Client([f"127.0.0.1:{server.port}"]) as client:
        with pytest.raises(AuthenticationFailed, match="requires a user") as raised:
            await anext(client.watch("a/1"))
    assert raised.value.code == "INVALID_ARGUMENT"


async def test_our_client_logs_in_again(server: Server) -> None:
    async with Client([f"127.0.0.1:{server.port}"], user="ada", password=PASSWORD) as client:
        await client.put("a/1", "v")
        server.apply(new_password("ada"))
        events = client.watch("a/1", start_revision=server.store.revision)
        assert (await anext(events)).kv.value == b"v"
        await events.aclose()
