"""Reads a range of any size at one revision and in bounded memory, for `ls` and `export`."""

from __future__ import annotations

import argparse
from collections.abc import AsyncIterator, Iterable, Iterator
from functools import partial
from typing import TYPE_CHECKING, Final

from kvstore.key_ranges import EVERY_KEY_FROM, RESERVED_PREFIX, prefix_range
from quorumlog_cli.console.arguments import INPUT_BYTES_MAX, add_include_reserved_option, count

if TYPE_CHECKING:
    from kvstore.client import Client, KeyValue

RESPONSE_BYTES_MAX: Final = INPUT_BYTES_MAX
"""The response size limit for a scanning client. The largest value fits."""

_PAGE_BYTES: Final = 4 * 1024 * 1024
_PAGE_KEYS_MAX: Final = 1000
_READ_AHEAD_KEYS: Final = 32
"""The size of the first page, and the growth factor: a later page has this many keys per key consumed from
the previous one. Pages thus grow quickly in a full scan, but stay small while most keys are skipped."""


def add_scan_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--rev", type=count, default=0, metavar="N", help="read the state at revision N")
    add_include_reserved_option(parser)


class KeyScan:
    """The keys in [key, range_end) in ascending order: `async for kv in scan`. Raises ClientError.

    The coordinator's records are omitted, unless `include_reserved` is set or the range starts among them.
    """

    def __init__(
        self,
        client: Client,
        key: bytes,
        range_end: bytes,
        *,
        revision: int = 0,
        keys_only: bool = False,
        include_reserved: bool = False,
    ) -> None:
        from kvstore.client.pager import Pager  # imported late, so that other commands start quickly

        read_range = partial(client.range, keys_only=keys_only)
        self._pager = Pager(read_range, key, range_end, revision=revision, page_bytes=_PAGE_BYTES)
        self._next_key: bytes | None = key
        """The lowest key that is still wanted; None if there is none."""
        self._range_end = range_end
        self._include_reserved = include_reserved or key.startswith(RESERVED_PREFIX)
        self._consumed_keys = 1
        """The number of unskipped keys in the latest page."""
        self.has_hidden = False
        """Whether any of the coordinator's records were omitted."""

    def skip(self, prefix: bytes) -> None:
        """Skip the remaining keys under `prefix`, a prefix of the current key, without reading them."""
        end = prefix_range(prefix)[1]
        is_last = end == EVERY_KEY_FROM or (self._range_end != EVERY_KEY_FROM and end >= self._range_end)
        self._next_key = None if is_last else end

    async def __aiter__(self) -> AsyncIterator[KeyValue]:
        async for page in self.pages():
            for kv in page:
                yield kv

    async def pages(self) -> AsyncIterator[Iterator[KeyValue]]:
        """Yield the keys a page at a time. Exhaust each page before requesting the next."""
        while self._next_key is not None and self._pager.has_more:
            self._pager.key = self._next_key
            page = await self._pager.read(min(self._consumed_keys * _READ_AHEAD_KEYS, _PAGE_KEYS_MAX))
            yield self._filter_page(page.kvs)

    def _filter_page(self, kvs: Iterable[KeyValue]) -> Iterator[KeyValue]:
        self._consumed_keys = 0
        for kv in kvs:
            if self._next_key is None or kv.key < self._next_key:
                continue
            self._next_key = kv.key + b"\0"
            self._consumed_keys += 1
            if self._include_reserved or not kv.key.startswith(RESERVED_PREFIX):
                yield kv
            else:
                self.has_hidden = True
                self.skip(RESERVED_PREFIX)
