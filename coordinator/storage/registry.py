"""Service discovery: finds the registered instances of a service in the store of this process."""

from __future__ import annotations

from typing import Final

from kvstore import ApiError, StateError, Store, split_stored
from kvstore.key_ranges import prefix_range
from kvstore.registry import instances_from, prefix_of

INSTANCES_MAX: Final = 1000
"""The most instances of a service that are read. Each call to the service reads all of them."""


async def addresses_of(store: Store, name: str) -> list[str]:
    """Return the addresses of the instances of a service, as this node knows them. Raises OSError."""
    try:
        found = await store.scan(*prefix_range(prefix_of(name)), INSTANCES_MAX)
    except (ApiError, StateError) as error:
        raise OSError(str(error)) from error
    instances = instances_from((key, split_stored(stored)[1]) for key, stored in found)
    return [instance.address for instance in instances]
