"""A member ends a page early at the size limit. The client fetches the rest."""

import asyncio

import pytest

from kvstore.client import Client, RequestRefused, Unavailable
from kvstore.pb.rpc_pb2 import CompactionRequest, DeleteRangeRequest, PutRequest, RangeResponse
from kvstore.server import ApiContext, build_methods
from kvstore.server.ports.grpc_server import GrpcServer, GrpcServerSettings
from tests.support.kvstore.helpers import fill
from tests.support.kvstore.replicas import LocalReplica

KEYS = [b"k%02d" % number for number in range(20)]
VALUE = b"v" * 100_000


@pytest.fixture
async def endpoint(store):
    fill(store, *(PutRequest(key=key, value=VALUE) for key in KEYS))
    server = GrpcServer(build_methods(ApiContext(store, LocalReplica(store))), GrpcServerSettings())
    yield f"127.0.0.1:{await server.start('127.0.0.1:0')}"
    await server.stop(0)


@pytest.fixture
async def client(endpoint):
    async with Client(endpoint, timeout_s=60) as client:
        yield client


@pytest.fixture
def shorten_pages(store, monkeypatch):
    """Return a function that lowers the size limit of pages, and returns a list that collects
    the short pages. It takes writes, which are applied after the first of these."""

    def shorten(*writes):
        monkeypatch.setattr("kvstore.server.services.kv.RESPONSE_BYTES_MAX", 4 * len(VALUE))
        read, short_pages = store.range, []

        async def read_then_write(request, *args):
            page = await read(request, *args)
            if page.more and len(page.items) < request.limit:
                if writes and not short_pages:
                    fill(store, *writes)
                short_pages.append(page)
            return page

        monkeypatch.setattr(store, "range", read_then_write)
        return short_pages

    return shorten


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("limit", [13, 20, 2**63 - 1])
@pytest.mark.parametrize(
    "options",
    [
        {},
        {"revision": 17},
        {"revision": -1},
        {"sort_order": "ASCEND", "serializable": True},
        {"min_mod_revision": 4, "max_create_revision": 18},
    ],
)
async def test_the_result_is_the_same_despite_writes(client, shorten_pages, limit, options):
    whole = await client.range("k", "l", limit=limit, **options)
    short_pages = shorten_pages(PutRequest(key=b"k10a"), DeleteRangeRequest(key=b"k11"))
    assert await client.range("k", "l", limit=limit, **options) == whole
    assert short_pages


async def test_a_compaction_restarts_the_read(store, client, shorten_pages):
    shorten_pages(DeleteRangeRequest(key=KEYS[0]), CompactionRequest(revision=store.revision + 1))
    found = await client.range("k", "l", limit=20)
    assert ([kv.key for kv in found], found.count, found.header.revision) == (KEYS[1:], 19, store.revision)


async def test_a_compaction_of_the_chosen_revision_fails_the_read(store, client, shorten_pages):
    shorten_pages(PutRequest(key=b"x"), CompactionRequest(revision=store.revision + 1))
    with pytest.raises(RequestRefused, match="compacted"):
        await client.range("k", "l", limit=20, revision=store.revision)


async def test_the_size_limit_is_for_all_pages_together(endpoint, shorten_pages):
    shorten_pages()
    async with Client(endpoint, timeout_s=60, response_bytes_max=15 * len(VALUE)) as client:
        assert len(await client.range("k", "l", limit=14)) == 14
        with pytest.raises(RequestRefused, match="larger than this client accepts"):
            await client.range("k", "l", limit=16)


async def test_the_timeout_is_for_all_pages_together(client, monkeypatch):
    short = RangeResponse(kvs=[{"key": b"k"}], more=True)
    monkeypatch.setattr("kvstore.client.ranges._request", lambda *_: asyncio.sleep(0.01, short))
    with pytest.raises(Unavailable, match=r"only some of the keys arrived within 0\.05 s"):
        await client.range("k", "l", limit=1000, timeout_s=0.05)


async def test_a_prefix_is_read_whole_and_in_order_despite_writes(client, shorten_pages):
    whole = await client.range("k", "l")
    short_pages = shorten_pages(PutRequest(key=b"k10a"), DeleteRangeRequest(key=b"k11"))
    assert await client.get_prefix("k") == whole
    assert len(short_pages) > 3
