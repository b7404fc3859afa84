"""Service discovery: finds the registered instances of a service in etcd."""

from __future__ import annotations

from coordinator.storage.registry import INSTANCES_MAX, REGISTRATIONS_BYTES_MAX, layout_of
from kvstore.client import Client, ClientError


def registry_client(client: Client) -> Client:
    """Return a new client for `addresses_of`. etcd cannot limit a range in bytes, so the client does."""
    return client.elsewhere(client.endpoints, response_bytes_max=REGISTRATIONS_BYTES_MAX)


async def addresses_of(client: Client, name: str) -> list[str]:
    """Return the addresses of the instances of a service, as a member of etcd knows them. Raises OSError."""
    start, end, read = layout_of(name)
    try:
        found = await client.range(start, end, limit=INSTANCES_MAX, serializable=True)
    except ClientError as error:
        raise OSError(str(error)) from error
    return read((kv.key, kv.value) for kv in found)
