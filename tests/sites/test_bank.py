"""A bank on `transact` whose customers repeat a transfer until they are told that it is booked.

The second site is cut off, and then the main site is lost. Every confirmed transfer survives.
"""

import asyncio
from collections import Counter
from functools import partial
from random import Random

import pytest

from kvstore.client import ClientError, Put, Txn
from tests.cluster_simulator.world.loop import until
from tests.sites.cluster import ZONES, run_sites
from tests.sites.policies import FAIL

ACCOUNTS = [f"account/{number}" for number in range(6)]
BALANCE = 100


class Bank:
    def __init__(self):
        self.transfers = []
        self.confirmed = []
        self.errors = Counter()
        self.is_open = True

    async def serve(self, client, random):
        while self.is_open:
            number = len(self.transfers)
            self.transfers.append((*random.sample(ACCOUNTS, 2), random.randint(1, 9)))
            while not await self._request(client, number):
                pass
            self.confirmed.append(number)

    async def _request(self, client, number):
        try:
            await client.transact(partial(self._transfer, number), timeout_s=5)
        except FileExistsError:
            pass
        except ClientError as error:
            self.errors[type(error).__name__] += 1
            await asyncio.sleep(0.1)
            return False
        return True

    async def _transfer(self, number, tx):
        if await tx.get(f"receipt/{number}"):
            if number % 2:
                raise FileExistsError("booked before")
            return
        source, target, amount = self.transfers[number]
        for account, change in (source, -amount), (target, amount):
            tx.put(account, str(int((await tx.get(account)).value) + change))
        tx.put(f"receipt/{number}")

    async def confirms(self, count):
        wanted = len(self.confirmed) + count
        await until(lambda: len(self.confirmed) >= wanted, "more transfers are confirmed")

    async def check_books(self, client):
        receipts = {int(kv.key.removeprefix(b"receipt/")) for kv in await client.get_prefix("receipt/")}
        assert receipts == set(self.confirmed)
        balances = dict.fromkeys(ACCOUNTS, BALANCE)
        for source, target, amount in self.transfers:
            balances[source] -= amount
            balances[target] += amount
        assert {kv.key.decode(): int(kv.value) for kv in await client.get_prefix("account/")} == balances


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_a_failover_loses_no_confirmed_transfer(seed):
    async def work(sites):
        bank = Bank()
        async with sites.client() as first, sites.client(["n2", "n1", "n3"]) as second:
            await first.txn(Txn().then(*(Put(account, str(BALANCE)) for account in ACCOUNTS)))
            async with asyncio.TaskGroup() as tasks:
                for n, client in enumerate([first, second] * 2):
                    tasks.create_task(bank.serve(client, Random(seed * 10 + n)))
                await bank.confirms(10)
                sites.is_cut = True
                await asyncio.sleep(20)
                sites.kill(*ZONES)
                sites.is_cut = False
                sites.force_new_cluster("n3")
                sites.start("n3")
                await bank.confirms(10)
                bank.is_open = False
            await bank.check_books(first)
        assert bank.errors["PolicyUnmet"] and bank.errors["NothingWritten"]

    run_sites(FAIL, work, seed=seed)
