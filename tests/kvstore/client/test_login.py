"""When the client logs in, and which requests it repeats. A scripted server counts both."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import aclosing
from typing import Any

import pytest

import ngrpc
from kvstore.client import AuthenticationFailed, Client, OutcomeUnknown, Unavailable
from kvstore.client.errors import TOKEN_REJECTED_TEXTS
from kvstore.pb import backup_pb2, rpc_pb2
from tests.support.cluster.cluster import wait_until
from tests.support.grpc_handlers import Paths

PASSWORD = "s3cret"


class Server:
    """Accepts only its newest token."""

    def __init__(self) -> None:
        self.endpoint = ""
        self.logins = 0
        self.token = ""
        self.rejection = TOKEN_REJECTED_TEXTS[1]
        self.rejects_all = False
        self.holds_rejections = False
        self.login_error: tuple[Any, str] | None = None
        self.put_error: tuple[Any, str] | None = None
        self.has_leader = True
        self.puts = 0
        self.watched_from: list[int] = []

    def accepts(self, context: Any) -> bool:
        return dict(context.invocation_metadata()).get("token") == self.token and not self.rejects_all

    async def check(self, context: Any) -> None:
        if not self.accepts(context):
            if self.holds_rejections:
                await asyncio.Event().wait()
            await context.abort(ngrpc.StatusCode.INVALID_ARGUMENT, self.rejection)

    async def authenticate(self, request: Any, context: Any) -> Any:
        self.logins += 1
        if not self.has_leader and "hasleader" in dict(context.invocation_metadata()):
            await context.abort(ngrpc.StatusCode.UNAVAILABLE, "etcdserver: no leader")
        if self.login_error:
            await context.abort(*self.login_error)
        self.token = f"token.{self.logins}"
        return rpc_pb2.AuthenticateResponse(token=self.token)

    async def put(self, request: Any, context: Any) -> Any:
        await self.check(context)
        self.puts += 1
        if self.put_error:
            await context.abort(*self.put_error)
        return rpc_pb2.PutResponse()

    async def status(self, request: Any, context: Any) -> Any:
        await self.check(context)
        return rpc_pb2.StatusResponse(version="3.5.16")

    async def snapshot(self, request: Any, context: Any) -> None:
        await self.check(context)
        await context.write(backup_pb2.SnapshotResponse(data=b"all"))

    async def watch(self, requests: Any, context: Any) -> None:
        """Send one event, and then let the token expire."""
        async for request in requests:
            if self.accepts(context):
                revision = request.create_request.start_revision
                self.watched_from.append(revision)
                await context.write(rpc_pb2.WatchResponse(header={"cluster_id": 1}, created=True))
                reply = rpc_pb2.WatchResponse()
                reply.events.add().kv.mod_revision = revision
                await context.write(reply)
                self.token = "expired"
            reason = f"rpc error: code = Unauthenticated desc = {self.rejection}"
            await context.write(rpc_pb2.WatchResponse(canceled=True, cancel_reason=reason))


@pytest.fixture
async def server() -> AsyncIterator[Server]:
    found = Server()
    unary = ngrpc.unary_unary_rpc_method_handler
    methods = {
        "/etcdserverpb.Auth/Authenticate": (unary, found.authenticate, rpc_pb2.AuthenticateRequest),
        "/etcdserverpb.KV/Put": (unary, found.put, rpc_pb2.PutRequest),
        "/etcdserverpb.Maintenance/Status": (unary, found.status, rpc_pb2.StatusRequest),
        "/etcdserverpb.Watch/Watch": (
            ngrpc.stream_stream_rpc_method_handler,
            found.watch,
            rpc_pb2.WatchRequest,
        ),
        "/quorumlogpb.Maintenance/Snapshot": (
            ngrpc.unary_stream_rpc_method_handler,
            found.snapshot,
            backup_pb2.SnapshotRequest,
        ),
    }
    handlers = {
        path: handler(function, request.FromString, lambda reply: reply.SerializeToString())
        for path, (handler, function, request) in methods.items()
    }
    listener = ngrpc.server(handlers=[Paths(handlers)])
    found.endpoint = f"127.0.0.1:{listener.add_insecure_port('127.0.0.1:0')}"
    await listener.start()
    yield found
    await listener.stop(None)


@pytest.fixture
async def client(server: Server) -> AsyncIterator[Client]:
    async with Client(
        server.endpoint, user="app", password=PASSWORD, timeout_s=60, connect_timeout_s=60
    ) as one:
        yield one


@pytest.mark.parametrize("rejection", TOKEN_REJECTED_TEXTS)
async def test_concurrent_calls_share_each_login(server: Server, client: Client, rejection: str) -> None:
    assert server.logins == 0
    await asyncio.gather(*(client.put("k") for _ in range(20)))
    assert (server.logins, server.puts) == (1, 20)
    server.token, server.rejection = "expired", rejection
    await asyncio.gather(*(client.put("k") for _ in range(20)))
    assert (server.logins, server.puts) == (2, 40)


async def test_a_request_is_repeated_only_once(server: Server, client: Client) -> None:
    server.rejects_all = True
    with pytest.raises(AuthenticationFailed):
        await client.put("k")
    assert server.logins == 2
    with pytest.raises(AuthenticationFailed):
        await anext(client.watch("k"))
    assert server.logins == 3
    with pytest.raises(AuthenticationFailed):
        await anext(client.snapshot())
    assert server.logins == 4


async def test_a_write_with_an_unknown_outcome_is_not_repeated(server: Server, client: Client) -> None:
    server.put_error = ngrpc.StatusCode.UNAVAILABLE, "etcdserver: request timed out"
    with pytest.raises(OutcomeUnknown):
        await client.put("k")
    assert (server.logins, server.puts) == (1, 1)


async def test_a_write_whose_login_fails_is_not_applied(server: Server, client: Client) -> None:
    server.login_error = ngrpc.StatusCode.UNAVAILABLE, "etcdserver: request timed out"
    with pytest.raises(Unavailable, match="nothing was applied"):
        await client.put("k", timeout_s=0.4)


async def test_concurrent_calls_try_a_wrong_password_once(server: Server, client: Client) -> None:
    text = "etcdserver: authentication failed, invalid user ID or password"
    server.login_error = ngrpc.StatusCode.INVALID_ARGUMENT, text
    errors = await asyncio.gather(*(client.put("k") for _ in range(20)), return_exceptions=True)
    assert {type(error) for error in errors} == {AuthenticationFailed}
    assert server.logins == 1
    assert PASSWORD not in f"{errors[0]} {errors[0]!r} {client!r} {client._calls._login!r}"


async def test_a_login_requires_a_leader_only_if_its_request_does(server: Server, client: Client) -> None:
    server.has_leader = False
    with pytest.raises(Unavailable, match="nothing was applied"):
        await client.put("k", timeout_s=0.4)
    assert (await client.status_all())[server.endpoint].version == "3.5.16"


async def test_a_token_that_gets_no_answer_is_replaced(server: Server, client: Client) -> None:
    await client.put("k")
    server.token, server.holds_rejections = "restored", True

    async def is_answered() -> bool:
        return not isinstance((await client.status_all(timeout_s=0.2))[server.endpoint], Unavailable)

    await wait_until(is_answered, "the client has logged in again")


async def test_a_backup_logs_in_again(server: Server, client: Client) -> None:
    await client.put("k")
    server.token = "expired"
    assert [chunk async for chunk in client.snapshot()] == [b"all"]


async def test_a_watch_resumes_after_its_token_expires(server: Server, client: Client) -> None:
    await client.put("k")
    server.token = "expired"
    async with aclosing(client.watch("k", start_revision=7)) as events:
        assert [(await anext(events)).revision for _ in range(2)] == [7, 8]
    assert server.watched_from == [7, 8]


def test_bad_credentials_are_refused_without_quoting_them() -> None:
    with pytest.raises(ValueError, match="a password needs a user"):
        Client("127.0.0.1:1", password=PASSWORD)
    with pytest.raises(TypeError, match=r"^password must be str, not bytes$"):
        Client("127.0.0.1:1", user="app", password=b"s3cret")  # type: ignore[arg-type]
