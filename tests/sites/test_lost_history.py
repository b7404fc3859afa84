"""Watches whose cluster starts again without its data, and counts the same revisions again."""

import asyncio
from contextlib import closing, nullcontext
from unittest import mock

import pytest

from coordinator.storage.etcd.kv import EtcdKV, build_group_txn
from coordinator.storage.etcd.mirror import MirrorLost
from coordinator.storage.keys import PREFIX
from coordinator.storage.kv import Write
from kvstore.client import HistoryCompacted, Unavailable, watch
from kvstore.pb.rpc_pb2 import WatchResponse
from raft import AckPolicy
from tests.sites.cluster import ZONES, on_sites

BEHIND, OVERTAKEN = 1, 20


async def fill(client, value, writes):
    for _ in range(writes):
        await client.put("config/db", value)


async def start_empty(sites, writes):
    sites.kill(*ZONES)
    for machine in sites._machines.values():
        machine.replace_disk()
    await sites.found()
    async with sites.client() as client:
        await fill(client, "new", 1)
        for _ in range(writes - 1):
            await client.put("other")


def like_etcd():
    return mock.patch("raft.Node.incarnations", frozenset())


@pytest.mark.slow
@pytest.mark.parametrize(("writes", "server"), [(BEHIND, like_etcd), (OVERTAKEN, nullcontext)])
@on_sites(AckPolicy())
async def test_a_watch_ends(sites, writes, server):
    with server():
        async with sites.client() as client:
            await fill(client, "old", 10)
            events = client.watch_prefix("", start_revision=11)
            await anext(events)
            await start_empty(sites, writes)
            with pytest.raises(HistoryCompacted, match="without its data"):
                await asyncio.wait_for(anext(events), 60)


@pytest.mark.slow
@pytest.mark.parametrize("is_lost", [False, True])
@on_sites(AckPolicy())
async def test_a_watch_ignores_the_header_that_a_proxy_makes_up(sites, is_lost):
    check = watch._Continuity.check

    async def like_grpc_proxy(self, first):
        first.CopyFrom(WatchResponse(header={"revision": 1}, created=True, watch_id=first.watch_id))
        await check(self, first)

    async with sites.client() as client:
        await fill(client, "old", 10)
        events = client.watch_prefix("", start_revision=12)
        with mock.patch.object(watch._Continuity, "check", like_grpc_proxy):
            first = asyncio.create_task(anext(events))
            await asyncio.sleep(1)
            if is_lost:
                await start_empty(sites, BEHIND)
            else:
                sites.kill(*ZONES)
                for name in ZONES:
                    sites.start(name)
                await fill(client, "new", 1)
            with pytest.raises(HistoryCompacted) if is_lost else nullcontext():
                assert (await asyncio.wait_for(first, 60)).kv.value == b"new"
        await events.aclose()


@pytest.mark.slow
@pytest.mark.parametrize("writes", [BEHIND, OVERTAKEN])
@on_sites(AckPolicy())
async def test_a_copy_is_read_again_even_if_its_watch_had_not_begun(sites, writes):
    async with sites.client() as client:
        await fill(client, "old", 10)
        results = client.follow_prefix("config/")
        await anext(results)
        await start_empty(sites, writes)
        found = await asyncio.wait_for(anext(results), 60)
        assert ([kv.value for kv in found], found.is_stale) == ([b"new"], False)
        await results.aclose()


@on_sites(AckPolicy())
async def test_a_copy_that_cannot_be_checked_is_stale(sites):
    async with sites.client() as client:
        results = client.follow_prefix("config/")
        await anext(results)
        with mock.patch.object(client, "get_prefix", side_effect=Unavailable("down", code="UNAVAILABLE")):
            assert (await anext(results)).is_stale
        assert not (await anext(results)).is_stale
        await results.aclose()


@pytest.mark.slow
@pytest.mark.parametrize("writes", [3, OVERTAKEN])
@on_sites(AckPolicy())
async def test_the_coordinators_mirror_notices_another_history(sites, writes):
    async with sites.client() as client:
        with closing(EtcdKV(client)) as kv:
            for _ in range(3):
                await client.txn(build_group_txn([Write(puts={PREFIX + "old": b""})]), repair=True)
            await kv.load()
            await start_empty(sites, 0)
            for _ in range(writes - 1):
                await client.txn(build_group_txn([Write(puts={PREFIX + "new": b""})]), repair=True)
            with pytest.raises(MirrorLost, match="no longer has the records"):
                await asyncio.wait_for(kv.run(), 60)


@pytest.mark.slow
@on_sites(AckPolicy())
async def test_a_watch_continues_after_every_member_was_replaced(sites):
    async with sites.client() as client:
        await fill(client, "old", 1)
        events = client.watch("config/db", start_revision=2)
        await anext(events)
        waiting = asyncio.ensure_future(anext(events))
        with mock.patch("raft.Node.incarnations", frozenset({1, 2, 3})):
            await asyncio.sleep(2)
            sites.kill("n1")
            await sites.ready()
            await fill(client, "new", 1)
            assert (await waiting).kv.value == b"new"
        await events.aclose()


@pytest.mark.slow
@on_sites(AckPolicy())
async def test_a_watch_continues_after_a_restart_with_data(sites):
    async with sites.client() as client:
        await fill(client, "old", 1)
        events = client.watch("config/db", start_revision=2)
        await anext(events)
        sites.kill(*ZONES)
        for name in ZONES:
            sites.start(name)
        await sites.ready()
        await fill(client, "new", 1)
        assert (await anext(events)).kv.value == b"new"
        await events.aclose()
