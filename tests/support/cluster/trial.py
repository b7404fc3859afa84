"""A trial: members that come and go under load, with a fault of one or two of them at a time.

Each member has its own network, so it can also be cut off.
"""

import asyncio
import random
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from typing import Final, Literal

from kvstore.checking.history import Range
from tests.support.cluster import faults
from tests.support.cluster.changing_members import ChangingCluster
from tests.support.cluster.cluster import Place
from tests.support.cluster.judge import Judge
from tests.support.cluster.netns import Namespaces
from tests.support.cluster.workload import BulkyLoad

SMALL_LOG: Final = (
    *("--log-bytes-max", "3000000", "--log-segment-bytes", "262144"),
    *("--state-flush-bytes", "65536"),
)
"""The log keeps a few seconds of the load. A new member then needs a snapshot, and has enough time to
install it: a snapshot that takes longer than twice the log is wasted."""

FaultKind = Literal["kill", "pause", "cut", "cut_off_peers", "none"]
FAULTS: Final[tuple[FaultKind, ...]] = ("kill", "pause", "cut", "cut_off_peers")

HEALTHY_S_MAX: Final = 60.0
REMOVED_S_MAX: Final = 60.0
LOADED_WRITES: Final = 50


@dataclass(slots=True)
class Fault:
    kind: FaultKind
    victim: int
    hit_leader: bool = False


@contextmanager
def changing_cluster(
    directory: Path, *, seed: int, size: int, heartbeat_ms: int, election_ms: int, flags: Sequence[str] = ()
) -> Iterator[tuple[ChangingCluster, Namespaces]]:
    """Make a cluster in which each member has its own network. It is not started."""
    with Namespaces(directory / "networks") as networks:

        def place(index: int) -> Place:
            assert networks.add() == index
            return Place(
                networks.address(index, "clients"), networks.address(index, "peers"), networks.prefix(index)
            )

        with ChangingCluster(
            directory,
            seed=seed,
            size=size,
            heartbeat_ms=heartbeat_ms,
            election_ms=election_ms,
            extra_args=[*SMALL_LOG, "--insecure", *flags],
            place=place,
        ) as cluster:
            yield cluster, networks


class Trial:
    def __init__(self, cluster: ChangingCluster, networks: Namespaces) -> None:
        self._cluster = cluster
        self._networks = networks
        self._leaving: list[int] = []
        self.judge = Judge(cluster)
        self.removed: Counter[str] = Counter()
        """The ways in which removed members learned of their removal."""

    def load(self, rng: random.Random) -> BulkyLoad:
        """Return clients for one part. They do not run yet."""
        return BulkyLoad(
            self._cluster,
            clients=6,
            seed=rng.getrandbits(32),
            timeout_s=1.5,
            members=self._cluster.present,
            history=self.judge.history,
        )

    async def strike(self, fault: Fault, delay_s: float, lasts_s: float) -> None:
        """Inject a fault into a member for a while."""
        if fault.kind == "none":
            return
        cluster, index = self._cluster, fault.victim
        member = cluster.members[index]
        await asyncio.sleep(delay_s)
        if not member.is_running:
            return  # it was removed and has already ended
        claim = await cluster._claim(index)
        fault.hit_leader = claim is not None
        if not member.is_running:
            return
        if fault.kind == "kill":
            await faults.kill(cluster, index, lasts_s)
        elif fault.kind == "pause":
            await faults.pause(cluster, index, lasts_s)
        else:
            self._networks.cut(index, ["peers"] if fault.kind == "cut_off_peers" else ["peers", "clients"])
            await asyncio.sleep(lasts_s)
            self._networks.heal(index)

    async def see_out(self, old: int, fault: Fault) -> None:
        """Wait until a removed member ends by itself, if it still runs."""
        if self._cluster.members[old].process is None:
            self.removed["was lost before"] += 1
            return
        await self._cluster.wait_removed(old, timeout_s=REMOVED_S_MAX)
        how = f"after a {fault.kind}" if fault.victim == old and fault.kind != "none" else "at once"
        self.removed[how] += 1
        self._leaving.append(old)

    async def settled(self, learners: Sequence[int] = ()) -> None:
        """Return when all members serve again. Learners may not serve, but must answer."""
        voters = [index for index in self._cluster.present if index not in learners]
        await self._cluster.wait_healthy(voters, timeout_s=HEALTHY_S_MAX)
        for index in learners:
            await self._cluster.wait_answering(index, as_learner=True)

    async def say_it_again(self) -> None:
        """Start a removed member again, and check that it reports its removal again. It is not used
        afterwards."""
        cluster = self._cluster
        for index in self._leaving:
            cluster.start(index)
            await cluster.wait_removed(index, timeout_s=REMOVED_S_MAX)
            cluster.wipe(index)
            self._networks.remove(index)
        self._leaving = []

    async def check(self, learners: Sequence[int] = ()) -> None:
        """Check the answers to clients, the data and the list of the members. Raises AssertionError."""
        cluster = self._cluster
        voters = [index for index in cluster.present if index not in learners]
        await self.judge.check(voters, learners)
        listed = await cluster.listed()
        assert set(listed) == set(cluster.ids.values()), f"{listed} are members, and not {cluster.ids}"

    def said(self, text: bytes) -> int:
        """Return how often the members printed `text`, including removed ones."""
        return sum(one.log_path.read_bytes().count(text) for one in self._cluster.members)


def _any(earlier: int, later: int) -> bool:
    return True


def longest_s(ends_ns: Sequence[int], is_in: Callable[[int, int], bool] = _any) -> float:
    """Return the longest pause between the sorted times `ends_ns` that `is_in` accepts."""
    return (
        max((later - earlier for earlier, later in pairwise(ends_ns) if is_in(earlier, later)), default=0)
        / 1e9
    )


def write_ends_ns(load: BulkyLoad) -> list[int]:
    """Return the times at which writes were acknowledged."""
    return sorted(
        one.return_ns
        for one in load.history.operations
        if one.outcome == "ok" and one.return_ns is not None and not isinstance(one.request, Range)
    )
