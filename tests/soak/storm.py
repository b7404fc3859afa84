"""Injects random faults into five members under load, for an hour.

One or two members at a time are killed (SIGKILL) and started again, paused (SIGSTOP) or cut off. Members
are also restarted, the leader transfers its role, and the membership changes, even during a fault. Each
node has its own network (tests/support/cluster/netns.py). The members without a fault are always a majority.
But one of them may have just restarted and be behind, and then writes wait until a fault ends.

The run has parts of one minute. After each part, all members must serve, no acknowledged write may be
lost, the history must be linearizable, and all members must have the same hash. The first member is never
killed, stopped or removed, and its memory must not grow.

    python -m tests.soak.storm                       an hour
    python -m tests.soak.storm --minutes 3 --seed 2
    python -m tests.soak.storm --distant             three voters, far apart (topology.py)

The seed decides the actions, and the machine their timing. Exit status 1 at the first violation. The data
and the history of that part are then kept. Needs root or unprivileged user namespaces.
"""

import argparse
import asyncio
import os
import random
import sys
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any, Final

import grpc.aio

from kvstore.pb import rpc_pb2
from quorumlog_cli.history.rpc import Rpc
from tests.soak import common
from tests.soak.common import MB, Memory, say
from tests.soak.topology import Topology
from tests.support.cluster import faults
from tests.support.cluster.changing_members import ChangingCluster
from tests.support.cluster.cluster import patiently, started
from tests.support.cluster.netns import Namespaces, enter, missing
from tests.support.cluster.trial import (
    FAULTS,
    LOADED_WRITES,
    Fault,
    Trial,
    changing_cluster,
    longest_s,
    write_ends_ns,
)
from tests.support.cluster.workload import BulkyLoad

SIZE_MAX: Final = 7
SIZE_MIN: Final = 3

VETERAN: Final = 0
LIVES_SHOWN: Final = 5

STRUCK_S: Final = (0.2, 5.0)
BETWEEN_S: Final = (0.0, 2.0)

WARM_WRITES: Final = 12_000
"""About this many writes fill the 64 MiB of entries that a process caches. Its memory is compared from
then on. Installing a snapshot empties that cache, so the count begins again."""
INSTALLED: Final = b"by a snapshot"
"""In a member's log, once for each snapshot that it has installed."""
COMPARED_PARTS: Final = 3
"""The smallest value of this many parts counts, both then and at the end, because the last requests may
still hold memory."""
TRIM_BYTES: Final = 262_144
"""Without this setting, glibc keeps freed memory at the end of each arena, up to twice the size of the
largest block ever freed. In a run of an hour, a burst of requests made a member 14 MB larger, and it
stayed so: its arenas held 30 MB, of which 2 MB were in use. This run must measure the memory that a
member needs now."""
GROWTH_MAX: Final = 1.25
GROWTH_MB_MIN: Final = 20
"""A member may then grow by a quarter of its private memory, plus this amount."""


class Lives:
    """The memory of each warm process at the end of each part. A restart begins a new life."""

    def __init__(self) -> None:
        self._of: dict[int, list[int]] = {}
        self._writes: dict[tuple[int, int], int] = {}
        """The writes since a cache was last empty, by process id and number of installed snapshots."""
        self.names: dict[int, str] = {}

    def look(self, cluster: ChangingCluster, writes: int) -> tuple[int, int]:
        """Measure all members after a part with so many writes. Return the highest value and that of the
        first member, in bytes."""
        now = {}
        for index in cluster.present:
            member = cluster.members[index]
            now[member.pid] = Memory.of(member).anonymous
            self.names[member.pid] = member.name
            cache = (member.pid, member.log_path.read_bytes().count(INSTALLED))
            # A new cache may have missed most of this part.
            self._writes[cache] = self._writes[cache] + writes if cache in self._writes else 0
            if self._writes[cache] >= WARM_WRITES:
                self._of.setdefault(member.pid, []).append(now[member.pid])
        return max(now.values()), now[cluster.members[VETERAN].pid]

    def growths(self) -> list[tuple[str, int, int, int]]:
        """Return for each long enough life: name, parts, bytes when the caches were full, and bytes at
        the end."""
        found = []
        for pid, sizes in self._of.items():
            if len(sizes) >= 2 * COMPARED_PARTS:
                warm, end = sizes[:COMPARED_PARTS], sizes[-COMPARED_PARTS:]
                found.append((self.names[pid], len(sizes), min(warm), min(end)))
        return sorted(found, key=lambda one: -one[1])


class Storm(Trial):
    def __init__(self, cluster: ChangingCluster, networks: Namespaces, seed: int, topology: Topology) -> None:
        super().__init__(cluster, networks)
        self._seed = seed
        self._topology = topology
        self._rng = random.Random(seed)
        self._load: BulkyLoad | None = None
        self._learners: list[int] = []
        self.happened: Counter[str] = Counter()
        self.lives = Lives()
        self.longest_pause_s = 0.0

    async def part(self, number: int, lasts_s: float) -> str:
        """Inject faults for a while, and then check everything. Return a line about it."""
        self._rng = random.Random(f"{self._seed}/{number}")
        before = Counter(self.happened)
        self._load = load = self.load(self._rng)
        load.moves_on = not self._topology.is_distant  # or clients would gather at the healthiest member
        async with load, self._topology.changing_links(self._cluster):
            end_s = time.monotonic() + lasts_s
            while time.monotonic() < end_s:
                await self._next()
            await self.settled(self._learners)
            await load.wait_acknowledged(LOADED_WRITES, timeout_s=60.0)
        pause_s = longest_s(write_ends_ns(load))
        self.longest_pause_s = max(self.longest_pause_s, pause_s)
        await self.check(self._learners)
        await self.say_it_again()
        if number % 2 == 0:
            # Only voters compact.
            async with Rpc(self._cluster.members[self._rng.choice(self._voters())].endpoint) as rpc:
                await self._compact(rpc)
        most, veteran = self.lives.look(self._cluster, load.acknowledged)
        what = ", ".join(f"{count} {name}" for name, count in sorted((self.happened - before).items()))
        return (
            f"{len(self._cluster.present)} members, {load.acknowledged} writes, "
            f"longest pause {pause_s:.2f} s, {veteran / MB:.0f} MB of the first member, "
            f"{most / MB:.0f} MB at most: {what}"
        )

    async def _compact(self, rpc: Rpc) -> None:
        try:
            await patiently(lambda: common.compact(rpc, self.judge.revision), "the history is compacted")
        except grpc.aio.AioRpcError as error:
            if (
                error.code() != grpc.StatusCode.OUT_OF_RANGE
            ):  # an earlier attempt without an answer has done it
                raise

    # The faults and changes

    async def _next(self) -> None:
        rng = self._rng
        things: list[tuple[float, Callable[[], Awaitable[None]]]] = [
            (6, self._harm),
            (2, self._restart),
            (2, self._transfer),
            (1.5, self._change),
            (1.5, self._change_under_fault),
        ]
        [happens] = rng.choices([thing for _, thing in things], [weight for weight, _ in things])
        await (self._change() if self._has_extra_voter() else happens())
        await asyncio.sleep(rng.uniform(*BETWEEN_S))

    def _mortals(self) -> list[int]:
        return [index for index in self._cluster.present if index != VETERAN]

    def _victim(self) -> Fault:
        kind = self._rng.choice(FAULTS)
        return Fault(kind, self._rng.choice(self._mortals() if kind == "kill" else self._cluster.present))

    def _voters(self) -> list[int]:
        return [index for index in self._cluster.present if index not in self._learners]

    def _has_extra_voter(self) -> bool:
        """A distant cluster returns to three voters at once."""
        return self._topology.is_distant and len(self._voters()) > self._topology.size

    async def _harm(self) -> None:
        """Inject a fault into one member, or into as many as a majority can spare."""
        rng = self._rng
        spare = (len(self._voters()) - 1) // 2
        count = min(rng.choice((1, 1, 2)), spare)
        chosen = list({fault.victim: fault for fault in (self._victim() for _ in range(count))}.values())
        await asyncio.gather(
            *(self.strike(fault, rng.uniform(0, 0.5), rng.uniform(*STRUCK_S)) for fault in chosen)
        )
        for fault in chosen:
            self.happened[fault.kind] += 1
            self.happened["leader struck"] += fault.hit_leader

    async def _restart(self) -> None:
        await faults.restart(self._cluster, self._rng.choice(self._mortals()))
        self.happened["restart"] += 1

    async def _transfer(self) -> None:
        """Transfer the leadership to a random voter. It may have just had a fault and be behind."""
        cluster = self._cluster
        leader = await cluster.leader(timeout_s=60.0)
        others = [index for index in self._voters() if index != leader]
        request = rpc_pb2.MoveLeaderRequest(targetID=cluster.ids[self._rng.choice(others)])
        async with Rpc(cluster.members[leader].endpoint) as rpc:
            try:
                await rpc.start("Maintenance/MoveLeader", request, rpc_pb2.MoveLeaderResponse.FromString)
            except grpc.aio.AioRpcError as error:
                self.happened[f"transfer refused ({error.code().name})"] += 1
            else:
                self.happened["transfer"] += 1

    async def _change(self, struck: Fault | None = None) -> None:
        """Change the membership back towards the initial one."""
        cluster, rng = self._cluster, self._rng
        assert self._load is not None
        voters = self._voters()
        may: list[Callable[[], Awaitable[int | None]]] = [self._replace]
        if self._learners:
            may += [self._promote] * 2
        elif len(voters) < SIZE_MAX:
            may += [self._add_learner, self._add_voter]
        size = self._topology.size
        if self._has_extra_voter():
            may = [self._remove]
        elif len(voters) > SIZE_MIN and (rng.random() < 0.2 or len(voters) >= size):
            may += [self._remove] * (2 if len(voters) > size else 1)
        struck = struck or Fault("none", -1)
        striking = asyncio.create_task(self.strike(struck, rng.uniform(0, 0.5), rng.uniform(*STRUCK_S)))
        try:
            old = await rng.choice(may)()
        finally:
            self._load.use(cluster.present)
            await striking
        if old is not None:
            await self.see_out(old, struck)
        self.happened["change" if struck.kind == "none" else "change under fault"] += 1
        await self.settled(self._learners)

    async def _change_under_fault(self) -> None:
        await self._change(self._victim())

    async def _add_learner(self) -> None:
        index = await self._cluster.add(is_learner=True)
        self._learners.append(index)
        self._cluster.start(index)

    async def _add_voter(self) -> None:
        self._cluster.start(await self._cluster.add())

    async def _promote(self) -> None:
        await self._cluster.promote(self._learners[0])
        self._learners.pop()

    async def _replace(self) -> int:
        """Replace a member, and return the old one."""
        old = self._rng.choice([index for index in self._voters() if index != VETERAN])
        self._cluster.start(await self._cluster.replace(old))
        return old

    async def _remove(self) -> int:
        old = self._rng.choice([index for index in self._voters() if index != VETERAN])
        await self._cluster.remove(old)
        return old


def figures_of(storm: Storm, cluster: ChangingCluster) -> dict[str, Any]:
    growths = storm.lives.growths()
    figures: dict[str, Any] = {f"happened:_{name}": count for name, count in sorted(storm.happened.items())}
    for name, parts_lived, warm, end in growths[:LIVES_SHOWN]:
        figures[f"memory_of_{name},_{parts_lived}_parts"] = (
            f"{warm / MB:.0f} MB when warm, {end / MB:.0f} MB then"
        )
    return figures | {
        "refused_changes": sum(cluster.outcomes.refused.values()),
        "changes_of_unknown_outcome": sum(cluster.outcomes.unknown.values()),
        "longest_pause_of_writes": f"{storm.longest_pause_s:.2f} s",
        "snapshots_put_in_place": storm.said(INSTALLED),
        "ids_used": len(cluster.ids_ever),
    }


def verify_memory(storm: Storm) -> None:
    """Raise AssertionError if a long-running member has grown since its caches were full."""
    for name, parts, warm, end in storm.lives.growths():
        grown = end - warm
        assert end <= warm * GROWTH_MAX or grown <= GROWTH_MB_MIN * MB, (
            f"{name} had {warm / MB:.0f} MB of its own when it was warm, and after {parts} parts "
            f"{end / MB:.0f} MB"
        )


async def soak(arguments: argparse.Namespace, directory: Path) -> dict[str, Any]:
    topology = Topology(arguments)
    with changing_cluster(
        directory,
        seed=arguments.seed,
        size=topology.size,
        flags=topology.flags,
        heartbeat_ms=100,
        election_ms=1000,
    ) as (
        cluster,
        networks,
    ):
        storm = Storm(cluster, networks, arguments.seed, topology)
        await started(cluster)
        await cluster.learn_ids()
        figures = await common.in_parts("storm", arguments, storm.part, storm.judge)
        figures |= figures_of(storm, cluster) | topology.counts
        try:
            verify_memory(storm)
        except AssertionError:
            say(f"all but the memory is as it should be: {figures}")
            raise
        return figures


def main() -> int:
    parser = common.parser_of("storm", __doc__)
    parser.add_argument("--minutes", type=float, default=60.0)
    parser.add_argument("--seed", type=int, default=1)
    Topology.add_option(parser)
    arguments = parser.parse_args()
    if lacking := missing():
        parser.error(lacking)
    os.environ["MALLOC_TRIM_THRESHOLD_"] = str(TRIM_BYTES)
    enter()
    return common.run(arguments, "storm", lambda directory: soak(arguments, directory))


if __name__ == "__main__":
    sys.exit(main())
