"""jetcd, etcd's Java client, on three members with authentication."""

import asyncio
from contextlib import suppress
from functools import partial
from pathlib import Path

import grpc
import pytest

from kvstore.client import Client, Permission, Unavailable
from kvstore.pb import rpc_pb2
from tests.support.cluster.cluster import LocalCluster, started, wait_until
from tests.support.servers.java import class_path, running_java

pytestmark = pytest.mark.slow

SOURCE = Path(__file__).with_name("java") / "JetcdService.java"
TOKEN_TTL_S = 2


async def add_users(endpoints):
    async with Client(endpoints) as client:
        for name in ("root", "shop"):
            await client.auth.user_add(name, "secret")
            await client.auth.role_add(name)
            await client.auth.user_grant_role(name, name)
        await client.auth.role_grant_permission("shop", Permission("readwrite", b"shop/", b"shop0"))
        await client.auth.enable()


async def serves(endpoint):
    with suppress(Unavailable):
        async with Client(endpoint, user="root", password="secret") as client:
            return await client.get("shop/config")


async def outlive_tokens(endpoint):
    """Return once a token has expired that is younger than all others."""
    async with grpc.aio.insecure_channel(endpoint) as channel:
        login = rpc_pb2.AuthenticateRequest(name="shop", password="secret").SerializeToString()
        response = await channel.unary_unary("/etcdserverpb.Auth/Authenticate")(login)
        metadata = [("token", rpc_pb2.AuthenticateResponse.FromString(response).token)]
        read = rpc_pb2.RangeRequest(key=b"shop/config").SerializeToString()

        async def has_expired():
            await asyncio.sleep(TOKEN_TTL_S + 1)  # each use renews it
            call = channel.unary_unary("/etcdserverpb.KV/Range")(read, metadata=metadata)
            return await call.code() is grpc.StatusCode.UNAUTHENTICATED

        await wait_until(has_expired, "a token expires")


async def test_a_watch_a_lease_and_a_lock_outlast_their_tokens_and_a_rolling_restart(tmp_path):
    classes = class_path("jetcd")
    with LocalCluster(tmp_path, extra_args=[f"--auth-token-ttl={TOKEN_TTL_S}"]) as cluster:
        await add_users((await started(cluster)).endpoints)
        async with (
            Client(cluster.endpoints, user="root", password="secret") as root,
            running_java(SOURCE, classes, *(member.client_url for member in cluster.members)) as java,
        ):

            async def queue():
                found = sorted(await root.get_prefix("shop/lock/"), key=lambda each: each.create_revision)
                return len(found) == 2 and [(each.key.decode(), each.create_revision) for each in found]

            held = await java.read()
            before = await wait_until(queue, "the rival waits")
            assert before[0][0] == held
            for index, member in enumerate(cluster.members):
                await outlive_tokens(member.endpoint)
                await cluster.stop(index)
                await root.put("shop/config", f"{member.name} is down")
                cluster.start(index)
                await wait_until(partial(serves, member.endpoint), f"{member.name} serves")
                await root.put("shop/config", f"{member.name} is back")
                assert await java.ask("event") == f"{member.name} is down"
                assert await java.ask("event") == f"{member.name} is back"
                assert (await java.ask("renewal"), await java.ask("rival")) == ("renewed", "waits")
            assert await queue() == before
            assert await java.ask("unlock") == before[1][0]
