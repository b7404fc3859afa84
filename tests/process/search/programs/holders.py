"""Holders of leases, most of which give up before their late request arrives. It must arrive anyway."""

import asyncio
import json
from base64 import b64encode
from contextlib import suppress
from urllib.request import urlopen

import pytest

from kvstore.client import LeaseLost

pytestmark = [pytest.mark.quorumlog_cluster(size=1), pytest.mark.quorumlog_everywhere]

ROOT = {"user": "root", "password": "secret"}


@pytest.mark.asyncio
async def test_tasks_share_a_connection(quorumlog_cluster):
    async def write(name):
        while True:
            with suppress(LeaseLost):
                async with client.lock("lock", ttl_s=2):
                    holders.append(name)
                    return await client.put("owner", name)
            if name == holders[0]:
                return None

    holders = []
    # In a session, a later write would keep the late one from being applied.
    async with quorumlog_cluster.async_client(timeout_s=60, exactly_once=False) as client:
        await asyncio.gather(write("a"), write("b"))
        with quorumlog_cluster.without_faults():
            owner = await client.get("owner")
    assert owner.version >= 2


def test_json(quorumlog_cluster):
    client = quorumlog_cluster.client(timeout_s=60)
    lease_id = client.lease_grant(5)
    body = json.dumps({"key": b64encode(b"late").decode()}).encode()
    with pytest.raises(OSError, match="timed out"):
        urlopen(f"{quorumlog_cluster.nodes[0].client_url}/v3/kv/put", body, timeout=0.5)  # noqa: S310  # on loopback
    with quorumlog_cluster.without_faults():
        assert client.get("late") and client.lease_status(lease_id) is None


@pytest.mark.asyncio
@pytest.mark.quorumlog_everywhere(timeout_s=120, **ROOT)
async def test_authentication(quorumlog_cluster):
    async with quorumlog_cluster.async_client(timeout_s=60, **ROOT) as client:
        await client.auth.user_add(**ROOT)
        await client.auth.user_grant_role("root", "root")
        await client.auth.enable()
        lease_id = await client.lease_grant(15)
        await client.put("late", "")
        assert await client.lease_status(lease_id) is None
