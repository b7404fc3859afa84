"""The pager's revisions and page sizes, with a range in memory."""

import asyncio

import pytest

from kvstore.client import ClientError, Header, KeyValue, RangeResult, Unavailable
from kvstore.client.pager import Pager, convert_while_reading

KVS = tuple(KeyValue(b"k%03d" % number, bytes(96), 1, 1, 1, 0) for number in range(100))


class Server:
    """Fails with `code` if more than `keys_max` keys are requested. Each request finds a newer revision."""

    def __init__(self, keys_max=1000, code=""):
        self.keys_max, self.code = keys_max, code
        self.limits, self.revisions = [], []

    async def range(self, key, range_end, *, limit, revision):
        self.limits.append(limit)
        self.revisions.append(revision)
        if limit > self.keys_max:
            raise ClientError("refused", code=self.code)
        kvs = tuple(kv for kv in KVS if key <= kv.key < range_end)
        header = Header(cluster_id=1, member_id=1, revision=10 + len(self.limits), raft_term=1)
        return RangeResult(header, kvs[:limit], len(kvs) > limit, len(kvs))


async def scan(server, keys_max, **options):
    pager, found = Pager(server.range, b"k", b"l", **options), ()
    while pager.has_more:
        found += (await pager.read(keys_max)).kvs
    return found


@pytest.mark.parametrize(
    ("options", "revisions"),
    [({}, [0, 11, 11]), ({"revision": 5}, [5, 5, 5]), ({"pin_revision": False}, [0, 0, 0])],
)
async def test_later_pages_keep_the_revision_unless_told_otherwise(options, revisions):
    server = Server()
    assert await scan(server, 40, **options) == KVS
    assert server.revisions == revisions


@pytest.mark.parametrize("code", ["RESOURCE_EXHAUSTED", "DEADLINE_EXCEEDED"])
async def test_an_oversized_page_shrinks_and_later_ones_have_the_target_size(code):
    server = Server(50, code)
    assert await scan(server, 1000, page_bytes=4000) == KVS
    assert server.limits == [1000, 31, 40, 40]


@pytest.mark.parametrize(
    ("code", "page_bytes", "limits"),
    [
        ("RESOURCE_EXHAUSTED", 4000, [1000, 31, 1]),
        ("DEADLINE_EXCEEDED", 4000, [1000, 31]),
        ("PERMISSION_DENIED", 4000, [1000]),
        ("RESOURCE_EXHAUSTED", 0, [1000]),
    ],
)
async def test_an_error_is_raised_once_the_page_cannot_usefully_shrink(code, page_bytes, limits):
    server = Server(0, code)
    with pytest.raises(ClientError, match="refused"):
        await scan(server, 1000, page_bytes=page_bytes)
    assert server.limits == limits


async def test_a_page_is_converted_during_the_next_read_and_survives_its_failure():
    events, is_converted = [], asyncio.Event()

    async def pages():
        yield 1
        events.append("request")
        await is_converted.wait()
        events.append("failure")
        raise Unavailable("no answer", code="UNAVAILABLE")

    async def convert(page):
        events.append("conversion")
        is_converted.set()
        return -page

    converted = convert_while_reading(pages(), convert)
    assert await anext(converted) == -1 and events == ["request", "conversion", "failure"]
    with pytest.raises(Unavailable):
        await anext(converted)
