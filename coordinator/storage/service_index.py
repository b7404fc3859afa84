"""The time from which the index by service has every transaction that belongs to a service.

Releases before `FIRST_RELEASE` write no entries, so a search scans the transactions that are older. The time
is the field `services_since` of the executor registry. An executor sets it once all registered executors
write entries. A node of an earlier release drops the unknown field when it registers, so the time stays right
through a rolling upgrade and a downgrade.
"""

from collections.abc import Iterable
from typing import Final

from coordinator.models import MODELS
from coordinator.storage import encoding, keys
from coordinator.storage.index_cursors import UnionCursor
from coordinator.storage.kv import KV

FIELD: Final = "services_since"
FIRST_RELEASE: Final = 14


async def complete_since(kv: KV) -> int:
    """Return the creation time from which the index is complete, or 0 if it is not."""
    registry = await kv.get(keys.REGISTRY)
    return int(encoding.decode(registry.value).get(FIELD, 0)) if registry else 0


async def choose_start(kv: KV, executors: Iterable[int], now_unix_ms: int) -> int:
    """Return the time for a registry that lacks one, or 0 if one of the `executors` writes no entries."""
    for number in executors:
        heartbeat = await kv.get(keys.heartbeat_key(number))
        if heartbeat is None or encoding.decode(heartbeat.value).get("release", 0) < FIRST_RELEASE:
            return 0
    # Another node's clock may be ahead of ours.
    newest = await UnionCursor(kv, map(keys.model_prefix, MODELS), keys.age(0)).next("")
    return max(now_unix_ms, keys.created_unix_ms(newest) if newest else 0) + 1
