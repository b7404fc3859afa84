"""Real nodes in one process: real logs under a directory, gRPC on loopback or a network in memory."""

import asyncio
import random
import time
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Any

from raft import DataDirectory, InitialMember, MemoryNetwork, Node, NodeConfig, NodeId, Role
from raft.runtime.factories import NodeFactories
from tests.support.ports import free_ports
from tests.support.raft.loop_worker import LoopWorker
from tests.support.raft.machines import DictMachine, Shelf, ShelfMachine
from tests.support.virtual_loop import VirtualLoop

TICK_S = 0.02
ELECTION_TICKS = 10
DISK_S = 0.001


async def until(condition: Callable[[], Any], what: str, timeout_s: float = 120.0) -> Any:
    """Wait until `condition` returns something true, and return that."""
    end = time.monotonic() + timeout_s
    while not (found := condition()):
        assert time.monotonic() < end, f"not within {timeout_s} s: {what}"
        await asyncio.sleep(0.005)
    return found


async def start_node(config: NodeConfig, machine: Any, **options: Any) -> Node:
    """Like `Node.start`. On virtual time, the node gets the loop's clock and no threads."""
    loop = asyncio.get_running_loop()
    if isinstance(loop, VirtualLoop):
        factories = NodeFactories(random_bits=random.getrandbits, clock_s=loop.time)
        options |= {"make_worker": lambda _: LoopWorker(DISK_S), "factories": factories}
    return await Node.start(config, machine, **options)


def steady(node: Node) -> Node:
    """Keep `node` from acting on its own: recording data directories in the configuration, or handing over
    because a disk was slow for an election timeout. Either would disturb tests that count entries or batches,
    or rely on who leads."""
    driver = node._driver
    driver.group._check_in_ticks = driver.components.stall_detector._stall_ticks = 1 << 30
    return node


async def stop_all(*nodes: Node) -> None:
    """Stop all nodes, without an attempt of the leader to hand over, which would be long and in vain."""

    async def to_nobody() -> None:
        pass

    for node in nodes:
        node._shutdown._hand_over = to_nobody
    await asyncio.gather(*(node.stop() for node in nodes))


class Cluster:
    """`size` nodes with ids 1, 2, ... As an async context it stops them all. With a network in memory the
    first node campaigns at once."""

    def __init__(self, directory: Path, size: int = 3, *, memory: bool = True, **settings: Any) -> None:
        self.directory = directory
        self.network = MemoryNetwork() if memory else None
        ports = [0] * size if memory else free_ports(size)
        self.members = {
            i: InitialMember(f"n{i}", (f"http://127.0.0.1:{port or 1}",)) for i, port in enumerate(ports, 1)
        }
        self.settings = {
            "tick_interval_s": TICK_S,
            "election_timeout_ticks": ELECTION_TICKS,
            "stop_drain_s": 0.2,
            "log_segment_bytes": 1 << 20,  # files of this size are made in advance
            **settings,
        }
        self.nodes: dict[NodeId, Node] = {}
        self.machines: dict[NodeId, DictMachine] = {}
        self.make_machine: Callable[[NodeId], DictMachine] = lambda _: DictMachine()

    async def __aenter__(self) -> Cluster:
        for i in self.members:
            await self.start(i)
        if self.network is not None:
            await self.met()
            self.stand(1)
        return self

    async def met(self) -> None:
        """Wait until all nodes may vote: a new cluster begins when its members have met."""
        cores = [node._core for node in self.nodes.values()]
        await until(lambda: not any(core.holds_votes for core in cores), "all have met")

    async def __aexit__(self, *_: object) -> None:
        await stop_all(*self.nodes.values())

    def config(self, node_id: NodeId, **changes: Any) -> NodeConfig:
        settings: dict[str, Any] = {
            "data_dir": str(self.directory / f"n{node_id}"),
            "node_id": node_id,
            "cluster_id": 77,
            "members": self.members,
            **self.settings,
            **changes,
        }
        return NodeConfig(**settings)

    async def start(self, node_id: NodeId) -> Node:
        """Start a node with an empty state machine, into which the log is replayed."""
        machine = self.machines[node_id] = self.make_machine(node_id)
        transport = self.network.transport(node_id) if self.network is not None else None
        node = steady(await start_node(self.config(node_id), machine, transport=transport))
        self.nodes[node_id] = node
        return node

    async def stop(self, node_id: NodeId) -> None:
        await self.nodes.pop(node_id).stop()

    def stand(self, node_id: NodeId) -> None:
        """Let a node campaign now, without waiting for a timeout."""
        node = self.nodes[node_id]
        node._core.campaign()
        node._driver.wake()

    def leaders(self) -> list[NodeId]:
        return [i for i, node in self.nodes.items() if node.status().role is Role.LEADER]

    async def leader(self) -> NodeId:
        """Wait until all running nodes follow one leader, and return it."""

        def agreed() -> NodeId | None:
            views = [node.status() for node in self.nodes.values()]
            for leader in self.leaders():
                if all(view.leader == leader for view in views):
                    return leader
            return None

        return NodeId(await until(agreed, "one leader whom everyone follows"))

    async def a_follower(self) -> NodeId:
        leader = await self.leader()
        return next(i for i in self.nodes if i != leader)

    async def applied_everywhere(self) -> None:
        """Wait until all running nodes have applied the same index, and nothing is under way."""

        def same() -> bool:
            views = [node.status() for node in self.nodes.values()]
            return len({view.applied_index for view in views}) == 1 and all(
                view.applied_index == view.last_index for view in views
            )

        await until(same, "everything applied everywhere")


def url(node_id: NodeId) -> str:
    return f"http://127.0.0.1:{node_id}"


class GrowingCluster(Cluster):
    """A Cluster to which new, empty nodes can be added."""

    async def join(self, node_id: NodeId) -> Node:
        """Start a node with an empty log, which knows only the initial members."""
        path = str(self.directory / f"n{node_id}")
        directory = DataDirectory.open(
            path, cluster_id=77, node_id=node_id, members=self.members, is_joining=True
        )
        directory.close()
        machine = self.machines[node_id] = self.make_machine(node_id)
        assert self.network is not None
        self.nodes[node_id] = node = await start_node(
            self.config(node_id, name=f"n{node_id}", peer_urls=(url(node_id),)),
            machine,
            transport=self.network.transport(node_id, incarnation=node_id),
        )
        return node

    async def start(self, node_id: NodeId) -> Node:
        assert self.network is not None
        machine = self.machines[node_id] = self.make_machine(node_id)
        self.nodes[node_id] = node = await start_node(
            self.config(node_id), machine, transport=self.network.transport(node_id, incarnation=node_id)
        )
        return node

    async def put(self, key: bytes) -> None:
        leader = await self.leader()
        await self.nodes[leader].propose(b"add %s 1" % key, timeout_s=20.0)


class Shelves(Cluster):
    """Nodes whose state machines are durable, with logs of a few kilobytes."""

    def __init__(self, directory: Path, size: int = 3, *, memory: bool = True, **settings: Any) -> None:
        small = {
            "log_segment_bytes": 4096,
            "log_bytes_max": 8192,
            "snapshot_retry_s": 0.05,
            "snapshot_stall_s": 10.0,
            # Node 1 is made to lead, and on a busy machine nobody else takes over.
            "election_timeout_ticks": 150,
            **settings,
        }
        super().__init__(directory, size, memory=memory, **small)
        self.shelves: dict[NodeId, Shelf] = {i: Shelf() for i in self.members}
        self.make_machine = lambda node_id: ShelfMachine(self.shelves[node_id])
        self.added: Counter[str] = Counter()

    def lost_machine(self, node_id: NodeId) -> ShelfMachine:
        """A `make_machine` for nodes that start with their states marked as lost."""
        machine = ShelfMachine(self.shelves[node_id])
        machine.is_lost = True
        return machine

    async def __aenter__(self) -> Shelves:
        await super().__aenter__()
        if self.network is None:
            await self.met()
            self.stand(1)
        assert await self.leader() == 1
        return self

    def machine(self, node_id: NodeId) -> ShelfMachine:
        machine = self.machines[node_id]
        assert isinstance(machine, ShelfMachine)
        return machine

    async def add(self, count: int, node: Node | None = None) -> None:
        """Apply `count` commands, spread over a few names."""
        node = node or self.nodes[await self.leader()]
        names = [f"name-{number % 40}" for number in range(count)]
        await asyncio.gather(*(node.propose(f"add {name} 1".encode(), timeout_s=20) for name in names))
        self.added.update(names)

    async def cut(self, node_id: NodeId, beyond: int) -> None:
        """Apply commands until the log of `node_id` starts after entry `beyond`. Its leader proposes them: a
        follower may fall behind and install a snapshot, which leaves the outcome of its proposals unknown."""
        node = self.nodes[node_id]
        while node.status().first_index <= beyond + 1:
            self.machine(node_id).wants_flush = True
            leader = await until(lambda: node.status().leader, "it knows a leader")
            await self.add(100, self.nodes[leader])
            await node.read_barrier(timeout_s=20)

    async def same_everywhere(self) -> None:
        await self.applied_everywhere()
        for i in self.nodes:
            assert self.machine(i).sums == dict(self.added), f"at node {i}"
            assert self.machine(i).count == sum(self.added.values()), f"at node {i}"


async def away(cluster: Shelves) -> tuple[NodeId, NodeId]:
    """Cut one follower off until the leader's log no longer reaches it. Return the ids of both, the leader
    first. The leader's `snapshots_failed` omits the attempts that a slow run makes during the cut."""
    await cluster.leader()
    await cluster.add(50)
    await cluster.applied_everywhere()
    leader = await cluster.leader()
    follower = await cluster.a_follower()
    assert cluster.network is not None
    last_index = cluster.nodes[follower].status().last_index
    cluster.network.isolate(follower, [i for i in cluster.members if i != follower])
    await cluster.cut(leader, last_index)
    cluster.nodes[leader].stats.snapshots_failed = 0
    return leader, follower
