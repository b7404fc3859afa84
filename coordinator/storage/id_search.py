"""Lists ids by their beginning. A transaction's keys begin with its id, so this needs no index."""

from collections.abc import AsyncIterator

from coordinator.storage import keys
from coordinator.storage.kv import KV, prefix_end


async def ids_with_prefix(kv: KV, prefix: str, after: str = "") -> AsyncIterator[str]:
    """Yield `prefix` itself, which may be no id, and then the longer ids in the order of their keys. `after`
    is the last one of an earlier call. Each id costs one read, however many keys its transaction has."""
    start = keys.GROUP + keys.escape(prefix)
    end = prefix_end(start)
    if not after:
        yield prefix
    elif after != prefix:
        start = max(start, prefix_end(keys.group(after)))
    while start < end and (items := await kv.range(start, end, limit=1)):
        gid = keys.gid_in(items[0].key)  # None for a stray key
        start = max(items[0].key + "\0", prefix_end(keys.group(gid)) if gid else "")
        if gid and gid != prefix:
            yield gid
