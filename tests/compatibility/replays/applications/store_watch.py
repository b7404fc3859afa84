"""A cache lists its keys, and then watches for what it has missed, including the end of a lease."""

import asyncio

from kvstore.client import Client, Delete, Put, Txn
from tests.compatibility.replays.applications._store import ENDPOINTS


async def main():
    async with Client(ENDPOINTS, timeout_s=60) as client:
        await client.put("cache/a", "1")
        listed = await client.get_prefix("cache/")
        await client.txn(Txn().then(Delete("cache/a"), Put("cache/b", "1")))
        lease = await client.lease_grant(600)
        await client.put("cache/b", "2", lease=lease)
        await client.lease_revoke(lease)
        await client.put("cache/end")
        async for event in client.watch_prefix(
            "cache/", start_revision=listed.header.revision + 1, prev_kv=True
        ):
            print(event.kind, event.kv.key, event.kv.value, event.prev_kv and event.prev_kv.value)
            if event.kv.key == b"cache/end":
                break


asyncio.run(main())
