"""Which workflows' values a service hides from operators.

    quorumlog/tx/hidden/SERVICE    true or false for each function; for "", the default of the others

The setting belongs to the function, and outlives the workers that have announced it. So it also covers the
workflows that have ended, and those that no worker has seen yet.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from coordinator.storage import encoding, keys
from coordinator.storage.kv import KV, Write

FUNCTIONS_MAX: Final = 2_000
"""Beyond this many, the settings of all functions that are not announced give way to hiding them."""


async def is_hidden(kv: KV, service: str, function: str | None) -> bool:
    """Return whether a function's values are hidden. If it is not known, those of any function count."""
    item = await kv.get(_key(service))
    settings: dict[str, bool] = encoding.decode(item.value) if item else {}
    return any(settings.values()) if function is None else settings.get(function, settings.get("", False))


async def write_for(kv: KV, service: str, announced: Mapping[str, bool]) -> Write | None:
    """Return the write that stores what a worker has announced; None if that changes nothing."""
    item = await kv.get(_key(service))
    before: dict[str, bool] = encoding.decode(item.value) if item else {}
    after = {**before, **announced}
    if len(after) > FUNCTIONS_MAX:
        after = {"": True, **announced}
    if after == before:
        return None
    return Write({_key(service): item.revision if item else 0}, {_key(service): encoding.encode(after)})


def _key(service: str) -> str:
    return f"{keys.PREFIX}hidden/{keys.escape(service)}"
