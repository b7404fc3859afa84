"""A local copy of the keys under a prefix, kept up to date by a watch."""

from collections.abc import AsyncGenerator
from contextlib import aclosing, suppress
from dataclasses import dataclass, replace
from functools import partial

from kvstore.client.arguments import StrOrBytes, to_bytes
from kvstore.client.errors import RequestRefused
from kvstore.client.interface import BasicClient
from kvstore.client.results import Header, KeyValue, RangeResult
from kvstore.client.watch import HistoryCompacted


@dataclass(slots=True)
class PrefixCache:
    """The last known state of the keys under a prefix."""

    header: Header
    kvs: dict[bytes, KeyValue]
    is_stale: bool = False


async def states(
    client: BasicClient, prefix: bytes, *, tell_stale: bool = False
) -> AsyncGenerator[PrefixCache]:
    """Yield all keys that begin with `prefix` initially and after each revision that changes them. The same
    object is yielded each time, until the history is compacted or lost."""
    while True:
        initial = await client.get_prefix(prefix)
        cache = PrefixCache(initial.header, {kv.key: kv for kv in initial})
        yield cache
        with suppress(HistoryCompacted):  # then read everything again
            start = initial.header.revision + 1
            changes = client._watch_copy(
                prefix, start, tell_stale, partial(_is_state_at, client, prefix, cache)
            )
            async with aclosing(changes) as events:
                async for event in events:
                    if event.kind == "PUT":
                        cache.kvs[event.kv.key] = event.kv
                    elif event.kind == "DELETE":
                        cache.kvs.pop(event.kv.key, None)
                    else:
                        cache.is_stale = event.kind == "STALE"
                    cache.header = replace(cache.header, revision=event.revision)
                    if not event.has_more:
                        yield cache


async def _is_state_at(client: BasicClient, prefix: bytes, cache: PrefixCache, revision: int) -> bool:
    """Return whether the cluster had the cached keys at `revision`. If so, the later changes bring the cache
    up to date, whatever has happened to the cluster since the keys were read."""
    try:
        return cache.kvs == {kv.key: kv for kv in await client.get_prefix(prefix, revision=revision)}
    except RequestRefused as error:
        if error.code != "OUT_OF_RANGE":
            raise
        return False


async def follow_prefix(client: BasicClient, prefix: StrOrBytes) -> AsyncGenerator[RangeResult]:
    """See `Client.follow_prefix`."""
    async with aclosing(states(client, to_bytes("prefix", prefix), tell_stale=True)) as updates:
        async for cache in updates:
            kvs = tuple(cache.kvs[key] for key in sorted(cache.kvs))
            yield RangeResult(cache.header, kvs, more=False, count=len(kvs), is_stale=cache.is_stale)
