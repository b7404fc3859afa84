"""A queue of jobs, with asyncio and with another etcd client: aetcd, on grpcio."""

from contextlib import suppress

import aetcd
import pytest


async def faulty(client, done):
    for job in await client.get_prefix(b"jobs/"):
        if await client.delete(job.key):
            done.add(job.value)


async def corrected(client, done):
    for job in await client.get_prefix(b"jobs/"):
        done.add(job.value)
        await client.delete(job.key)


@pytest.fixture
def done(quorumlog_cluster):
    quorumlog_cluster.client(timeout_s=60).put("jobs/1", "mail")
    return set()


@pytest.mark.asyncio
@pytest.mark.quorumlog_everywhere(budget_s=600)
@pytest.mark.parametrize("work", [faulty, corrected])
async def test_no_job_is_lost(quorumlog_cluster, done, work):
    host, port = quorumlog_cluster.nodes[0].endpoint.split(":")
    while True:
        with suppress(aetcd.ClientError):
            async with aetcd.Client(host, int(port)) as client:
                await work(client, done)
                break
    assert done == {b"mail"}
