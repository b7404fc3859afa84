"""A rolling upgrade from the latest release and back, under workflows and exactly-once writes."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from kvstore.client import Client
from quorumlog._protocol.entries import CALL_KINDS
from tests.compatibility.upgrades.shop import KINDS, Shop
from tests.support.cluster.judge import verify_equal_members
from tests.support.releases import RELEASES

pytestmark = pytest.mark.slow


async def count_up(client: Client, key: str, enough: asyncio.Event) -> None:
    """Write a key again and again. No write may fail, be lost or be applied twice."""
    await client.put(key)
    writes = 1
    while not enough.is_set():
        await client.put(key)
        writes += 1
        assert (await client.get(key)).version == writes
        await asyncio.sleep(0.05)


async def roll(shop: Shop, release: str, worker: str) -> None:
    for index in range(len(shop.members)):
        await shop.restart(index, release)
        await shop.answer(spare=3)
        await shop.progress(worker, "old")


async def test_a_rolling_upgrade_may_be_undone(tmp_path: Path) -> None:
    enough = asyncio.Event()
    with Shop(tmp_path, RELEASES[-1], (*KINDS, "caller", "regretful")) as shop:
        shop.start()
        await shop.wait_listening()
        async with Client(shop.endpoints, timeout_s=60) as client, asyncio.TaskGroup() as writers:
            await client.sessions_enable()
            for number in range(3):
                writers.create_task(count_up(client, f"counter/{number}", enough))
            shop.start_worker("old1", "old")
            await shop.progress("old1", "old")
            await roll(shop, "new", "old1")
            shop.start_worker("new1", "new")
            shop.kill_worker("old1")
            await shop.progress("new1", "new")
            shop.start_worker("old2", "old")
            shop.kill_worker("new1")
            await roll(shop, "old", "old2")
            await shop.restart(0, "new")  # so that the hashes of both releases are compared
            enough.set()
            last = await client.put("last")
        await verify_equal_members(shop, last.header.revision)
        await shop.verify()
        journals = await shop.journals()
        assert any(entry["kind"] in CALL_KINDS for entries in journals.values() for entry in entries)
