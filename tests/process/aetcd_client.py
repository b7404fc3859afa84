"""A program with aetcd, a client from PyPI: `python aetcd_client.py LOCK HOST PORT`.

It takes the lock LOCK and renews it. It prints the values of all keys that begin with "n", one on each line,
up to "last", and in the end whether it still has the lock. "interrupted" stands where its watch has failed,
and was begun again at the next revision: aetcd leaves that to its users.
"""

import asyncio
import sys
from contextlib import suppress

import aetcd

TTL_S = 60
"""Longer than a member needs for its start on a busy machine."""


async def renew(lock: aetcd.locks.Lock) -> None:
    while True:
        with suppress(aetcd.ClientError):
            await lock.refresh()
        await asyncio.sleep(1)


async def watch(client: aetcd.Client, start: int) -> None:
    while True:
        try:
            async for event in await client.watch_prefix(b"n", start_revision=start):
                print(event.kv.value.decode(), flush=True)
                if event.kv.value == b"last":
                    return
                start = event.kv.mod_revision + 1
        except aetcd.ClientError:
            print("interrupted", flush=True)
            await asyncio.sleep(0.1)


async def main(name: str, host: str, port: int) -> None:
    async with aetcd.Client(host, port) as client:
        lock = client.lock(name.encode(), ttl=TTL_S)
        assert await lock.acquire()
        print("locked", flush=True)
        renewing = asyncio.create_task(renew(lock))
        await watch(client, lock.revision + 1)
        renewing.cancel()
        renewed = await lock.refresh()
        print("kept" if renewed.TTL and await lock.is_acquired() else "lost", flush=True)


asyncio.run(main(sys.argv[1], sys.argv[2], int(sys.argv[3])))
