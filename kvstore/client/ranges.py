"""Range reads that may take several requests. All pages of a read show the same revision."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from dataclasses import replace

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
from kvstore.client.pager import Pager, size_of
from kvstore.client.results import KeyValue, RangeResult, range_from


async def read_page(calls: Failover, operation: Range, timeout_s: float | None) -> RangeResult:
    """Send one request. A page that would be too large has fewer keys than the limit."""
    metadata = () if operation.serializable else REQUIRE_LEADER
    return range_from(await calls.read(RANGE, operation.to_request(), timeout_s, metadata))


async def read_pages(
    calls: Failover, operation: Range, timeout_s: float | None
) -> AsyncGenerator[RangeResult, None]:
    """Yield the whole range. The limit and the timeout apply to each page."""
    page = await read_page(calls, operation, timeout_s)
    yield page
    pager = _pager_after(calls, page, operation, timeout_s)
    while pager.has_more:
        page = await pager.read(operation.limit)
        yield page


async def read_up_to_limit(
    calls: Failover, operation: Range, timeout_s: float | None, bytes_max: int
) -> RangeResult:
    """Like `read_page`, but if a page in key order is short, fetch the rest. The timeout and `bytes_max`
    apply to all pages together."""
    deadline = calls.deadline(timeout_s)
    first = await read_page(calls, operation, timeout_s)
    if not _needs_rest(first, operation):
        return first
    try:
        async with asyncio.timeout(deadline.left_s):
            while True:
                try:
                    return await _with_rest(calls, first, operation, timeout_s, bytes_max)
                except RequestRefused as error:
                    if error.message != COMPACTED_TEXT:
                        raise
                # Start over. This fails if the compacted revision was the caller's choice.
                first = await read_page(calls, operation, timeout_s)
    except TimeoutError:
        raise Unavailable(
            f"only a part of the keys arrived within {deadline.limit_s:g} s: retry with a smaller limit "
            "or a longer timeout",
            code="RESOURCE_EXHAUSTED",
        ) from None


async def _with_rest(
    calls: Failover, first: RangeResult, operation: Range, timeout_s: float | None, bytes_max: int
) -> RangeResult:
    """Return the page `first`, extended by the following pages up to the operation's limit."""
    kvs: list[KeyValue] = []
    page, size_bytes = first, 0
    pager = _pager_after(calls, first, operation, timeout_s)
    while True:
        kvs += page.kvs
        size_bytes += size_of(page)
        if size_bytes > bytes_max:
            sizes = f"{size_bytes} vs. {bytes_max}"
            raise RequestRefused(f"{RESPONSE_TOO_LARGE} ({sizes})", code="RESOURCE_EXHAUSTED")
        if not pager.has_more or len(kvs) >= operation.limit:
            return replace(first, kvs=tuple(kvs), more=page.more)
        page = await pager.read(operation.limit - len(kvs))


def _pager_after(calls: Failover, first: RangeResult, operation: Range, timeout_s: float | None) -> Pager:
    """Return a pager for the keys that follow the page `first`."""

    async def read_range(key: bytes, range_end: bytes, *, limit: int, revision: int) -> RangeResult:
        rest = replace(operation, key=key, range_end=range_end, limit=limit, revision=revision)
        return await _read_next_page(calls, rest, timeout_s)

    bounds = to_bytes("key", operation.key), to_bytes("range_end", operation.range_end)
    pager = Pager(read_range, *bounds, revision=operation.revision)
    pager.advance_past(first)
    return pager


async def _read_next_page(calls: Failover, operation: Range, timeout_s: float | None) -> RangeResult:
    """Like `read_page`, but after a failover, wait for a member that has yet to reach the revision."""
    try:
        return await read_page(calls, operation, timeout_s)
    except RequestRefused as error:
        if not (operation.serializable and error.message == FUTURE_REVISION_TEXT):
            raise
    return await read_page(calls, replace(operation, serializable=False), timeout_s)


def _needs_rest(page: RangeResult, operation: Range) -> bool:
    """Whether `page` ended before the limit, and the read can resume after its last key."""
    is_in_key_order = operation.sort_target == "KEY" and operation.sort_order in ("NONE", "ASCEND")
    return is_in_key_order and page.more and 0 < len(page) < operation.limit
