"""Finds the keys that have changed between two revisions, in bounded memory.

A watch cannot be relied on for that: a server may refuse to send a revision with a million events. So the
keys at the two revisions are compared, page by page. A watch only narrows the search, if its answer is quick
and small.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import aclosing
from typing import Final

from kvstore.client.changes import Past, span_of
from kvstore.client.errors import RequestRefused
from kvstore.client.operations import TXN_OPERATIONS_MAX
from kvstore.key_ranges import KeyRange

NARROWING_S_MAX: Final = 2.0
"""How long to wait for the watch. Without it the result is the same, but all keys are compared."""

NARROWING_BYTES_MAX: Final = 4 * 1024 * 1024
"""The limit for its response, to which etcd adds up to a thousand later revisions."""


async def narrowed(past: Past, ranges: Sequence[KeyRange], after: int, through: int) -> Sequence[KeyRange]:
    """Return parts of `ranges` that include all their keys which have changed between two revisions."""
    found: list[KeyRange] = []
    try:
        async with asyncio.timeout(NARROWING_S_MAX):
            for searched in ranges:
                keys: set[bytes] = set()
                is_sparse = True
                changes = past.changes(searched, after, through, response_bytes_max=NARROWING_BYTES_MAX)
                async with aclosing(changes):
                    async for kv in changes:
                        keys.add(kv.key)
                        if len(keys) > TXN_OPERATIONS_MAX:
                            keys, is_sparse = {min(keys), max(keys)}, False
                found += [(each, b"") for each in sorted(keys)] if is_sparse else [span_of(sorted(keys))]
    except (TimeoutError, RequestRefused):  # any refusal that matters will meet the comparison too
        return ranges
    return found


async def changed_keys(
    past: Past, keys: KeyRange, after: int, through: int, on_compared: Callable[[], None] = lambda: None
) -> AsyncGenerator[dict[bytes, int], None]:
    """Yield the keys of a range that have another version at the revision `through` than at `after`, in
    ascending order, each with its `mod_revision` at `through`: 0 if it is absent. They come in runs that fit
    into a txn, even with the unchanged keys in between."""
    run: dict[bytes, int] = {}
    spanned = 0
    async with (
        aclosing(past.kvs(*keys, after, keys_only=True)) as olds,
        aclosing(past.kvs(*keys, through, keys_only=True)) as news,
    ):
        old, new = await anext(olds, None), await anext(news, None)
        while old or new:
            if new is None or (old is not None and old.key < new.key):
                assert old is not None
                key, mod_revision = old.key, 0
            else:
                key, mod_revision = new.key, new.mod_revision
                new = await anext(news, None)
            if old is not None and old.key == key:
                old = await anext(olds, None)
            on_compared()
            if not 0 < mod_revision <= after:
                run[key] = mod_revision
            spanned += bool(run)
            if spanned == TXN_OPERATIONS_MAX:
                yield run
                run, spanned = {}, 0
    if run:
        yield run
