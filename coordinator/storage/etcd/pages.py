"""Reads all of the coordinator's keys from etcd, in pages of a bounded size."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from os.path import commonprefix
from typing import Final

from coordinator.storage.keys import PREFIX
from kvstore.client import Client, RangeResult, prefix_range
from kvstore.client.pager import Pager

PAGE_KEYS: Final = 2_000
PAGE_BYTES: Final = 2 << 20
"""The size that a page should have. It is in memory several times while it is decoded."""
PAGE_BYTES_MAX: Final = 8 << 20
"""A larger page is refused before it is received, unless it has only one key."""
PAGE_TIMEOUT_S: Final = 60.0
"""A page that will be refused may have hundreds of megabytes."""


async def read_pages(client: Client, revision: int) -> AsyncGenerator[RangeResult, None]:
    """Yield the coordinator's keys as of a revision. Raises ClientError.

    For each page, etcd counts all keys up to the end of the range, which would make loading quadratic. So a
    request covers only the prefix that the keys of the last page have in common. When that is exhausted, it
    is shortened.
    """
    within = PREFIX.encode()
    limit = PAGE_KEYS
    async with client.elsewhere(client.endpoints, response_bytes_max=PAGE_BYTES_MAX) as bounded:

        async def read_range(key: bytes, range_end: bytes, *, limit: int, revision: int) -> RangeResult:
            reader = bounded if limit > 1 else client
            return await reader.range(
                key, range_end, limit=limit, revision=revision, timeout_s=PAGE_TIMEOUT_S
            )

        pager = Pager(read_range, *prefix_range(within), revision=revision, page_bytes=PAGE_BYTES)
        while True:
            page = await pager.read(limit)
            yield page
            if pager.has_more:
                limit = min(2 * len(page), PAGE_KEYS)  # a few small values say little about the next ones
                within = commonprefix([page.kvs[0].key, page.kvs[-1].key]) or within  # noqa: RUF071
            elif len(within) > len(PREFIX):
                pager.key, within = pager.range_end, within[:-1]
            else:
                return
            _, pager.range_end = prefix_range(within)
