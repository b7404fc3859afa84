"""Watches, leases, locks and elections on five members that are killed, paused, cut off, restarted, or lose
their state, while history is compacted.

The run has parts of a minute. After each part the faults stop. Then everybody who waits for a lock must get
it, all leases must end, and each watch must have everything. One watch of all keys gives the past of the
store (tests.soak.changes), with which all the rest is compared:

* No watch has missed an event, got one twice, or in a wrong order.
* What was acknowledged happened, at the revision of the answer. What was refused did not. Reads fit.
* No lease has ended before its time, counted from when its client sent the last renewal. Its keys went in one
  revision.
* Whoever was told to have a lock was the first to ask for it at that revision, and nobody else had the same
  token. Writes that depend on a token happened only while its holder had the lock, and their tokens never
  fell.
* All members have the same hash.

    python -m tests.soak.watch_and_lock                       an hour
    python -m tests.soak.watch_and_lock --minutes 3 --seed 2
    python -m tests.soak.watch_and_lock --distant             three voters, far apart (topology.py)

The seed decides the actions, and the machine their timing. Exit status 1 at the first violation. The data are
then kept.
"""

import argparse
import asyncio
import random
import shutil
import sys
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from kvstore.client import Client, ClientError, Put, Txn, prefix_range
from tests.soak import common
from tests.soak.common import say
from tests.soak.topology import Topology
from tests.soak.watch_and_lock_clients import Candidate, Holder, Locker, Watch, Writer
from tests.soak.watch_and_lock_judge import DATA, LEASED, LOCKS, Judge, Told, compare
from tests.support.cluster import faults
from tests.support.cluster.cluster import HANG_S, LocalCluster, started, wait_until
from tests.support.cluster.judge import verify_equal_members
from tests.support.cluster.lagging_member import SMALL_LOG
from tests.support.cluster.links import FAULT_INJECTION

STRUCK_S: Final = (0.1, 6.0)
BETWEEN_S: Final = (0.0, 3.0)
COMPACT_S: Final = (0.5, 10.0)
BEHIND_MAX: Final = 500
"""Revisions that a compaction may leave."""
PROBLEMS_SHOWN: Final = 5
ALL: Final = b"\0"
WORKERS: Final = (Writer, Writer, Writer, Holder, Holder, Holder, *[Locker] * 4, *[Candidate] * 5)


class Faults:
    """Strikes as many members at a time as a majority can spare."""

    def __init__(self, cluster: LocalCluster, random_: random.Random, counts: Counter[str]) -> None:
        self._cluster = cluster
        self._random = random_
        self._counts = counts
        self._unharmed = set(range(len(cluster.members)))

    async def run(self, seconds: float) -> None:
        """Return when all members run again."""
        end_s = time.monotonic() + seconds
        await asyncio.gather(*(self._strike_until(end_s) for _ in range(len(self._cluster.members) // 2)))

    async def _strike_until(self, end_s: float) -> None:
        cluster = self._cluster
        kinds: dict[str, Callable[[int], Awaitable[None]]] = {
            "kill": lambda index: faults.kill(cluster, index, self._while_s()),
            "pause": lambda index: faults.pause(cluster, index, self._while_s()),
            "cut off": lambda index: faults.cut_off(cluster, index, self._while_s()),
            "restart": lambda index: faults.restart(cluster, index),
            "lose state": self._lose_state,
        }
        while time.monotonic() < end_s:
            await asyncio.sleep(self._random.uniform(*BETWEEN_S))
            index = self._random.choice(sorted(self._unharmed))
            self._unharmed.remove(index)
            kind = self._random.choice(("kill", "pause", *kinds))
            await kinds[kind](index)
            self._counts[f"fault: {kind}"] += 1
            if self._random.random() < 0.8:  # otherwise, the next fault comes while it recovers
                await cluster.wait_healthy([index])
            self._unharmed.add(index)

    def _while_s(self) -> float:
        return self._random.uniform(*STRUCK_S)

    async def _lose_state(self, index: int) -> None:
        """Remove the applied state. The log stays, so the member keeps its vote.

        If the log begins too late to make the state again, the member asks for a snapshot.
        """
        self._cluster.kill(index)
        shutil.rmtree(self._cluster.members[index].data_dir / "state", ignore_errors=True)
        self._cluster.start(index)


class Run:
    def __init__(self, cluster: LocalCluster, seed: int, topology: Topology) -> None:
        self._cluster = cluster
        self._seed = seed
        self._topology = topology
        self._random = random.Random(seed)
        self.told = Told()
        self.judge = Judge()
        spans = [(ALL, ALL)] * 3 + [prefix_range(prefix) for prefix in (DATA, LEASED, LOCKS[0])]
        spans.append((DATA + b"00", b""))
        self._watches = [
            Watch(cluster.endpoints, self.told, f"{seed}/watch/{number}", *span)
            for number, span in enumerate(spans)
        ]

    async def go(self, arguments: argparse.Namespace) -> dict[str, Any]:
        """Run one part after the other, and return the figures. Raises AssertionError."""
        watching = [asyncio.create_task(watch.run()) for watch in self._watches]

        async def part(number: int, seconds: float) -> str:
            before = Counter(self.told.counts)
            await self._part(number, seconds)
            for task in watching:
                assert not task.done(), task.exception()
            new = self.told.counts - before
            return ", ".join(f"{count} {name}" for name, count in sorted(new.items()))

        try:
            return await common.in_parts("watch_and_lock", arguments, part)
        finally:
            for task in watching:
                task.cancel()
            await asyncio.gather(*watching, return_exceptions=True)

    async def _part(self, number: int, seconds: float) -> None:
        name = f"{self._seed}/{number}"
        workers = [
            kind(self._cluster.endpoints, self.told, f"{name}/{place}") for place, kind in enumerate(WORKERS)
        ]
        tasks = {asyncio.create_task(worker.run()): worker for worker in workers}
        compacting = asyncio.create_task(self._compact())
        try:
            async with self._topology.changing_links(self._cluster):
                await Faults(self._cluster, random.Random(name), self.told.counts).run(seconds)
            await self._cluster.wait_healthy()
            await self._wait_for_work()
            for worker in workers:
                worker.is_stopping = True
            done, waiting = await asyncio.wait(tasks, timeout=HANG_S)
            for task in done:
                task.result()
            names = [type(tasks[task]).__name__ for task in waiting]
            assert not waiting, f"all members run, and these still wait for an answer: {names}"
        finally:
            for task in (compacting, *tasks):
                task.cancel()
            await asyncio.gather(compacting, *tasks, return_exceptions=True)
        await self._settle()

    async def _wait_for_work(self) -> None:
        """Return when clients have done each kind of work once more."""
        counts, before = self.told.counts, Counter(self.told.counts)

        async def is_done() -> bool:
            return all(counts[kind] > before[kind] for kind in ("events", "renewals", "guarded writes"))

        await wait_until(is_done, "clients are told of events, renew leases, and write with locks")

    async def _compact(self) -> None:
        """Compact again and again, but never what the first watch still needs."""
        async with Client(self._cluster.endpoints) as client:
            while True:
                await asyncio.sleep(self._random.uniform(*COMPACT_S))
                behind = self._random.choice((0, self._random.randrange(BEHIND_MAX)))
                revision = self._watches[0].needed - 1 - behind
                if revision > 1:
                    with suppress(ClientError):  # an earlier one went further, or nobody leads
                        await client.compact(revision)
                        self.told.counts["compactions"] += 1

    async def _settle(self) -> None:
        """Wait until all leases have ended and all watches have everything, and check it."""
        async with Client(self._cluster.endpoints) as client:

            async def ended() -> bool:
                return not await _answer(client.lease_list, "a member lists the leases")

            await wait_until(ended, "all leases end")
            last = Txn().then(*(Put(key) for key in (DATA + b"00", LEASED + b"end", LOCKS[0] + b"end")))
            revision = (await _answer(lambda: client.txn(last), "the last write")).header.revision

            async def told() -> bool:
                return all(watch.needed > revision for watch in self._watches)

            await wait_until(told, f"all watches are told of revision {revision}")
            found = await _answer(lambda: client.range(ALL, ALL, revision=revision), "a read of all keys")
        problems = list(compare(self.judge, self.told, self._watches, revision, found))
        for problem in problems[:PROBLEMS_SHOWN]:
            say(problem)
        assert not problems, f"{len(problems)} things are wrong"
        await verify_equal_members(self._cluster, revision)


async def _answer[T](call: Callable[[], Awaitable[T]], what: str) -> T:
    """Return the result of `call`, which must be safe to repeat: on a busy machine, an election may happen at
    any time."""

    async def answered() -> tuple[T] | None:
        with suppress(ClientError):
            return (await call(),)
        return None

    return (await wait_until(answered, what))[0]


async def soak(arguments: argparse.Namespace, directory: Path) -> dict[str, Any]:
    topology = Topology(arguments)
    flags = [*SMALL_LOG, *FAULT_INJECTION]
    with LocalCluster(directory, size=topology.size, extra_args=flags) as cluster:
        await started(cluster)
        run = Run(cluster, arguments.seed, topology)
        return {
            **await run.go(arguments),
            "revisions": run.judge.past.revision,
            "snapshots put in place": sum(
                member.log_path.read_bytes().count(b"by a snapshot") for member in cluster.members
            ),
            **dict(sorted(run.told.counts.items())),
            **topology.counts,
            "violations": 0,
        }


def main() -> int:
    parser = common.parser_of("watch_and_lock", __doc__)
    parser.add_argument("--minutes", type=float, default=60.0)
    parser.add_argument("--seed", type=int, default=1)
    Topology.add_option(parser)
    arguments = parser.parse_args()
    return common.run(arguments, "watch-and-lock", lambda directory: soak(arguments, directory))


if __name__ == "__main__":
    sys.exit(main())
