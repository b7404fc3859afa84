"""What `without_faults` does to an application that runs in the background."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest
import pytest_asyncio

pytestmark = pytest.mark.quorumlog_cluster(size=1)


@pytest.mark.quorumlog_everywhere(faults=["lost-request"])
def test_hidden_worker(quorumlog_cluster):
    client = quorumlog_cluster.client(timeout_s=60)
    with ThreadPoolExecutor(1) as pool:
        pool.submit(client.put, "order").result()
        with quorumlog_cluster.without_faults():
            client.put("own")
            pool.submit(client.put, "payment").result()


@pytest_asyncio.fixture
async def client(quorumlog_cluster):
    async with quorumlog_cluster.async_client(timeout_s=60) as client:
        yield client


async def renew_another_lease(client):
    """Its expiry takes longer than the lock of these tests lasts without a renewal."""
    with suppress(TimeoutError):
        await asyncio.wait_for(client.lease_keep_alive(await client.lease_grant(4)), 0.3)


@pytest.mark.asyncio
@pytest.mark.quorumlog_everywhere(faults=["expired-lease"])
async def test_with(quorumlog_cluster, client):
    await renew_another_lease(client)
    async with client.lock("healthy", ttl_s=3) as lock:
        with quorumlog_cluster.without_faults():
            assert lock.is_held


@pytest.mark.asyncio
@pytest.mark.quorumlog_everywhere(faults=["expired-lease"])
async def test_async_with(quorumlog_cluster, client):
    await renew_another_lease(client)
    async with client.lock("healthy", ttl_s=3) as lock, quorumlog_cluster.without_faults():
        assert lock.is_held
