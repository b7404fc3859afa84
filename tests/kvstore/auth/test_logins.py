"""Logging in: in a crowd, while the member stops or has no leader, and with an empty password."""

import asyncio

import grpc
import pytest

from kvstore.auth import passwords
from kvstore.errors import TOO_MANY_REQUESTS, ApiError
from kvstore.pb import rpc_pb2 as pb
from tests.kvstore.gateway import post
from tests.support.coordinator.world import virtually
from tests.support.kvstore.auth import PASSWORD, Server

BCRYPT_S = 0.06
FAILED = "authentication failed, invalid user ID or password"


class SlowPasswords:
    """Verifies one password at a time, whose hash is the password itself."""

    def __init__(self) -> None:
        self.verified, self.is_full, self._thread = [], False, asyncio.Lock()

    async def verify(self, password: str, password_hash: bytes) -> bool:
        if self.is_full:
            raise TOO_MANY_REQUESTS.error()
        async with self._thread:
            await asyncio.sleep(BCRYPT_S)
        self.verified.append(password)
        return password.encode() == password_hash


def slow_logins() -> tuple[passwords.Logins, SlowPasswords]:
    queue = passwords.Logins()
    queue._passwords = SlowPasswords()
    return queue, queue._passwords


def now_s() -> float:
    return asyncio.get_running_loop().time()


@pytest.mark.slow
@virtually
async def test_a_crowd_costs_one_verification_for_each_password() -> None:
    queue, bcrypt = slow_logins()
    for _ in range(2):
        crowd = (queue.verify("ada", password, b"new") for password in ("new", "old") * 1000)
        assert await asyncio.gather(*crowd) == [True, False] * 1000
    assert bcrypt.verified == ["new", "old"] and not queue._queues


@virtually
async def test_a_cached_result_does_not_outlast_the_password() -> None:
    queue, _ = slow_logins()
    assert await queue.verify("ada", "old", b"old") and not await queue.verify("ada", "new", b"old")
    assert await queue.verify("ada", "new", b"new") and not await queue.verify("ada", "old", b"new")


@virtually
async def test_a_known_password_does_not_wait_for_other_users() -> None:
    queue, bcrypt = slow_logins()
    await queue.verify("ada", "right", b"right")
    others = asyncio.gather(*(queue.verify(f"user {each}", "guess", b"") for each in range(100)))
    await asyncio.sleep(BCRYPT_S / 2)
    bcrypt.is_full, began_s = True, now_s()
    assert await queue.verify("ada", "right", b"right") and now_s() - began_s < BCRYPT_S / 2
    await others


@pytest.mark.parametrize("is_full", [False, True])
def test_the_cache_does_not_speed_up_guessing(is_full: bool) -> None:
    """A client that gives up each guess at once must not recognize the right one by its speed."""

    @virtually
    async def guess() -> None:
        queue, bcrypt = slow_logins()
        await queue.verify("ada", "right", b"right")
        bcrypt.is_full = is_full
        for password in ("wrong", "right"):
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(queue.verify("ada", password, b"right"), BCRYPT_S / 10)
        assert await queue.verify("ada", "right", b"right")

    guess()


@virtually
async def test_the_queues_and_the_cache_have_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    for limit in ("NAMES_MAX", "PASSWORDS_PER_NAME_MAX", "CACHED_MAX"):
        monkeypatch.setattr(passwords, limit, 2)
    queue, _ = slow_logins()
    attempts = [("ada", "1"), ("ada", "2"), ("ada", "1"), ("bob", "1"), ("eve", "1")]
    results = await asyncio.gather(*(queue.verify(*each, b"1") for each in attempts), return_exceptions=True)
    assert [isinstance(each, ApiError) for each in results] == [False, False, True, False, True]
    assert len(queue._cache) == 2


def log_in(server: Server, name: str, password: str, *metadata: tuple[str, str]):
    return server.client.call(
        "Auth/Authenticate", pb.AuthenticateRequest(name=name, password=password), metadata=metadata
    )


def test_a_busy_member_refuses_in_a_way_that_the_go_client_retries(server: Server, monkeypatch) -> None:
    monkeypatch.setattr(passwords, "WAITING_MAX", 0)
    monkeypatch.setattr(passwords, "OVERLOAD_LOCK_S", 0)
    refusal = log_in(server, "ada", PASSWORD)
    assert refusal[:2] == (grpc.StatusCode.UNAVAILABLE, "etcdserver: too many requests; retry the login")


def test_without_a_leader_only_a_failed_login_is_left_to_other_members(server: Server) -> None:
    server.token("root")
    server.replica.leader = 0
    assert log_in(server, "ada", PASSWORD, ("hasleader", "true")).token
    refusal = log_in(server, "ada", "newer", ("hasleader", "true"))
    assert refusal[:2] == (grpc.StatusCode.UNAVAILABLE, "etcdserver: no leader; retry the login")
    assert log_in(server, "ada", "newer").message.endswith(FAILED)


def test_a_member_that_stops_answers_only_logins(server: Server) -> None:
    server.grpc_server.refuse()
    assert server.call("ada", "KV/Range", pb.RangeRequest(key=b"a/1")) == "server stopped"
    assert "token" in post(server.port, "auth/authenticate", {"name": "ada", "password": PASSWORD})[1][0]


@pytest.mark.parametrize("password", ["", "\0"])
def test_an_empty_password_leaves_a_user_without_one(server: Server, password: str) -> None:
    server.call("root", "Auth/UserAdd", pb.AuthUserAddRequest(name="eve", password=password))
    change = pb.AuthUserChangePasswordRequest(name="ada", password=password)
    server.call("root", "Auth/UserChangePassword", change)
    for name in ("ada", "eve"):
        assert not server.store.auth.users[name].password_hash
        assert all(log_in(server, name, each).message.endswith(FAILED) for each in (password, PASSWORD))


def test_root_keeps_its_password_if_the_new_one_is_empty(server: Server) -> None:
    change = pb.AuthUserChangePasswordRequest(name="root")
    assert "would lock out the root user" in server.call("root", "Auth/UserChangePassword", change)
    assert log_in(server, "root", PASSWORD).token
