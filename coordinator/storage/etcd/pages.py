"""Reads all of the coordinator's keys from etcd, in pages of a bounded size.

etcd limits a page by its number of keys, and a value may have a few bytes or a megabyte. So that number
follows the sizes in the previous page. If a page is far too large all the same, it is refused before it is
received, and requested again with fewer keys.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator
from os.path import commonprefix
from typing import Final

from coordinator.storage.keys import PREFIX
from kvstore.client import Client, ClientError, RangeResult, prefix_range
from kvstore.client.errors import RESPONSE_TOO_LARGE

PAGE_KEYS: Final = 2_000
PAGE_BYTES: Final = 2 << 20
"""The size that a page should have. It is in memory several times while it is decoded."""
PAGE_BYTES_MAX: Final = 8 << 20
"""Only a page of one key may be larger."""
SHRINK_FACTOR: Final = 16
"""It is large because etcd reads a refused page in full."""
PAGE_TIMEOUT_S: Final = 60.0
"""A page that will be refused may have hundreds of megabytes."""


async def read_pages(client: Client, revision: int) -> AsyncGenerator[RangeResult, None]:
    """Yield the coordinator's keys as of a revision. Raises ClientError.

    For each page, etcd counts all keys up to the end of the range, which would make loading quadratic. So a
    request covers only the prefix that the keys of the last page have in common. When that is exhausted, it
    is shortened.
    """
    start = within = PREFIX.encode()
    limit = PAGE_KEYS
    async with client.elsewhere(client.endpoints, response_bytes_max=PAGE_BYTES_MAX) as bounded:
        while True:
            _, end = prefix_range(within)
            reader = bounded if limit > 1 else client
            try:
                page = await reader.range(
                    start, end, limit=limit, revision=revision, timeout_s=PAGE_TIMEOUT_S
                )
            except ClientError as error:
                if limit == 1 or RESPONSE_TOO_LARGE not in error.message:
                    raise
                limit = max(limit // SHRINK_FACTOR, 1)
                continue
            yield page
            if page.more:
                limit = _next_limit(page)
                start = page.kvs[-1].key + b"\0"
                within = commonprefix([page.kvs[0].key, page.kvs[-1].key]) or within  # noqa: RUF071
            elif len(within) > len(PREFIX):
                start, within = end, within[:-1]
            else:
                return


def _next_limit(page: RangeResult) -> int:
    """Return how many keys to request after a full page. The number at most doubles, since a few small values
    say little about the next ones."""
    size_bytes = sum(len(kv.key) + len(kv.value) for kv in page)
    return max(min(len(page) * PAGE_BYTES // size_bytes, 2 * len(page), PAGE_KEYS), 1)
