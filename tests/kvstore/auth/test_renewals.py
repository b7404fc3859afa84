"""Who may renew a lease: with an expired token, after a change of the password, and without a login."""

import asyncio
import logging
import queue
from contextlib import contextmanager

import grpc
import pytest

from kvstore.client import AuthenticationFailed, Client, LeaseLost
from kvstore.client import lease as client_lease
from kvstore.pb import rpc_pb2 as pb
from kvstore.pb.auth_state_pb2 import AuthCommand
from kvstore.pb.command_pb2 import LeaseCommand
from kvstore.server.services.guards import _Renewer
from tests.kvstore.transfer import install
from tests.support.kvstore.auth import DISABLE, ENABLE, PASSWORD, Server, new_password, revoke, user

OWN, SECOND, FOREIGN = 1, 2, 3
TTL_S = 1000
DENIED, ANONYMOUS, INVALID = "permission denied", "user name is empty", "invalid auth token"
DELETE_ADA = AuthCommand(user_delete={"name": "ada"})


def grant_leases(server: Server) -> None:
    for lease_id, key in ((OWN, b"a/1"), (SECOND, b"a/2"), (FOREIGN, b"r/1")):
        server.apply(
            LeaseCommand(grant={"id": lease_id, "ttl_s": TTL_S}), pb.PutRequest(key=key, lease=lease_id)
        )


@pytest.fixture(autouse=True)
def leases(server: Server) -> None:
    grant_leases(server)


@contextmanager
def renewing(server: Server, name: str | None):
    """Yield a function that renews a lease on one stream, and returns the TTL or the message of the error."""
    requests = queue.SimpleQueue()
    rpc = server.client.channel.stream_stream(
        "/etcdserverpb.Lease/LeaseKeepAlive",
        pb.LeaseKeepAliveRequest.SerializeToString,
        pb.LeaseKeepAliveResponse.FromString,
    )
    call = rpc(iter(requests.get, None), metadata=server.metadata(name), timeout=60)

    def renew(lease_id: int) -> int | str:
        requests.put(pb.LeaseKeepAliveRequest(ID=lease_id))
        try:
            return next(call).TTL
        except grpc.RpcError as error:
            return error.details().removeprefix("etcdserver: ")

    try:
        yield renew
    finally:
        requests.put(None)
        call.cancel()


def renew_once(server: Server, name: str | None, lease_id: int) -> int | str:
    with renewing(server, name) as renew:
        return renew(lease_id)


def test_an_expired_token_only_renews_the_leases_of_its_user(server: Server) -> None:
    now_s, tokens = [0.0], server.context.access.tokens
    tokens._now_s = lambda: now_s[0]
    server.token("ada")
    now_s[0] = 301
    assert renew_once(server, "ada", OWN) == TTL_S
    assert renew_once(server, "ada", FOREIGN) == DENIED
    assert server.call("ada", "KV/Range", pb.RangeRequest(key=b"a/1")) == INVALID
    assert server.call("ada", "Lease/LeaseRevoke", pb.LeaseRevokeRequest(ID=OWN)) == INVALID


def test_an_old_password_renews_only_what_its_open_stream_has_renewed(server: Server) -> None:
    with renewing(server, "ada") as renew:
        assert renew(OWN) == TTL_S
        for _ in range(2):
            server.apply(new_password("ada"))
            assert renew(OWN) == TTL_S
        assert renew_once(server, "ada", OWN) == INVALID
        assert renew(SECOND) == INVALID


def test_asking_for_a_lease_before_it_exists_does_not_count_as_renewing_it(server: Server) -> None:
    with renewing(server, "ada") as renew:
        assert renew(9) == 0
        server.apply(new_password("ada"), LeaseCommand(grant={"id": 9, "ttl_s": TTL_S}))
        assert renew(9) == INVALID


@pytest.mark.sampled(cases=3)
@pytest.mark.parametrize("earlier", [[], [new_password("ada")]], ids=["same password", "new password"])
@pytest.mark.parametrize(
    ("changes", "refusal"),
    [
        ([revoke("ada", b"a/")], DENIED),
        ([pb.PutRequest(key=b"r/2", lease=OWN)], DENIED),
        ([DELETE_ADA], INVALID),
        ([DELETE_ADA, *user("ada")[::2]], INVALID),
        ([DISABLE, ENABLE, AuthCommand(token_key=b"another")], INVALID),
    ],
    ids=["revoked", "foreign key", "deleted", "added again", "enabled again"],
)
def test_what_ends_the_renewals_of_an_open_stream(server: Server, earlier, changes, refusal: str) -> None:
    with renewing(server, "ada") as renew:
        assert renew(OWN) == TTL_S
        server.apply(*earlier, *changes)
        assert renew(OWN) == refusal


def test_a_snapshot_cannot_hide_that_the_user_was_replaced(server: Server, tmp_path) -> None:
    async def send() -> None:
        install(server.store, leader.store)

    with renewing(server, "ada") as renew:
        assert renew(OWN) == TTL_S
        leader = Server(str(tmp_path / "leader"))
        try:
            leader.apply(ENABLE, AuthCommand(token_key=server.store.auth.token_key))
            grant_leases(leader)
            leader.apply(DELETE_ADA, *user("ada")[::2])
            server.run(send())
        finally:
            leader.stop()
        assert renew(OWN) == INVALID


def test_a_stream_forgets_leases_that_have_ended(server: Server) -> None:
    renewer = _Renewer(server.store, server.context.access, None)
    renewer._account = server.store.auth.account("ada")
    for lease_id in range(1, 100):
        renewer.record(pb.LeaseKeepAliveResponse(ID=lease_id, TTL=TTL_S))
    assert OWN in renewer._renewed and len(renewer._renewed) <= 6


def test_the_log_names_the_setting_for_anonymous_requests_once(server: Server, caplog) -> None:
    with caplog.at_level(logging.WARNING):
        for _ in range(2):
            assert renew_once(server, None, OWN) == ANONYMOUS
            assert server.call(None, "Cluster/MemberList", pb.MemberListRequest()) == ANONYMOUS
            assert server.call(None, "Maintenance/Status", pb.StatusRequest()) == ANONYMOUS
    assert [line.rpartition(" ")[2] for line in caplog.messages] == [
        "--auth-allow-anonymous=lease-renewal",
        "--auth-allow-anonymous=member-list",
    ]


@pytest.mark.parametrize("allowed", ["lease-renewal", "member-list"])
def test_the_setting_allows_only_what_it_names(tmp_path, allowed: str) -> None:
    server = Server(str(tmp_path / "lenient"), auth_allow_anonymous=(allowed,))
    try:
        server.apply(ENABLE)
        grant_leases(server)
        answers = {
            "lease-renewal": renew_once(server, None, OWN),
            "member-list": server.call(None, "Cluster/MemberList", pb.MemberListRequest()),
            "revoke": server.call(None, "Lease/LeaseRevoke", pb.LeaseRevokeRequest(ID=OWN)),
            "keys": server.call(None, "Lease/LeaseTimeToLive", pb.LeaseTimeToLiveRequest(ID=OWN, keys=True)),
        }
    finally:
        server.stop()
    assert [name for name, answer in answers.items() if answer != ANONYMOUS] == [allowed]


async def test_our_client_keeps_its_lease_after_a_change_of_the_password(server: Server, monkeypatch) -> None:
    renewed, note = asyncio.Queue(), _Renewer.record
    loop = asyncio.get_running_loop()

    def noted(renewer, response) -> None:
        note(renewer, response)
        loop.call_soon_threadsafe(renewed.put_nowait, response.ID)

    monkeypatch.setattr(_Renewer, "record", noted)
    monkeypatch.setattr(client_lease, "RENEWALS_PER_TTL", 100 * TTL_S)
    async with Client(f"127.0.0.1:{server.port}", user="ada", password=PASSWORD) as client:
        with pytest.raises(LeaseLost):
            async with asyncio.timeout(60), client.lease(TTL_S) as lease:
                await renewed.get()
                server.apply(AuthCommand(user_change_password={"name": "ada"}))
                with pytest.raises(AuthenticationFailed):
                    await client.get("a/1")
                for _ in range(renewed.qsize() + 3):
                    assert await renewed.get() == lease.id
                server.apply(LeaseCommand(revoke=lease.id))
                await asyncio.Event().wait()
