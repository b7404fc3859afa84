"""A trial of fixed members in a network that is cut, with its clients and the checks for each cut.

All cuts work in the same way. Clients send requests all the time, each to one member only. The network is
cut. Members with a majority must continue. The others get requests too, and their answers are recorded.
Then the network heals and all members serve again. Finally, no member may have answered that could not
(cuts.py), the history must be linearizable, no acknowledged write may be lost, and all members must have
the same hash.
"""

import asyncio
import random
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path

from kvstore.checking.history import Operation, Put, Range
from quorumlog_cli.history.rpc import ALL, Rpc
from tests.support.cluster.changing_members import ChangingCluster
from tests.support.cluster.cluster import wait_until
from tests.support.cluster.cuts import Cuts, Judgement, Link, able, judge
from tests.support.cluster.netns import Namespaces
from tests.support.cluster.operations import perform
from tests.support.cluster.trial import Trial, changing_cluster
from tests.support.cluster.wires import Wires
from tests.support.cluster.workload import BulkyLoad

GOES_ON_S_MAX = 30.0
GOES_ON_WRITES = 20
ASKED_S_MAX = 12.0
"""How long a client waits. A member itself waits for 5 s and two election timeouts."""
ASKING_PROCESS = 1_000_000


class KeptLoad(BulkyLoad):
    """Clients that each use one member only, even if it refuses."""

    moves_on = False


@dataclass(slots=True)
class Refusal:
    """The answer of a member that could not serve the request."""

    node: str
    what: str
    words: str
    seconds: float


@dataclass(slots=True)
class Seen:
    """The observations during a cut."""

    refusals: list[Refusal] = field(default_factory=list)
    stale_reads: int = 0
    """Serializable reads that were answered by members without a majority. They guarantee nothing."""
    goes_on_s: float = 0.0
    """The time from the cut to the first acknowledgement of a write sent after it."""
    elections: int = 0
    """The number of new terms, including those after the cut."""


class CutTrial(Trial):
    """A cluster with fixed members and changing links."""

    def __init__(self, cluster: ChangingCluster, networks: Namespaces) -> None:
        super().__init__(cluster, networks)
        self.cluster = cluster
        self.nodes = tuple(range(len(cluster.members)))
        self.wires = Wires(networks, self.nodes)
        self.cuts = Cuts(self.nodes)
        self.judged = Judgement()
        self.words: Counter[str] = Counter()
        self.patience_s = ASKED_S_MAX
        self.clients_each = 2
        self._rng = random.Random(1)
        self._asked = 0

    async def begin(self) -> None:
        self.cluster.start()
        await self.cluster.wait_healthy()
        await self.cluster.learn_ids()

    def load(self, rng: random.Random | None = None) -> KeptLoad:
        """Return clients, some for each member. They do not run yet, and write only new values."""
        rng = rng or self._rng
        size = len(self.nodes)
        return KeptLoad(
            self.cluster,
            clients=self.clients_each * size,
            keys=12,
            seed=rng.getrandbits(32),
            timeout_s=1.5,
            members=self.nodes,
            history=self.judge.history,
        )

    def cut(self, links: Collection[Link]) -> None:
        """Cut these links, and restore all others."""
        self.cuts.end(time.monotonic_ns())
        self.wires.cut(links)
        if links:
            self.cuts.begin(links, time.monotonic_ns())

    def heal(self) -> None:
        self.cuts.end(time.monotonic_ns())
        self.wires.heal()

    def may_answer(self) -> frozenset[int]:
        return able(self.nodes, self.wires.links_cut)

    async def goes_on(self, load: BulkyLoad, among: Collection[int], writes: int = GOES_ON_WRITES) -> float:
        """Wait until some of these members have acknowledged new writes, and return the time until the
        first one."""
        begin_ns = time.monotonic_ns()
        names = {self.cluster.members[node].name for node in among}
        first = len(load.history.operations)

        async def acknowledged() -> list[int]:
            ends = sorted(
                one.return_ns or 0
                for one in load.history.operations[first:]
                if one.outcome == "ok"
                and one.call_ns >= begin_ns
                and one.node in names
                and not isinstance(one.request, Range)
            )
            return ends if len(ends) >= writes else []

        ends = await wait_until(
            acknowledged, f"{writes} writes by {sorted(names)}", GOES_ON_S_MAX, poll_s=0.05
        )
        return (ends[0] - begin_ns) / 1e9

    async def ask(self, load: BulkyLoad, node: int) -> tuple[list[Refusal], int]:
        """Send a write and a read to a member that cannot serve them, as a patient client. Return its
        refusal and the number of stale reads. Raises AssertionError if it served them."""
        member = self.cluster.members[node]
        async with Rpc(member.endpoint) as rpc:

            async def refused(what: str, request: Put | Range) -> Refusal:
                begin_s = time.monotonic()
                operation = await self._do(load, rpc, member.name, request)
                assert operation.outcome != "ok", f"{member.name} cannot, and did: {operation}"
                return Refusal(member.name, what, operation.error, time.monotonic() - begin_s)

            refusals = await asyncio.gather(
                refused("put", Put(b"key-0", self._value())), refused("get", Range(b"key-0"))
            )
            stale = await self._do(load, rpc, member.name, Range(ALL, ALL, serializable=True))
        return refusals, int(stale.outcome == "ok")

    async def check(self, learners: Sequence[int] = ()) -> None:
        """Also check that no member answered that could not."""
        operations = self.judge.history.operations
        names = [member.name for member in self.cluster.members]
        found = judge(operations, self.cuts, names)
        for operation in operations:
            if operation.outcome != "ok" and not operation.error.startswith("DEADLINE_EXCEEDED"):
                self.words[operation.error] += 1
        self.cuts = Cuts(self.nodes)
        if found.forbidden:
            shown = "\n".join(map(str, found.forbidden[:3]))
            raise AssertionError(f"{len(found.forbidden)} answers by who could not:\n{shown}")
        self.judged.refused += found.refused
        self.judged.answered += found.answered
        self.judged.writes_answered += found.writes_answered
        await super().check(learners)

    def _value(self) -> bytes:
        self._asked += 1
        return b"asked-%d" % self._asked

    async def _do(self, load: BulkyLoad, rpc: Rpc, name: str, request: Put | Range) -> Operation:
        """Make a call and record it in the history."""
        self._asked += 1
        operations = load.history.operations
        process = ASKING_PROCESS + self._asked
        operation = Operation(len(operations), process, name, request, time.monotonic_ns())
        operations.append(operation)
        await perform(rpc, operation, self.patience_s)
        return operation


@contextmanager
def cut_cluster[Made: "CutTrial"](
    directory: Path,
    *,
    size: int = 5,
    flags: Sequence[str] = (),
    make: Callable[[ChangingCluster, Namespaces], Made],
) -> Iterator[Made]:
    """Make a cluster and the object that `make` returns for it. It is not started. Use it only inside the
    namespaces of netns.enter."""
    timing = {"heartbeat_ms": 100, "election_ms": 1000}
    with changing_cluster(directory, seed=1, size=size, flags=flags, **timing) as (cluster, networks):
        yield make(cluster, networks)
