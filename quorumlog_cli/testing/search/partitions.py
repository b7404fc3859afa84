"""The "partition" and "isolated leader" faults, which cut links between nodes. Clients reach all nodes."""

import asyncio
from abc import abstractmethod
from collections.abc import Sequence

from quorumlog_cli.testing import control
from quorumlog_cli.testing.cluster import LocalCluster, LocalNode
from quorumlog_cli.testing.search.cases import GRACE_S
from quorumlog_cli.testing.search.fault import Fault
from quorumlog_cli.testing.search.timeline import Timeline


class NetworkFault(Fault):
    """A fault that cuts links. Cutting and healing briefly block the event loop: in a worker thread, they
    could still be running after the test has ended."""

    def __init__(self, cluster: LocalCluster, timeline: Timeline) -> None:
        self._cluster = cluster
        self._timeline = timeline
        self.has_begun = asyncio.Event()

    async def run(self) -> None:
        try:
            await self._cut_and_wait()
        except asyncio.CancelledError:
            self._timeline.note("the test ends before the network heals")
            raise
        finally:
            self.has_begun.set()
            self._cluster._heal_peer_links()
        self._timeline.note("the network heals")
        await control.wait_until_caught_up(self._cluster._members())

    @abstractmethod
    async def _cut_and_wait(self) -> None:
        """Cut the links, set `has_begun`, and return when it is time to heal them."""


class IsolatedLeader(NetworkFault):
    """Isolates the leader until `GRACE_S` after the election."""

    async def _cut_and_wait(self) -> None:
        members = self._cluster._members()
        leader = await control.confirmed_leader(members, control.TIMEOUT_S)
        self._cluster.isolate(LocalNode(leader))
        self._timeline.note(f"{leader.name} is cut off from the other nodes")
        self.has_begun.set()
        leader = await control.confirmed_leader(members, control.TIMEOUT_S)
        self._timeline.note(f"{leader.name} is the new leader")
        await asyncio.sleep(GRACE_S)


class Partition(NetworkFault):
    """Cuts off the nodes named in `side` until the test begins its checks, or for `limit_s`."""

    def __init__(
        self, cluster: LocalCluster, timeline: Timeline, side: Sequence[str], limit_s: float
    ) -> None:
        super().__init__(cluster, timeline)
        self._side = side
        self._limit_s = limit_s
        self._is_checking = asyncio.Event()

    def begin_checks(self) -> None:
        self._is_checking.set()

    async def _cut_and_wait(self) -> None:
        nodes = self._cluster.nodes
        self._cluster.partition([node for node in nodes if node.name in self._side])
        others = [node.name for node in nodes if node.name not in self._side]
        self._timeline.note(f"the network is cut: {' '.join(self._side)} | {' '.join(others)}")
        self.has_begun.set()
        try:
            await asyncio.wait_for(self._is_checking.wait(), self._limit_s)
        except TimeoutError:
            self.remark = f"outlasted the partition, which healed after {self._limit_s:g} s (partition_s)"
