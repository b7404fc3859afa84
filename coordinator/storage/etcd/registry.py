"""Service discovery: finds the registered instances of a service in etcd."""

from __future__ import annotations

from coordinator.storage.registry import INSTANCES_MAX
from kvstore.client import Client, ClientError, prefix_range
from kvstore.registry import instances_from, prefix_of


async def addresses_of(client: Client, name: str) -> list[str]:
    """Return the addresses of the instances of a service, as a member of etcd knows them. Raises OSError."""
    try:
        found = await client.range(*prefix_range(prefix_of(name)), limit=INSTANCES_MAX, serializable=True)
    except ClientError as error:
        raise OSError(str(error)) from error
    return [instance.address for instance in instances_from((kv.key, kv.value) for kv in found)]
