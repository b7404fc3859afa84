"""Cuts the network of five members under load in many random ways, for an hour.

Each node has its own network (tests/support/cluster/netns.py), in which nftables drops packets
(tests/support/cluster/wires.py). The shapes of the cuts are: two halves, one node alone, no majority, one
direction only, a bridge, a ring, a chain, a partial mesh, links that fail and recover every 50 ms, and
members that are cut off one by one and return in another order. Some packets are lost, and some cuts isolate
the leader. In some cuts, a member is also killed (SIGKILL) and started again, or paused (SIGSTOP). Each
client stays with one member, even if that refuses.

The run has parts of one minute. In simple cuts, the members with a majority must continue: they must
acknowledge a given number of new writes before the cut ends. After each part, no member without a
majority may have answered a request sent during the cut (tests/support/cluster/cuts.py). All members must
serve, no acknowledged write may be lost, the history must be linearizable, and all members must have the same
hash.

    python -m tests.soak.partitions                       an hour
    python -m tests.soak.partitions --minutes 3 --seed 2
    python -m tests.soak.partitions --distant             three voters, far apart (topology.py)

The seed decides the actions, and the machine their timing. Exit status 1 at the first violation. The data
and the history of that part are then kept. Needs nft (nftables), and root or unprivileged user
namespaces.
"""

import argparse
import asyncio
import random
import sys
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Collection
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from quorumlog_cli.history.rpc import Rpc
from raft.testing.faults import partitions as shapes
from tests.soak import common
from tests.soak.topology import Topology
from tests.support.cluster.changing_members import ChangingCluster
from tests.support.cluster.cut_trial import CutTrial, KeptLoad, cut_cluster
from tests.support.cluster.cuts import Link, apart, one_way
from tests.support.cluster.netns import Namespaces, enter
from tests.support.cluster.trial import LOADED_WRITES, Fault, longest_s, write_ends_ns
from tests.support.cluster.wires import missing

CUT_S: Final = (0.5, 8.0)
BETWEEN_S: Final = (0.0, 3.0)
FLAP_S: Final = 0.05
FLAPPING_S: Final = (2.0, 6.0)
STEP_S: Final = (0.2, 1.5)
"""The time between two steps of a changing cut."""
LOSS_PERCENT: Final = (1.0, 30.0)
STRUCK_SHARE: Final = 0.4
"""The share of cuts in which a member is also killed or paused."""
LEADER_SHARE: Final = 0.5
"""The share of these in which that member led when the cut began."""


@dataclass(slots=True)
class Counts:
    """Counts of events that are reported but not judged."""

    shapes: Counter[str] = field(default_factory=Counter)
    struck: Counter[str] = field(default_factory=Counter)
    cut_s: float = 0.0
    longest_pause_s: float = 0.0
    """The longest time without an acknowledged write. Without a majority it is as long as the cut."""
    longest_until_on_s: float = 0.0
    """The longest time from a simple cut to the first acknowledgement of a write sent after it."""


class Partitions(CutTrial):
    def __init__(self, cluster: ChangingCluster, networks: Namespaces, seed: int, topology: Topology) -> None:
        super().__init__(cluster, networks)
        self._seed = seed
        self._topology = topology
        self._rng = random.Random(seed)
        self._load: KeptLoad | None = None
        self.counts = Counts()

    async def part(self, number: int, lasts_s: float) -> str:
        """Cut and heal the network for a while, and then check everything. Return a line about it."""
        self._rng = rng = random.Random(f"{self._seed}/{number}")
        before = Counter(self.counts.shapes)
        refused = self.judged.refused
        self._load = load = self.load(rng)
        async with load, self._topology.changing_links(self.cluster):
            end_s = time.monotonic() + lasts_s
            while time.monotonic() < end_s:
                await self._next()
                self.heal()
                await asyncio.sleep(rng.uniform(*BETWEEN_S))
            await self.settled()
            await load.wait_acknowledged(LOADED_WRITES, timeout_s=60.0)
        pause_s = longest_s(write_ends_ns(load))
        self.counts.longest_pause_s = max(self.counts.longest_pause_s, pause_s)
        await self.check()
        if number % 2 == 0:
            async with Rpc(self.cluster.members[rng.choice(self.nodes)].endpoint) as rpc:
                await common.compact(rpc, self.judge.revision)
        what = ", ".join(f"{count} {name}" for name, count in sorted((self.counts.shapes - before).items()))
        return (
            f"{load.acknowledged} writes, {self.judged.refused - refused} requests refused by who could not "
            f"answer, longest pause {pause_s:.2f} s: {what}"
        )

    # The cuts

    async def _next(self) -> None:
        happens: list[tuple[float, Callable[[], Awaitable[None]]]] = [
            (4, self._halves),
            (2, self._alone),
            (1, self._no_majority),
            (2, self._one_way),
            (4, self._partial_shape),
            (1.5, self._flapping),
            (1, self._swizzle),
            (1, self._loss),
            (2, self._whole),
        ]
        [chosen] = self._rng.choices([thing for _, thing in happens], [weight for weight, _ in happens])
        begin_s = time.monotonic()
        await chosen()
        self.counts.cut_s += time.monotonic() - begin_s

    def _shuffled(self) -> list[int]:
        return self._rng.sample(self.nodes, len(self.nodes))

    async def _leader(self) -> int:
        return await self.cluster.leader(timeout_s=60.0)

    async def _halves(self) -> None:
        """Two members and the rest. The leader may be on either side."""
        order = self._shuffled()
        await self._plain("halves", apart([set(order[:2]), set(order[2:])]))

    async def _alone(self) -> None:
        """One member alone, usually the leader."""
        alone = await self._leader() if self._rng.random() < 0.6 else self._rng.choice(self.nodes)
        await self._plain("alone", apart([{alone}, set(self.nodes) - {alone}]))

    async def _no_majority(self) -> None:
        order = self._shuffled()
        await self._hold("no majority", apart([set(order[first::3]) for first in range(3)]))

    async def _one_way(self) -> None:
        """One or two members are not heard or do not hear others. The leader is usually one of them."""
        some = {await self._leader()} if self._rng.random() < 0.6 else set(self._shuffled()[:2])
        rest = set(self.nodes) - some
        links = one_way(some, rest) if self._rng.random() < 0.5 else one_way(rest, some)
        await self._plain("one way", links)

    async def _partial_shape(self) -> None:
        name = self._rng.choice(sorted(shapes.SHAPES))
        await self._hold(name, shapes.SHAPES[name](self.nodes, self._rng))

    async def _flapping(self) -> None:
        """The same cut begins and ends so quickly that no member can detect it."""
        rng = self._rng
        order = self._shuffled()
        links = rng.choice(
            [
                apart([set(order[:2]), set(order[2:])]),
                apart([{order[0]}, set(order[1:])]),
                shapes.ring(self.nodes, rng),
                one_way({order[0]}, order[1:]),
            ]
        )
        self.counts.shapes["flapping"] += 1
        end_s = time.monotonic() + rng.uniform(*FLAPPING_S)
        while time.monotonic() < end_s:
            self.cut(() if self.wires.links_cut else links)
            await asyncio.sleep(FLAP_S)

    async def _swizzle(self) -> None:
        self.counts.shapes["swizzle"] += 1
        for _, links in shapes.swizzle(self.nodes, self._rng):
            self.cut(links)
            await asyncio.sleep(self._rng.uniform(*STEP_S))

    async def _loss(self) -> None:
        """All nodes lose packets. TCP sends them again after 0.2 s or more."""
        self.counts.shapes["loss"] += 1
        self.wires.lose(self._rng.uniform(*LOSS_PERCENT))
        await asyncio.sleep(self._rng.uniform(*CUT_S))

    async def _whole(self) -> None:
        """No cut, but a member is killed or paused."""
        await self._hold("none", (), is_struck=True)

    # One cut

    async def _plain(self, name: str, links: Collection[Link]) -> None:
        """A cut that leaves a majority whose members hear only each other. It must continue."""
        if self._rng.random() < STRUCK_SHARE:
            await self._hold(name, links, is_struck=True)
            return
        assert self._load is not None
        self.counts.shapes[name] += 1
        lasts_s = self._rng.uniform(*CUT_S)
        begin_s = time.monotonic()
        self.cut(links)
        until_on_s = await self.goes_on(self._load, self.may_answer())
        self.counts.longest_until_on_s = max(self.counts.longest_until_on_s, until_on_s)
        await asyncio.sleep(max(0.0, begin_s + lasts_s - time.monotonic()))

    async def _hold(self, name: str, links: Collection[Link], *, is_struck: bool | None = None) -> None:
        """A cut that must only be safe. `is_struck` says whether a member is also killed or paused; by
        default this is random."""
        rng = self._rng
        self.counts.shapes[name] += 1
        lasts_s = rng.uniform(*CUT_S)
        victim = await self._leader() if rng.random() < LEADER_SHARE else rng.choice(self.nodes)
        self.cut(links)
        if rng.random() < STRUCK_SHARE if is_struck is None else is_struck:
            fault = Fault(rng.choice(("kill", "pause")), victim)
            await self.strike(fault, rng.uniform(0.0, lasts_s / 2), rng.uniform(0.2, lasts_s))
            self.counts.struck[fault.kind] += 1
            self.counts.struck["leader"] += fault.hit_leader
        else:
            await asyncio.sleep(lasts_s)


def figures_of(trial: Partitions) -> dict[str, Any]:
    counts, judged = trial.counts, trial.judged
    return {
        **{f"cut:_{name}": count for name, count in sorted(counts.shapes.items())},
        **{f"struck_in_a_cut:_{name}": count for name, count in sorted(counts.struck.items())},
        "seconds_cut": round(counts.cut_s, 1),
        "writes_acknowledged_in_a_cut": judged.writes_answered,
        "answers_in_a_cut_by_who_could": judged.answered,
        "requests_refused_by_who_could_not": judged.refused,
        "answers_by_who_could_not": len(judged.forbidden),
        "longest_pause_of_writes": f"{counts.longest_pause_s:.2f} s",
        "longest_from_a_plain_cut_to_a_write": f"{counts.longest_until_on_s:.2f} s",
        "snapshots_put_in_place": trial.said(b"by a snapshot"),
        **{f"said:_{words}": count for words, count in trial.words.most_common(12)},
    }


async def soak(arguments: argparse.Namespace, directory: Path) -> dict[str, Any]:
    topology = Topology(arguments)
    with cut_cluster(
        directory,
        size=topology.size,
        flags=topology.flags,
        make=lambda cluster, networks: Partitions(cluster, networks, arguments.seed, topology),
    ) as trial:
        await trial.begin()
        figures = await common.in_parts("partitions", arguments, trial.part, trial.judge)
        return figures | figures_of(trial) | topology.counts


def main() -> int:
    parser = common.parser_of("partitions", __doc__)
    parser.add_argument("--minutes", type=float, default=60.0)
    parser.add_argument("--seed", type=int, default=1)
    Topology.add_option(parser)
    arguments = parser.parse_args()
    if lacking := missing():
        parser.error(lacking)
    enter()
    return common.run(arguments, "partitions", lambda directory: soak(arguments, directory))


if __name__ == "__main__":
    sys.exit(main())
