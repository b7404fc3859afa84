"""Range reads that may take several requests. All pages of a read use the same revision."""

import asyncio
from collections.abc import AsyncGenerator, Awaitable
from contextlib import aclosing
from dataclasses import replace
from itertools import chain

from kvstore.client.arguments import to_bytes
from kvstore.client.connection import RANGE, REQUIRE_LEADER
from kvstore.client.errors import (
    COMPACTED_TEXT,
    FUTURE_REVISION_TEXT,
    RESPONSE_TOO_LARGE,
    RequestRefused,
    Unavailable,
)
from kvstore.client.failover import Failover
from kvstore.client.operations import Range
from kvstore.client.pager import Pager, convert_while_reading, page_size_bytes
from kvstore.client.results import KeyValue, RangeResult, header_from, key_value_from, range_from
from kvstore.pb.rpc_pb2 import RangeResponse


async def read_page(calls: Failover, operation: Range, timeout_s: float | None) -> RangeResult:
    """Send one request. The server may return fewer keys than the limit to keep the page small enough."""
    return range_from(await _request(calls, operation, timeout_s))


def _request(calls: Failover, operation: Range, timeout_s: float | None) -> Awaitable[RangeResponse]:
    metadata = () if operation.serializable else REQUIRE_LEADER
    return calls.read(RANGE, operation.to_request(), timeout_s, metadata)


async def read_pages(
    calls: Failover, operation: Range, timeout_s: float | None
) -> AsyncGenerator[RangeResult]:
    """Yield the whole range. The limit and the timeout apply to each page."""
    first = await _request(calls, operation, timeout_s)
    if not first.more:
        yield range_from(first)
        return

    async def pages() -> AsyncGenerator[RangeResponse]:
        pager = _continuation_pager(calls, first, operation, timeout_s)
        yield first
        while pager.has_more:
            yield await pager.read(operation.limit)

    async def convert(page: RangeResponse) -> RangeResult:
        return range_from(page)

    async with aclosing(convert_while_reading(pages(), convert)) as converted:
        async for page in converted:
            yield page


async def read_all(calls: Failover, operation: Range, timeout_s: float | None) -> RangeResult:
    """Merge the pages of `read_pages` into one result."""
    pages = [page async for page in read_pages(calls, operation, timeout_s)]
    kvs = tuple(chain.from_iterable(pages))
    return RangeResult(pages[0].header, kvs, more=False, count=len(kvs))


async def read_up_to_limit(
    calls: Failover, operation: Range, timeout_s: float | None, bytes_max: int
) -> RangeResult:
    """Like `read_page`, but if a page in key order is short, fetch the rest. The timeout and `bytes_max`
    apply to all pages together."""
    deadline = calls.deadline(timeout_s)
    first = await _request(calls, operation, timeout_s)
    if not _is_short_page(first, operation):
        return range_from(first)
    try:
        async with asyncio.timeout(deadline.left_s):
            while True:
                try:
                    return await _read_remaining_pages(calls, first, operation, timeout_s, bytes_max)
                except RequestRefused as error:
                    if error.message != COMPACTED_TEXT:
                        raise
                # Restart from the first page. If the caller asked for the compacted revision, this raises.
                first = await _request(calls, operation, timeout_s)
    except TimeoutError:
        raise Unavailable(
            f"only some of the keys arrived within {deadline.limit_s:g} s: retry with a smaller limit "
            "or a longer timeout",
            code="RESOURCE_EXHAUSTED",
        ) from None


async def _read_remaining_pages(
    calls: Failover, first: RangeResponse, operation: Range, timeout_s: float | None, bytes_max: int
) -> RangeResult:
    """Return the page `first`, extended by the following pages up to the operation's limit."""
    kvs: list[KeyValue] = []
    page, size_bytes = first, 0
    pager = _continuation_pager(calls, first, operation, timeout_s)
    while True:
        kvs += map(key_value_from, page.kvs)
        size_bytes += page_size_bytes(page)
        if size_bytes > bytes_max:
            sizes = f"{size_bytes} vs. {bytes_max}"
            raise RequestRefused(f"{RESPONSE_TOO_LARGE} ({sizes})", code="RESOURCE_EXHAUSTED")
        if not pager.has_more or len(kvs) >= operation.limit:
            return RangeResult(header_from(first.header), tuple(kvs), page.more, first.count)
        page = await pager.read(operation.limit - len(kvs))


def _continuation_pager(
    calls: Failover, first: RangeResponse, operation: Range, timeout_s: float | None
) -> Pager[RangeResponse]:

    async def read_range(key: bytes, range_end: bytes, *, limit: int, revision: int) -> RangeResponse:
        next_page = replace(operation, key=key, range_end=range_end, limit=limit, revision=revision)
        return await _read_next_page(calls, next_page, timeout_s)

    bounds = to_bytes("key", operation.key), to_bytes("range_end", operation.range_end)
    pager = Pager(read_range, *bounds, revision=operation.revision)
    pager.advance_past(first)
    return pager


async def _read_next_page(calls: Failover, operation: Range, timeout_s: float | None) -> RangeResponse:
    """Like `_request`, but after a failover, wait for a member that has yet to reach the revision."""
    try:
        return await _request(calls, operation, timeout_s)
    except RequestRefused as error:
        if not (operation.serializable and error.message == FUTURE_REVISION_TEXT):
            raise
    return await _request(calls, replace(operation, serializable=False), timeout_s)


def _is_short_page(page: RangeResponse, operation: Range) -> bool:
    """Whether `page` ended before the limit, and the read can resume after its last key."""
    is_in_key_order = operation.sort_target == "KEY" and operation.sort_order in ("NONE", "ASCEND")
    return is_in_key_order and page.more and 0 < len(page.kvs) < operation.limit
