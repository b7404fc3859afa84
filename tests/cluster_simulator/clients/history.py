"""Runs the workers and watches, and gives what they were told to the judge of the long runs (tests/soak).

A watch of all keys gives the order of all writes. The history is linearizable if each answer fits that order
at its revision, and no call gets an older revision than one that had returned before it began.
"""

import asyncio
import sys
from contextlib import aclosing, suppress

from kvstore.client import ClientError, Put, Txn, prefix_range
from kvstore.mvcc.stubs import LARGE_BYTES_MIN
from tests.cluster_simulator.clients.workers import WORKERS, Guest, draw_watch_options
from tests.cluster_simulator.cluster import RECOVERY_S, eventually
from tests.cluster_simulator.world.loop import until
from tests.soak.watch_and_lock_clients import Watch
from tests.soak.watch_and_lock_judge import DATA, LEASED, Judge, Told, compare

ALL = b"\0"


class _WatchWithOptions(Watch):
    """Draws its options whenever it begins, and compares each previous value with the change before."""

    async def _events(self, client):
        options, last = draw_watch_options(self._random), {}
        events = client.watch(self.key, self.end, start_revision=self.needed, **options)
        async with aclosing(events):
            async for event in events:
                if event.kind in ("PUT", "DELETE"):
                    before, last[event.kv.key] = last.get(event.kv.key), event.kv
                    if before and event.prev_kv:
                        assert event.prev_kv == before, f"{event} follows {before}"
                    yield event


class _SteadyWatch(_WatchWithOptions):
    """Stays at its member, through restarts and snapshots."""

    stays = (sys.maxsize,)
    rests = 0


class _Witness(_SteadyWatch):
    """Must miss nothing, so it does not stay long at a member that may lag."""

    def _note(self, change):
        super()._note(change)
        if len(change.value or b"") >= LARGE_BYTES_MIN:
            self.large_values.append(change.value)

    async def _read(self, client, revisions):
        with suppress(TimeoutError):
            async with asyncio.timeout(3):
                await super()._read(client, revisions)


class _RestlessWatch(_WatchWithOptions):
    """Leaves often, and comes back late: often enough that a compaction overtakes it."""

    stays = (1, 3, 10, 30)
    rests = 0.02
    away_s_max = 4.0


class _Problems(list):
    """Ends the run at the first problem that a client finds by itself."""

    def append(self, problem):
        raise AssertionError(problem)


class History:
    def __init__(self, cluster):
        self._cluster, self._told = cluster, Told(_Problems(), cluster.counts)
        self._watches, self._workers = [], {}
        self._steady_watches = {}
        """By machine."""
        self._compaction, self._is_stopping = None, False

    async def start(self):
        cluster, enabled = self._cluster, self._cluster.settings.clients
        self._watch(_Witness, cluster.endpoints, ALL, ALL).large_values = cluster.large_values
        if "watches" in enabled:
            cluster.world.spawn(self._watch_at_each_voter())
            for span in prefix_range(DATA), prefix_range(LEASED), (DATA + b"00", b""):
                self._watch(_RestlessWatch, cluster.endpoints, *span)
            # This one overtakes the log, and so meets members that know less than it does.
            self._watch(_RestlessWatch, cluster.endpoints, *prefix_range(DATA)).away_s_max = 0
            self._compaction = cluster.world.spawn(self._keep_compacting())
        await asyncio.sleep(cluster.random.uniform(0, 1))
        for name in enabled:
            for number, kind in enumerate(WORKERS.get(name, ())):
                if kind is not Guest or cluster.settings.has_users:
                    worker = kind(cluster, self._told, number)
                    self._workers[worker] = cluster.spawn_client(worker.run(), near=worker.machine)

    async def _watch_at_each_voter(self):
        """A learner serves no watches."""
        while not self._is_stopping:
            for machine in self._cluster.health.voters:
                if machine not in self._steady_watches:
                    watch = self._watch(_SteadyWatch, [machine.endpoint], *prefix_range(DATA))
                    self._steady_watches[machine] = watch
            await asyncio.sleep(1)

    def _watch(self, kind, endpoints, key, end):
        watch = kind(endpoints, self._told, self._cluster.random.random(), key, end)
        watch.connect = self._cluster.client
        self._watches.append(watch)
        self._cluster.spawn_client(watch.run())
        return watch

    async def _keep_compacting(self):
        """Never compact what the witness still needs."""
        random = self._cluster.random
        async with self._cluster.client() as client:
            while True:
                await asyncio.sleep(random.uniform(0.2, 3))
                await self._cluster.may_write.wait()
                revision = self._watches[0].needed - 1 - random.choice((0, random.randrange(20)))
                with suppress(ClientError):  # an earlier one went further, or nobody leads
                    await client.compact(revision)
                    self._told.counts["compactions"] += 1

    def slow_down(self):
        for worker in self._workers:
            worker.rest_s = worker.random.uniform(0.5, 1.5)

    async def wait_until_idle(self):
        """Wait until all calls have ended and all watches have every event, without another write."""
        (witness, *others), voters = self._watches, self._cluster.health.voters
        unserved = [watch for machine, watch in self._steady_watches.items() if machine not in voters]
        await until(lambda: all(each.is_resting for each in self._workers), "waiting calls end", RECOVERY_S)
        await until(lambda: witness.needed > self._told.revision, "the witness catches up", RECOVERY_S)
        for watch in (each for each in others if each not in unserved):
            last = max((each.revision for each in witness.changes if watch.concerns(each)), default=0)
            await until(lambda watch=watch, last=last: watch.needed > last, "watches catch up", RECOVERY_S)

    def stop(self):
        self._is_stopping = True
        if self._compaction:
            self._compaction.cancel()
        for worker in self._workers:
            worker.is_stopping = True

    async def check(self):
        """Wait until all leases have ended and all watches have everything, and compare."""
        await until(lambda: all(task.done() for task in self._workers.values()), "clients finish", RECOVERY_S)
        found = await eventually(self._read_last_state, "the cluster comes to rest")
        revision, members = found.header.revision, await self._cluster.members()
        for machine, watch in self._steady_watches.items():
            if machine not in members:
                watch.gaps.append(range(watch.needed, sys.maxsize))
                watch.needed = sys.maxsize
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
