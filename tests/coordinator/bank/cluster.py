"""Three nodes on the replicated store. They call the banks, and can be frozen, also just before a write."""

import asyncio
from collections.abc import Sequence
from random import Random

from coordinator.participants.protocol import Answer, Request
from coordinator.storage.keys import REGISTRY, STATE_END
from coordinator.storage.kv import Item, KVUnavailable, Write
from tests.coordinator.bank.network import Network
from tests.support.coordinator.replicated import ReplicatedCluster, ReplicatedNode


class Node(ReplicatedNode):
    cluster: Cluster

    def __init__(self, cluster: Cluster, name: str) -> None:
        super().__init__(cluster, name)
        self._slots = self.deps.admission._free
        self.awake = asyncio.Event()
        self.awake.set()
        self.freezes: asyncio.Future[None] | None = None
        """While it is pending, the node stands still as soon as it is about to write a transaction."""

    @property
    def is_running(self) -> bool:
        return self.awake.is_set()

    def still_held(self) -> dict[str, int]:
        """Count what it holds for transactions, by the kind of resource (design/coordinator.md)."""
        admission, executor = self.deps.admission, self.coordinator._executor
        routes = admission._routes.values()
        counts = {
            "runners": len(executor._runners),
            "slots of the process": self._slots - admission._free,
            "slots of addresses": sum(each.limit.in_flight for each in admission._addresses.values()),
            "slots of routes": sum(each.limit.in_flight for each in routes),
            "places in wait queues": admission.waiting or sum(len(each.queue) for each in routes),
            "timers": len(executor._timers) or len(executor._timers._taken),
        }
        return {kind: count for kind, count in counts.items() if count}

    def thaw(self) -> None:
        self.awake.set()
        self.recover()

    async def stop(self) -> None:
        """End the node. Messages on the way to the log or to a bank still arrive."""
        self.awake.clear()
        await super().stop()

    async def catch_up(self) -> None:
        await self.awake.wait()
        await super().catch_up()

    async def get(self, key: str) -> Item | None:
        await self.awake.wait()
        return await super().get(key)

    async def range(self, start: str, end: str, *, limit: int = 0, backwards: bool = False) -> list[Item]:
        await self.awake.wait()
        self.cluster.reads += 1
        return await super().range(start, end, limit=limit, backwards=backwards)

    async def write(self, write: Write) -> int | None:
        await self.awake.wait()
        if self.freezes and not self.freezes.done() and any(key.endswith(STATE_END) for key in write.puts):
            self.freezes.set_result(None)
            self.awake.clear()
            await self.awake.wait()
        self.cluster.writes += 1
        try:
            return await super().write(write)
        except KVUnavailable:
            self.cluster.unheard.update(write.puts)
            raise

    async def on_event(self, event: str) -> None:
        await self.awake.wait()

    async def ask(self, request: Request) -> Answer:
        return await self.cluster.network.call(request)


class Cluster(ReplicatedCluster):
    """`async with Cluster(random, network) as cluster` runs the nodes."""

    def __init__(self, random: Random, network: Network, backup: Sequence[Write] = ()) -> None:
        super().__init__("restored" if backup else "bank", random, backup)
        self.network = network
        self.unheard: set[str] = set()
        """The keys of writes that got no answer."""
        self.reads = self.writes = 0
        self.registry_changed = asyncio.Event()
        self.disk.followers.append((REGISTRY, lambda _: self.registry_changed.set(), ()))

    async def __aenter__(self) -> Cluster:
        for name in ("n1", "n2", "n3"):
            await Node(self, name).start()
        self.elect()
        return self

    async def __aexit__(self, *_: object) -> None:
        for node in self.nodes.values():
            await node.stop()

    def any_node(self) -> Node:
        return self.random.choice([*self.nodes.values()])

    def elect(self) -> None:
        """Let a node with a majority become leader. Other nodes may still believe that they lead."""
        electable = [node for node in self.nodes.values() if node.is_running and self.is_reachable_from(node)]
        leaders = [node for node in electable if node.believes_to_lead]
        for node in electable:
            node.believes_to_lead = False
        if electable:
            self.random.choice(leaders or electable).believes_to_lead = True
