"""Finds the keys that one revision has changed, in bounded memory.

A watch cannot be relied on for that: a server may refuse to send a revision with a million events. So the
keys at the revision are compared with those just before it, page by page. A watch only narrows the search, if
its answer is quick and small.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import aclosing
from typing import Final

from kvstore.client.changes import Past
from kvstore.client.errors import RequestRefused
from kvstore.client.operations import TXN_OPERATIONS_MAX
from kvstore.key_ranges import KeyRange

NARROWING_S_MAX: Final = 2.0
"""How long to wait for the watch. Without it the result is the same, but all keys are compared."""

NARROWING_BYTES_MAX: Final = 4 * 1024 * 1024
"""The limit for its response, to which etcd adds up to a thousand later revisions."""


async def narrowed(past: Past, ranges: Sequence[KeyRange], revision: int) -> Sequence[KeyRange]:
    """Return parts of `ranges` that include all keys which `revision` has changed in them."""
    found: list[KeyRange] = []
    try:
        async with asyncio.timeout(NARROWING_S_MAX):
            for searched in ranges:
                keys: set[bytes] = set()
                is_sparse = True
                changes = past.changes(
                    searched, revision - 1, revision, response_bytes_max=NARROWING_BYTES_MAX
                )
                async with aclosing(changes):
                    async for kv in changes:
                        keys.add(kv.key)
                        if len(keys) > TXN_OPERATIONS_MAX:
                            keys, is_sparse = {min(keys), max(keys)}, False
                found += [(each, b"") for each in sorted(keys)] if is_sparse else [span_of(sorted(keys))]
    except (TimeoutError, RequestRefused):  # any refusal that matters will meet the comparison too
        return ranges
    return found


def span_of(keys: Sequence[bytes]) -> KeyRange:
    """Return the smallest range that has all `keys`, which are in ascending order."""
    return keys[0], keys[-1] + b"\0"


async def changed_keys(
    past: Past, keys: KeyRange, revision: int, on_compared: Callable[[], None]
) -> AsyncGenerator[dict[bytes, int], None]:
    """Yield the keys of a range that `revision` has put or deleted, in ascending order, each with the
    `mod_revision` that it left: 0 after a delete. They come in runs that fit into a txn, and have no
    unchanged key in between."""
    run: dict[bytes, int] = {}
    async with (
        aclosing(past.kvs(*keys, revision - 1, keys_only=True)) as before,
        aclosing(past.kvs(*keys, revision, keys_only=True)) as after,
    ):
        old, new = await anext(before, None), await anext(after, None)
        while old or new:
            if new is None or (old is not None and old.key < new.key):
                assert old is not None
                key, mod_revision = old.key, 0
            else:
                key, mod_revision = new.key, new.mod_revision
                new = await anext(after, None)
            if old is not None and old.key == key:
                old = await anext(before, None)
            on_compared()
            if is_changed := mod_revision in (0, revision):
                run[key] = mod_revision
            if run and (not is_changed or len(run) == TXN_OPERATIONS_MAX):
                yield run
                run = {}
    if run:
        yield run
