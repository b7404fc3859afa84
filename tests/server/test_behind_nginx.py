"""Each streaming route of a member, behind a real nginx with its default buffering."""

import asyncio
import json
from base64 import b64encode
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import aiohttp
import pytest

from coordinator.api import v1
from coordinator.errors import Unavailable
from kvstore.client import Client
from tests.support.cluster.cluster import wait_until
from tests.support.members import config_for, running, served
from tests.support.ports import free_port
from tests.support.servers.nginx import Nginx

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(Nginx.program is None, reason="needs nginx: tests/install-servers nginx"),
    pytest.mark.parametrize("version", ["1.0", "1.1"]),  # of nginx's requests to the member
]

SIZES = (100, 5000, 70_000)
"""nginx's buffers have 4 KiB."""


def encoded(data: bytes) -> str:
    return b64encode(data).decode()


@asynccontextmanager
async def behind_nginx(tmp_path, version: str, port: str) -> AsyncIterator[aiohttp.ClientSession]:
    """Run a member, and yield a session that reaches its "client" or "coordinator" port through nginx."""
    coordinator = f"http://127.0.0.1:{free_port()}"
    config = config_for(tmp_path, "--listen-coordinator-urls", coordinator)
    upstream = {"client": config.listen_client_urls[0], "coordinator": coordinator}[port]
    nginx = Nginx(upstream, f"proxy_http_version {version};")
    try:
        async with (
            running(config),
            Client(config.listen_client_urls) as client,
            aiohttp.ClientSession(nginx.url, read_bufsize=1 << 20) as session,
            asyncio.timeout(30),
        ):
            await served(client)
            if port == "coordinator":
                await wait_until(lambda: is_ready(session), "the coordinator is ready", 30)
            yield session
    finally:
        nginx.stop()


async def is_ready(session: aiohttp.ClientSession) -> bool:
    async with session.get("/v1/ready") as response:
        return response.ok


async def call(session: aiohttp.ClientSession, path: str, **fields) -> dict:
    async with session.post(f"/v3/{path}", json=fields, raise_for_status=True) as response:
        return await response.json()


async def next_result(stream: aiohttp.ClientResponse) -> dict:
    return json.loads(await stream.content.readline())["result"]


async def test_a_watch_delivers_each_event_at_once(tmp_path, version) -> None:
    key = encoded(b"k")
    async with (
        behind_nginx(tmp_path, version, "client") as session,
        session.post("/v3/watch", json={"create_request": {"key": key}}) as stream,
    ):
        assert (await next_result(stream))["created"]
        for size in SIZES:
            await call(session, "kv/put", key=key, value=encoded(bytes(size)))
            assert (await next_result(stream))["events"][0]["kv"]["value"] == encoded(bytes(size))


async def test_an_observer_gets_each_proclamation_at_once(tmp_path, version) -> None:
    name = encoded(b"election")
    async with behind_nginx(tmp_path, version, "client") as session:
        lease = (await call(session, "lease/grant", TTL=600))["ID"]
        leader = (await call(session, "election/campaign", name=name, lease=lease))["leader"]
        async with session.post("/v3/election/observe", json={"name": name}) as stream:
            await next_result(stream)
            for size in SIZES:
                await call(session, "election/proclaim", leader=leader, value=encoded(bytes(size)))
                assert (await next_result(stream))["kv"]["value"] == encoded(bytes(size))


async def test_the_finite_streams_of_the_store_arrive_whole(tmp_path, version) -> None:
    key, value = encoded(b"k"), encoded(bytes(600_000))
    async with behind_nginx(tmp_path, version, "client") as session:
        lease = (await call(session, "lease/grant", TTL=600))["ID"]
        assert (await call(session, "lease/keepalive", ID=lease))["result"]["TTL"] == "600"
        await call(session, "kv/put", key=key, value=value)
        assert (await call(session, "kv/range", key=key))["kvs"][0]["value"] == value
        async with session.post("/v3/maintenance/snapshot", json={}) as stream:
            results = [json.loads(line)["result"] for line in (await stream.read()).splitlines()]
    assert results[-1]["blob"] and "remaining_bytes" not in results[-1]


async def test_an_export_arrives_line_by_line_and_never_looks_complete_after_a_failure(
    tmp_path, version, monkeypatch
) -> None:
    has_arrived = asyncio.Semaphore(0)

    async def lines(*_):
        for size in SIZES:
            yield b"x" * size + b"\n"
            await has_arrived.acquire()
        raise Unavailable("no majority", "no")

    monkeypatch.setattr(v1.V1, "_export_lines", lines)
    async with (
        behind_nginx(tmp_path, version, "coordinator") as session,
        session.get("/v1/export", raise_for_status=True) as stream,
    ):
        for size in SIZES:
            assert len(await stream.content.readline()) == size + 1
            has_arrived.release()
        with pytest.raises(aiohttp.ClientPayloadError):
            await stream.read()
