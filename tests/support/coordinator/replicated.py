"""A cluster whose store is replicated, with the faults that a coordinator must survive.

There is no Raft. The cluster commits writes to one log, and each node applies that log to its own replica.
So a node can lag, be cut off, or skip changes by installing a snapshot. A write can be lost, or be committed
after its caller has timed out. A seeded random generator decides all delays and losses.
"""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from contextvars import Context
from random import Random
from typing import Final

from coordinator.storage.kv import Item, KVUnavailable, Write
from coordinator.storage.store_kv import TIMEOUT_S
from coordinator.testing import cluster
from coordinator.testing.cluster import Disk

MEMBERS: Final = 3
"""Members of the store. Those that have no `Node` never fail."""
RETRY_S_MAX: Final = 0.1
"""The longest wait before a message that could not be delivered is sent again."""
LOSS_PROBABILITY: Final = 0.01
"""The chance that a write which cannot be committed yet is dropped, each time it is retried."""


class ReplicatedCluster:
    """The log, and the nodes that replicate it."""

    def __init__(
        self, name: str, random: Random, backup: Sequence[Write] = (), context: Context | None = None
    ) -> None:
        """`name` is the cluster's id. To restore a cluster, create another whose `backup` is a prefix of its
        log. Writes are committed in `context`."""
        self.name = name
        self.random = random
        self.log = [*backup]
        """The committed writes whose conditions held."""
        self.disk = Disk()
        """The state after the whole log."""
        for write in backup:
            self.disk.write(write)
        self.nodes: dict[str, ReplicatedNode] = {}
        self.is_down = False
        """Whether there is no majority, whatever the state of the nodes."""
        self.loses_writes = False
        """Whether every write that cannot be committed at once is dropped, and not just a few."""
        self.congestion = 0.0
        """The share of messages that take up to twice the timeout. Any congestion also slows down
        replication and reads."""
        self.counts: Counter[str] = Counter()
        """How often each rare event has happened."""
        self._context = context

    def is_reachable_from(self, node: ReplicatedNode) -> bool:
        """Return whether a node is connected to a majority."""
        failed = sum(not each.is_healthy for each in self.nodes.values())
        return not (self.is_down or node.is_cut_off) and failed <= MEMBERS // 2

    def latency_s(self) -> float:
        """Return how long a message between a node and the leader takes."""
        if self.congestion and self.random.random() < self.congestion:
            return self.random.uniform(0, 2 * TIMEOUT_S)
        return self.random.uniform(0.0005, 0.004)

    def propose(self, write: Write, writer: ReplicatedNode) -> asyncio.Future[int | None]:
        """Return the future revision of a write. Neither cancelling that nor the writer's death withdraws the
        write."""
        loop = asyncio.get_running_loop()
        result: asyncio.Future[int | None] = loop.create_future()

        def arrive() -> None:
            if self.is_reachable_from(writer):
                revision = self._commit(write)
                if result.cancelled():
                    self.counts["late writes"] += revision is not None
                else:
                    result.set_result(revision)
            elif self.loses_writes or self.random.random() < LOSS_PROBABILITY:
                self.counts["lost writes"] += 1
            else:
                loop.call_later(self.random.uniform(0, RETRY_S_MAX), arrive)

        loop.call_later(self.latency_s(), arrive, context=self._context)
        return result

    def _commit(self, write: Write) -> int | None:
        revision = self.disk.write(write)
        if revision is not None:
            self.log.append(write)
            for node in self.nodes.values():
                node.replicate()
        return revision


class ReplicatedNode(cluster.Node):
    """One run of a member. It replaces the cluster's node of that name, and continues with its replica."""

    def __init__(self, shared: ReplicatedCluster, name: str, context: Context | None = None) -> None:
        """The writes of other nodes are applied in `context`."""
        view = cluster.Cluster(shared.name)
        super().__init__(view, name, random=shared.random)
        self.cluster = shared
        self.replica = view.disk
        self.replica.install(shared.nodes[name].replica if name in shared.nodes else shared.disk)
        shared.nodes[name] = self
        self.is_stale = False
        """Whether it applies no writes, although its own are committed."""
        self.believes_to_lead = False
        """Several nodes may believe that at once."""
        self._context = context
        self._lag_s = shared.random.choice((0, 0, 0.005, 0.05))
        self._needs_snapshot = False
        self.replicate()

    @property
    def is_running(self) -> bool:
        """A subclass that can pause a node overrides this."""
        return not self.is_dead

    @property
    def is_healthy(self) -> bool:
        return self.is_running and not self.is_cut_off

    def is_held(self) -> bool:
        return self.believes_to_lead

    # Replication

    def replicate(self) -> None:
        """Apply the log after this node's lag."""
        shared = self.cluster
        lag_s = shared.random.choice((0, 0.001, 0.005, 0.3)) if shared.congestion else self._lag_s
        asyncio.get_running_loop().call_later(lag_s, self._apply, context=self._context)

    def recover(self) -> None:
        """Catch up after a fault: from the log, or from a snapshot."""
        self._needs_snapshot = self.cluster.random.random() < 0.5
        self.replicate()

    def _can_apply(self) -> bool:
        return self.is_healthy and not self.is_stale

    def _apply(self) -> None:
        if not self._can_apply():
            return
        shared = self.cluster
        missing = shared.disk.revision - self.replica.revision
        if missing and self._needs_snapshot:
            shared.counts["snapshots"] += 1
            self.replica.install(shared.disk)
        elif missing:
            for write in shared.log[-missing:]:
                self.replica.write(write)
        self._needs_snapshot = False

    # Requests to the store

    async def catch_up(self) -> None:
        async with _timeout(may_be_applied=False):
            await self._until(lambda: self.cluster.is_reachable_from(self))
            await self._synchronize()

    async def range(self, start: str, end: str, *, limit: int = 0, backwards: bool = False) -> list[Item]:
        found = await super().range(start, end, limit=limit, backwards=backwards)
        if self.cluster.congestion:
            await asyncio.sleep(self.cluster.random.choice((0, 0, 0, 0.02)))
        return found

    async def write(self, write: Write) -> int | None:
        async with _timeout(may_be_applied=True):
            revision = await self.cluster.propose(write, self)
            await self._synchronize()
        return revision

    async def _synchronize(self) -> None:
        """Wait for the leader's answer, and apply everything that is committed."""
        await asyncio.sleep(self.cluster.latency_s())
        await self._until(self._can_apply)
        self._apply()

    async def _until(self, condition: Callable[[], bool]) -> None:
        while not condition():  # noqa: ASYNC110 (it polls, as a client retries)
            await asyncio.sleep(self.cluster.random.uniform(0, RETRY_S_MAX))


@asynccontextmanager
async def _timeout(*, may_be_applied: bool) -> AsyncIterator[None]:
    try:
        async with asyncio.timeout(TIMEOUT_S):
            yield
    except TimeoutError:
        raise KVUnavailable("no majority", may_be_applied=may_be_applied) from None
