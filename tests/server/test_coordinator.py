"""A member with a coordinator of distributed transactions."""

import asyncio
from pathlib import Path

import aiohttp

from tests.support.members import config_for, running
from tests.support.ports import free_ports


async def test_transactions_never_call_a_port_of_their_own_member(tmp_path: Path) -> None:
    """Also not if the addresses that it advertises belong to a proxy."""
    proxy, metrics, coordinator = (f"http://127.0.0.1:{port}" for port in free_ports(3))
    config = config_for(
        tmp_path,
        *("--advertise-client-urls", proxy),
        *("--listen-metrics-urls", metrics),
        *("--listen-coordinator-urls", coordinator),
        *("--participant-allow", "127.0.0.1"),
    )
    own = {proxy, metrics, coordinator, *config.listen_client_urls, *config.listen_peer_urls}
    refused = set()
    async with running(config), aiohttp.ClientSession() as session, asyncio.timeout(20):
        for url in own:
            saga = {"gid": "g", "trans_type": "saga", "steps": [{"action": url, "compensate": ""}]}
            async with await _ask(session, f"{coordinator}/api/dtmsvr/submit", saga) as answer:
                if answer.status == 400 and "belongs to this cluster" in await answer.text():
                    refused.add(url)
    assert refused == own


async def _ask(session: aiohttp.ClientSession, url: str, body: object) -> aiohttp.ClientResponse:
    while True:
        try:
            return await session.post(url, json=body)
        except aiohttp.ClientConnectorError:
            await asyncio.sleep(0.02)
