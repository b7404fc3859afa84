"""Asynchronous blocks that use a response, meet a refusal or a bug of their own, and are retried."""

import asyncio

from quorumlog import Coordinator, Tcc
from tests.compatibility.replays.applications._shop import URL, final_status, ledger, reporting, serve


async def buy(coordinator, gid, prices):
    async with coordinator.tcc(Tcc(gid=gid)) as tries:
        print("response:", await tries.call(f"{URL}/seat", payload={"amount": 1}))
        await tries.call(f"{URL}/pay", payload={"amount": prices["seat"]})


async def main():
    async with Coordinator() as coordinator:
        for gid, prices in [("costly", {"seat": 500}), ("costly", {"seat": 5}), ("buggy", {})]:
            try:
                with reporting(gid):
                    await buy(coordinator, gid, prices)
            except KeyError as error:
                print("no price for", error)
            print(await asyncio.to_thread(final_status, gid), sorted(ledger()))


serve()
asyncio.run(main())
