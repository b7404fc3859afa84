"""The clients and the judge of the long runs (tests/soak), tuned for runs of a minute.

A watch of all keys gives the order of all writes. The history is linearizable if each answer fits that order
at its revision, and no call gets an older revision than one that had returned before it began.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress

from kvstore.client import ClientError, LeaseLost, Put, Txn, prefix_range
from tests.cluster_simulator.cluster import RECOVERY_S, eventually
from tests.cluster_simulator.world.loop import until
from tests.soak.watch_and_lock_clients import TTLS_S, Holder, Locker, Watch, Worker, Writer
from tests.soak.watch_and_lock_judge import DATA, LEASED, Judge, Told, compare

ALL = b"\0"


class _Witness(Watch):
    """Must miss nothing, so it does not stay long at a member that may lag."""

    stays = (10**9,)
    rests = 0

    async def _read(self, client, revisions):
        with suppress(TimeoutError):
            async with asyncio.timeout(3):
                await super()._read(client, revisions)


class _RestlessWatch(Watch):
    """Leaves often, and comes back late: often enough that a compaction overtakes it."""

    stays = (1, 3, 10, 30)
    rests = 0.02
    away_s_max = 4.0


class _LateHolder(Holder):
    """Often renews its lease when a leader is just about to end it."""

    def pause_s(self, ttl_s):
        return ttl_s + self.random.uniform(0, 1.2) if self.random.random() < 0.7 else super().pause_s(ttl_s)


class _LongLocker(Worker):
    """Holds a lock through outages, as long as it can, or dies."""

    async def work(self, client):
        name, inside = b"long", self.told.inside
        with suppress(LeaseLost):
            async with client.lock(name, ttl_s=self.random.choice(TTLS_S)) as lock:
                assert name not in inside, f"{lock.token} has the lock, and {inside[name]} too"
                inside[name] = lock.token
                self.told.counts["locks taken"] += 1
                try:
                    await asyncio.sleep(0 if self.is_stopping else self.random.uniform(0, 10))
                finally:
                    del inside[name]
                if self.random.random() < 0.5:
                    lock.abandon()  # as if its process had been killed


WORKERS = {"leases": (_LateHolder,) * 3, "locks": (Locker,) * 2, "long locks": (_LongLocker,) * 2}


class History:
    def __init__(self, cluster):
        self._cluster, self._told = cluster, Told(counts=cluster.counts)
        self._watches, self._workers = [], {}
        self._compaction = None

    async def start(self):
        cluster, enabled = self._cluster, self._cluster.settings.clients
        self._watch(_Witness, ALL, ALL)
        for machine in cluster.machines:
            self._work(Writer, [machine.endpoint])
        self._work(Writer, cluster.endpoints)
        if "watches" in enabled:
            for span in prefix_range(DATA), prefix_range(LEASED), (DATA + b"00", b""):
                self._watch(_RestlessWatch, *span)
            self._compaction = cluster.world.spawn(self._keep_compacting())
        await asyncio.sleep(cluster.random.uniform(0, 2))
        for name in enabled:
            for kind in WORKERS.get(name, ()):
                self._work(kind, cluster.endpoints)

    def _watch(self, kind, key, end):
        watch = kind(self._cluster.endpoints, self._told, self._cluster.random.random(), key, end)
        watch.connect = self._cluster.client
        self._watches.append(watch)
        self._cluster.world.spawn(watch.run())

    def _work(self, kind, endpoints):
        worker = kind(endpoints, self._told, self._cluster.random.random())
        worker.connect, worker.rest_s = self._cluster.client, worker.random.uniform(0.3, 1.5)
        self._workers[worker] = self._cluster.world.spawn(worker.run())

    async def _keep_compacting(self):
        """Never compact what the witness still needs."""
        random = self._cluster.random
        async with self._cluster.client() as client:
            while True:
                await asyncio.sleep(random.uniform(0.2, 3))
                revision = self._watches[0].needed - 1 - random.choice((0, random.randrange(20)))
                with suppress(ClientError):  # an earlier one went further, or nobody leads
                    await client.compact(revision)
                    self._told.counts["compactions"] += 1

    def stop(self):
        if self._compaction:
            self._compaction.cancel()
        for worker in self._workers:
            worker.is_stopping = True

    async def check(self):
        """Wait until all leases have ended and all watches have everything, and compare."""
        await until(lambda: all(task.done() for task in self._workers.values()), "clients finish", RECOVERY_S)
        found = await eventually(self._read_last_state, "the cluster comes to rest")
        revision = found.header.revision
        await until(
            lambda: all(each.needed > revision for each in self._watches), "no event is lost", RECOVERY_S
        )
        for problem in compare(Judge(), self._told, self._watches, revision, found):
            raise AssertionError(problem)
        await eventually(self._compare_members, "all members have the same data")

    async def _read_last_state(self):
        async with self._cluster.client() as client:
            assert not await client.lease_list(), "a lease does not end"
            found = await client.range(ALL, ALL)
            await client.txn(Txn().then(*map(Put, (DATA + b"00", LEASED + b"end"))))  # each watch gets this
            return found

    async def _compare_members(self):
        revision, copies, hashes = 0, set(), set()
        for machine, member in (await self._cluster.members()).items():
            async with self._cluster.client([machine.endpoint]) as client:
                found = await client.range(ALL, ALL, revision=revision, serializable=True)
                revision = revision or found.header.revision
                copies.add(found.kvs)
                if not member.is_learner:  # the hash also covers former values
                    hashes.add((await client.hash_kv(machine.endpoint, revision=revision)).hash)
            assert len(copies) == 1 and len(hashes) <= 1, f"{machine.name} differs"
