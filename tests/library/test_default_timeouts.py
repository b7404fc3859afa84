"""The default timeouts leave time for another node if the first one never responds. On virtual time."""

import asyncio

import pytest

from quorumlog import Coordinator, Saga, nodes
from quorumlog.http import HttpClient, Reply
from quorumlog.tls import TlsFiles
from quorumlog.tries import TRY_TIMEOUT_S
from quorumlog.workflows.journal.connection import HttpTransport
from quorumlog.workflows.service import HEARTBEAT_TIMEOUT_S
from quorumlog.workflows.worker.worker import HEARTBEAT_INTERVAL_S
from quorumlog.xa import REGISTRATION_TIMEOUT_S
from tests.support.coordinator.world import virtually

URLS = ["http://127.0.0.1:1", "http://127.0.0.1:2"]
ANSWER_S = 1.0


@pytest.fixture
def silent(monkeypatch) -> set[str]:
    """The nodes that lose their responses. They pass health checks, so only a timeout moves a request."""
    urls = set()

    async def request(self, method, url, *, timeout_s, **_) -> Reply:
        if url.startswith(tuple(urls)) or timeout_s < ANSWER_S:
            await asyncio.sleep(timeout_s)
            return Reply(0, "no answer")
        await asyncio.sleep(ANSWER_S)
        return Reply(200, '{"dtm_result": "SUCCESS"}')

    nodes._health_of.cache_clear()
    monkeypatch.setattr(HttpClient, "request", request)
    return urls


@virtually
async def test_a_saga_is_submitted(silent) -> None:
    silent.add(URLS[0])
    async with Coordinator(URLS) as client:
        await client.submit(Saga().step("http://stock/take"))


@virtually
async def test_a_branch_of_xa_registers_while_its_initiator_still_waits(silent) -> None:
    silent.add(URLS[0])
    async with Coordinator(URLS, timeout_s=REGISTRATION_TIMEOUT_S) as client, asyncio.timeout(TRY_TIMEOUT_S):
        await client.register({"gid": "1", "trans_type": "xa", "branch_id": "01", "url": "http://stock/"})


@virtually
async def test_a_heartbeat_arrives_before_the_lease_of_its_worker_expires(silent) -> None:
    transport = HttpTransport(URLS, "", HEARTBEAT_TIMEOUT_S, TlsFiles())
    await transport.post("poll", "{}")
    silent.add(URLS[0])
    async with asyncio.timeout(HEARTBEAT_TIMEOUT_S - HEARTBEAT_INTERVAL_S):
        assert (await transport.post("poll", "{}")).status == 200
    await transport.close()
