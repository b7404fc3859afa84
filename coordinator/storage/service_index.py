"""The time from which the index by service has every transaction that belongs to a service.

Releases up to 0.13.0 wrote no entries, so a search scans the transactions that are older. The time is the
field `services_since` of the executor registry. The first executor that writes the registry without finding
that field sets it.
"""

from typing import Final

from coordinator.models import MODELS
from coordinator.storage import encoding, keys
from coordinator.storage.index_cursors import UnionCursor
from coordinator.storage.kv import KV

FIELD: Final = "services_since"


async def complete_since(kv: KV) -> int:
    """Return the creation time from which the index is complete, or 0 if it is not."""
    registry = await kv.get(keys.REGISTRY)
    return int(encoding.decode(registry.value).get(FIELD, 0)) if registry else 0


async def choose_start(kv: KV, now_unix_ms: int) -> int:
    """Return the time for a registry that lacks one."""
    # Another node's clock may be ahead of ours.
    newest = await UnionCursor(kv, map(keys.model_prefix, MODELS), keys.age(0)).next("")
    return max(now_unix_ms, keys.created_unix_ms(newest) if newest else 0) + 1
