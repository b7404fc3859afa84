"""A bank on `transact` keeps its total, and books each transfer once, under kills, partitions and an unmet
ack policy.

A transfer counts how often it was booked, but never checks that. So only the client prevents duplicates.
"""

import asyncio
from collections import Counter
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from functools import partial
from random import Random

import pytest

from kvstore.client import AckSettings, Client, ClientError, PolicyUnmet, Put, Txn
from tests.cluster_simulator.scripted import on_virtual_time
from tests.support.cluster.cluster import patiently, started, wait_until
from tests.support.cluster.cuts import apart

pytestmark = [pytest.mark.ours, pytest.mark.slow]

ACCOUNTS = [f"account/{number}" for number in range(6)]
BALANCE = 100
ALL_MEMBERS = AckSettings(replicas=2, wait_timeout_ms=200)
BOOKINGS = {"yes": {1}, "no": {0}, "unknown": {0, 1}}


class Bank:
    def __init__(self, client):
        self.client = client
        self.transfers = []
        self.applied = {}
        self.outcomes = Counter()
        self._is_open = True
        self._is_committing = asyncio.Event()

    @asynccontextmanager
    async def open(self, endpoints):
        """Run an auditor, and a teller with and one without sessions at each member. Then check the books."""
        await self.client.txn(Txn().then(*(Put(account, str(BALANCE)) for account in ACCOUNTS)))
        async with AsyncExitStack() as clients, asyncio.TaskGroup() as tasks:
            tasks.create_task(self._audit())
            for n in range(6):
                client = Client([*endpoints[n % 3 :], *endpoints[: n % 3]], timeout_s=3, exactly_once=n < 3)
                tasks.create_task(self._serve(await clients.enter_async_context(client), Random(n)))
            yield
            self._is_open = False
        await self._check_books()

    async def wait_for(self, outcome):
        wanted = self.outcomes[outcome] + 10

        async def has_happened():
            return self.outcomes[outcome] >= wanted

        await wait_until(has_happened, f"ten more transfers are {outcome}")

    async def wait_for_commit(self):
        """Return just after a teller has sent its writes."""
        self._is_committing.clear()
        await self._is_committing.wait()
        await asyncio.sleep(0.001)

    async def _transfer(self, number, tx):
        source, target, amount = self.transfers[number]
        keys = source, target, f"booked/{number}"
        found = await asyncio.gather(*map(tx.get, keys))
        for key, kv, change in zip(keys, found, (-amount, amount, 1), strict=True):
            tx.put(key, str((int(kv.value) if kv else 0) + change))
        self._is_committing.set()
        return number

    async def _serve(self, client, random):
        while self._is_open:
            number = len(self.transfers)
            self.transfers.append((*random.sample(ACCOUNTS, 2), random.randint(1, 9)))
            try:
                assert await client.transact(partial(self._transfer, number)) == number
                self.applied[number], outcome = "yes", "done"
            except ClientError as error:
                assert not isinstance(error, PolicyUnmet) or error.result == number
                self.applied[number], outcome = error.applied, type(error).__name__
            self.outcomes[outcome] += 1
            await asyncio.sleep(0.02)

    async def _audit(self):
        async def total(tx):
            return sum([int((await tx.get(account)).value) for account in ACCOUNTS])

        while self._is_open:
            with suppress(ClientError):
                assert await self.client.transact(total, read_only=True) == BALANCE * len(ACCOUNTS)
            await asyncio.sleep(0.1)

    async def _check_books(self):
        books = await patiently(lambda: self.client.get_prefix(""), "the books are read")
        found = Counter({kv.key.decode(): int(kv.value) for kv in books if kv.key.startswith((b"a", b"b"))})
        balances = dict.fromkeys(ACCOUNTS, BALANCE)
        for number, (source, target, amount) in enumerate(self.transfers):
            bookings = found[f"booked/{number}"]
            assert bookings in BOOKINGS[self.applied[number]], (number, self.applied[number])
            balances[source] -= bookings * amount
            balances[target] += bookings * amount
        assert {account: found[account] for account in ACCOUNTS} == balances


@on_virtual_time
async def test_on_simulated_machines(make_cluster):
    cluster = await started(make_cluster())
    async with Client(cluster.endpoints) as client, (bank := Bank(client)).open(cluster.endpoints):
        for _ in range(20):
            await bank.wait_for("done")
            leader = await cluster.leader()
            await bank.wait_for_commit()
            cluster.kill(leader)
            await bank.wait_for("done")
            cluster.start(leader)
            await cluster.wait_healthy()
            leader = await cluster.leader()
            await bank.wait_for_commit()
            cluster.cut(apart([[leader], cluster.others(leader)]))
            await cluster.leader(among=cluster.others(leader))
            await bank.wait_for("done")
            cluster.cut([])
            await cluster.wait_healthy()
            if bank.outcomes["OutcomeUnknown"] >= 3:
                break
        await patiently(lambda: client.ack_set(ALL_MEMBERS), "the policy is set")
        for _ in range(2):
            cluster.kill(leader := await cluster.leader())
            await bank.wait_for("PolicyUnmet")
            cluster.start(leader)
            await bank.wait_for("done")
    assert bank.outcomes["OutcomeUnknown"]


async def test_on_real_processes(quorumlog_cluster):
    cluster, endpoints = quorumlog_cluster, quorumlog_cluster.endpoints()
    async with Client(endpoints) as client, (bank := Bank(client)).open(endpoints):
        for outcome in "done", "PolicyUnmet":
            for fault in cluster.kill, cluster.isolate:
                await bank.wait_for("done")
                await asyncio.to_thread(fault, await asyncio.to_thread(cluster.leader))
                await bank.wait_for(outcome)
                await asyncio.to_thread(cluster.recover)
            await patiently(lambda: client.ack_set(ALL_MEMBERS), "the policy is set")
