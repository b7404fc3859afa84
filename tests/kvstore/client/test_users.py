"""The client on a real server with users and roles."""

import asyncio
from collections.abc import Iterator
from contextlib import aclosing

import pytest

from kvstore.client import AuthenticationFailed, Client, PermissionDenied, SyncClient
from tests.support.cluster.cluster import LocalCluster
from tests.support.users import APP_PASSWORD, ROOT_PASSWORD, etcdctl, require_login

pytestmark = pytest.mark.slow

PATIENT = {"timeout_s": 60, "connect_timeout_s": 60}
APP = {"user": "app", "password": APP_PASSWORD, **PATIENT}


@pytest.fixture(scope="module", params=["etcd"])
def cluster(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[LocalCluster]:
    with LocalCluster(tmp_path_factory.mktemp("users"), kind=request.param, size=1) as one:
        one.start()
        asyncio.run(one.wait_healthy())
        require_login(one.endpoints[0])
        yield one


@pytest.fixture
def endpoint(cluster: LocalCluster) -> str:
    return cluster.endpoints[0]


def revoke_tokens(endpoint: str) -> None:
    etcdctl(endpoint, "user", "passwd", "app", "--interactive=false", stdin=APP_PASSWORD + "\n")


async def test_every_kind_of_request_survives_the_loss_of_its_token(endpoint: str) -> None:
    async with Client(endpoint, **APP) as client:
        start = (await client.put("app/k", "1")).header.revision
        revoke_tokens(endpoint)
        await client.put("app/k", "2")
        revoke_tokens(endpoint)
        assert (await client.get("app/k")).version == 2
        revoke_tokens(endpoint)
        async with aclosing(client.watch("app/k", start_revision=start, tell_stale=True)) as events:
            assert [(await anext(events)).kv.value for _ in range(2)] == [b"1", b"2"]
        revoke_tokens(endpoint)
        async with client.elect("app/leader", "me", ttl_s=60) as lock:
            revoke_tokens(endpoint)
            assert await client.lease_keep_alive(lock.lease_id) == 60
        assert await client.leader("app/leader") is None
        assert len((await client.member_list()).members) == 1
        async with client.elsewhere(endpoint) as other:
            assert await other.get("app/k")


@pytest.mark.parametrize(
    ("login", "kind", "text"),
    [
        (PATIENT, AuthenticationFailed, "requires a user and a password"),
        (APP | {"password": "wrong"}, AuthenticationFailed, "invalid user ID or password"),
        (APP, PermissionDenied, "permission denied"),
    ],
)
def test_refusals_are_final(endpoint: str, login: dict, kind: type, text: str) -> None:
    with SyncClient(endpoint, **login) as client:
        for request in (client.put, client.get):
            with pytest.raises(kind, match=text) as caught:
                request("other")
            assert (caught.value.applied, caught.value.retryable) == ("no", False)
        with pytest.raises((kind, PermissionDenied)):  # etcd 3.5.1 gives no other reason for a watch
            next(client.watch("other"))


def test_authentication_is_turned_off_and_on_under_a_client(endpoint: str) -> None:
    with SyncClient(endpoint, user="root", password=ROOT_PASSWORD, **PATIENT) as client:
        client.put("k")
        etcdctl(endpoint, "auth", "disable")
        client.put("k")
        with SyncClient(endpoint, **APP) as late:
            late.put("k")
            etcdctl(endpoint, "auth", "enable")
            late.put("app/late")
        assert client.put("k", prev_kv=True).prev_kv.version == 3


async def test_a_user_learns_that_a_watch_has_caught_up(cluster: LocalCluster, endpoint: str) -> None:
    async with Client(endpoint, **APP) as client:
        start = (await client.put("app/w", "1")).header.revision
        async with aclosing(client.watch("app/w", start_revision=start, tell_stale=True)) as events:
            assert (await anext(events)).kind == "PUT"
            cluster.kill(0)
            assert (await anext(events)).kind == "STALE"
            cluster.start()
            assert (await asyncio.wait_for(anext(events), 120)).kind == "CURRENT"
