"""Pagination of a key range: the next page's start key, revision and size."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import aclosing
from typing import TYPE_CHECKING, Final, Protocol

from kvstore.client.errors import ClientError
from kvstore.client.operations import LARGEST_INT64

if TYPE_CHECKING:
    from kvstore.client.results import RangeResult
    from kvstore.pb.rpc_pb2 import RangeResponse


_SHRINK_FACTOR: Final = 32
"""The page size divisor after a rejection. It is large because etcd reads a rejected page in full."""

_SMALL_PAGE_KEYS: Final = 32
"""If a page of at most this many keys times out, its size is not the cause."""

_SEND_ITERATIONS: Final = 4
"""The iterations of the event loop that a request takes to be sent."""


class ReadRange[Page](Protocol):
    """Reads keys in ascending order, as `Client.range` does."""

    def __call__(self, key: bytes, range_end: bytes, *, limit: int, revision: int) -> Awaitable[Page]: ...


class Pager[Page: ("RangeResult", "RangeResponse")]:
    """A cursor over the keys in [key, range_end): `while pager.has_more: await pager.read(100)`.

    All pages are read at `revision`, which defaults to the first page's revision. With `pin_revision=False`,
    each page defaults to the newest revision instead, so a compaction cannot interrupt the scan.

    A request can limit a page's key count but not its bytes. With `page_bytes`, the pager targets that size:
    it estimates from the previous page how many keys fit, and retries an oversized page with fewer keys.
    """

    def __init__(
        self,
        read_range: ReadRange[Page],
        key: bytes,
        range_end: bytes,
        *,
        revision: int = 0,
        pin_revision: bool = True,
        page_bytes: int = 0,
    ) -> None:
        self._read_range: ReadRange[Page] = read_range
        self._revision = revision
        self._pin_revision = pin_revision
        self._page_bytes = page_bytes
        self._fitting_keys = LARGEST_INT64
        self.key = key
        """The start of the next page. Change it, or `range_end`, to continue elsewhere."""
        self.range_end = range_end
        self.has_more = True
        """False if the latest page reached the end of its range."""

    async def read(self, keys_max: int) -> Page:
        """Return the next page, which has at most `keys_max` keys. Raises ClientError."""
        while True:
            limit = min(keys_max, self._fitting_keys)
            try:
                page = await self._read_range(self.key, self.range_end, limit=limit, revision=self._revision)
            except ClientError as error:
                if not (self._page_bytes and _may_succeed_with_fewer_keys(error, limit)):
                    raise
                self._fitting_keys = max(1, limit // _SHRINK_FACTOR)
            else:
                self.advance_past(page)
                return page

    def advance_past(self, page: Page) -> None:
        """Move the cursor to the keys that follow `page`."""
        if self._pin_revision and self._revision <= 0:
            self._revision = page.header.revision
        self.has_more = page.more and bool(page.kvs)
        if self.has_more:
            self.key = page.kvs[-1].key + b"\0"
            if self._page_bytes:
                self._fitting_keys = max(1, len(page.kvs) * self._page_bytes // page_size_bytes(page))


async def convert_while_reading[Page, Converted](
    pages: AsyncGenerator[Page], convert: Callable[[Page], Awaitable[Converted]]
) -> AsyncGenerator[Converted]:
    """Yield each of `pages` converted, and convert it while the member reads the next.

    No request is in flight while the caller has a page, so a slow caller cannot use up a timeout.
    """

    async def convert_once_sent(page: Page) -> Converted:
        for _ in range(_SEND_ITERATIONS):
            await asyncio.sleep(0)
        return await convert(page)

    async with aclosing(pages):
        page = await anext(pages, None)
        while page is not None:
            converting = asyncio.create_task(convert_once_sent(page))
            try:
                try:
                    page = await anext(pages, None)
                except ClientError:
                    yield await converting  # the error concerns only the pages after this one
                    raise
                yield await converting
            finally:
                converting.cancel()


def page_size_bytes[Page: ("RangeResult", "RangeResponse")](page: Page) -> int:
    """Return the total size of a page's keys and values."""
    return sum(len(kv.key) + len(kv.value) for kv in page.kvs)


def _may_succeed_with_fewer_keys(error: ClientError, limit: int) -> bool:
    """Whether the error suggests that the page was too large for the client, the server or the timeout."""
    if error.code == "DEADLINE_EXCEEDED":
        return limit > _SMALL_PAGE_KEYS
    return error.code == "RESOURCE_EXHAUSTED" and limit > 1
