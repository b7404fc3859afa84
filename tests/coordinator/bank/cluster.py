"""Several nodes with coordinators in one process, on virtual time.

They share a log of writes, and each node applies it to its own copy of the store at its own speed. A node
can be killed, frozen or cut off, its clock can be wrong, and several nodes may believe that they lead.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_left, insort
from collections.abc import Callable, Sequence
from random import Random
from typing import NamedTuple

from coordinator.clock import Clock
from coordinator.coordinator import Coordinator
from coordinator.participants import Admission, Answer, Request
from coordinator.storage.keys import REGISTRY, STATE_END
from coordinator.storage.kv import Change, Item, KVUnavailable, Receiver, Write
from coordinator.tools import Tools

from .network import Network

UNIX_MS = 1_700_000_000_000
STORE_TIMEOUT_S = 4.0


class Copy:
    """One node's copy of the store."""

    def __init__(self) -> None:
        self.items: dict[str, Item] = {}
        self.keys: list[str] = []
        """All keys in order."""
        self.revision = 0
        """The number of applied writes."""
        self.followers: list[tuple[str, Receiver, tuple[str, ...]]] = []

    def range(self, start: str, end: str) -> list[Item]:
        keys = self.keys[bisect_left(self.keys, start) : bisect_left(self.keys, end)]
        return [self.items[key] for key in keys]

    def apply(self, write: Write) -> int | None:
        """Apply the next write. Return its revision if its conditions hold."""
        self.revision += 1
        for key, revision in write.conditions.items():
            if (self.items[key].revision if key in self.items else 0) != revision:
                return None
        deletes = [key for key in write.deletes if key in self.items]
        for start, end in write.deleted_ranges:
            deletes += [item.key for item in self.range(start, end)]
        assert not set(deletes) & set(write.puts), "etcd refuses to change a key twice"
        changes = [Change(key, value, self.revision) for key, value in write.puts.items()]
        changes += [Change(key, None, self.revision) for key in deletes]
        for change in changes:
            self._change(change)
        for prefix, receive, ignored in tuple(self.followers):
            below = [change for change in changes if change.key.startswith(prefix)]
            if told := [change for change in below if not change.key.startswith(ignored)]:
                receive(told)
        return self.revision

    def _change(self, change: Change) -> None:
        if change.value is None:
            del self.items[change.key]
            del self.keys[bisect_left(self.keys, change.key)]
            return
        if change.key not in self.items:
            insort(self.keys, change.key)
        self.items[change.key] = Item(change.key, change.value, change.revision)


class _Entry(NamedTuple):
    """A write in the log."""

    write: Write
    writer: Node
    revision: asyncio.Future[int | None]
    """The writer gets the revision when its own copy has the write."""


class Node:
    """One run of a member. The next run continues with its copy."""

    def __init__(self, cluster: Cluster, name: str, copy: Copy) -> None:
        self.cluster = cluster
        self.name = name
        self.copy = copy
        copy.followers.clear()
        self.awake = asyncio.Event()
        self.awake.set()
        self.freezes: asyncio.Future[None] | None = None
        """While it is pending, the node stands still as soon as it is about to write a transaction."""
        self.is_connected = True
        self.believes_to_lead = False
        self.clock_error_ms = 0
        loop = asyncio.get_running_loop()

        def unix_ms() -> int:
            return UNIX_MS + round(loop.time() * 1000) + self.clock_error_ms

        tools = Tools(
            kv=self,
            clock=Clock(loop.time),
            participants=self,
            admission=Admission(now=loop.time, unix_ms=unix_ms, jitter=cluster.random.random),
            random=cluster.random,
            unix_ms=unix_ms,
            node=name,
        )
        self.coordinator = Coordinator(tools, cluster="bank", leadership=self)
        self._task = asyncio.create_task(self._live(), name=name)
        loop.call_later(cluster.latency_s(), self.learn)

    async def _live(self) -> None:
        async with self.coordinator.running():
            await asyncio.Event().wait()

    @property
    def is_well(self) -> bool:
        return self.is_connected and self.awake.is_set()

    async def end(self) -> None:
        """End the node. Messages on the way to the log or to a bank still arrive."""
        self.awake.clear()
        self._task.cancel()
        await asyncio.gather(self._task, return_exceptions=True)

    def learn(self) -> None:
        """Apply all missing writes."""
        while self.is_well and self.copy.revision < len(self.cluster.log):
            entry = self.cluster.log[self.copy.revision]
            revision = self.copy.apply(entry.write)
            if entry.writer is self and not entry.revision.done():
                entry.revision.set_result(revision)

    def install(self) -> None:
        """Apply all missing writes at once, as from a snapshot. Nobody is told what has changed."""
        followers, self.copy.followers = self.copy.followers, []
        self.learn()
        self.copy.followers = followers
        for _, receive, _ in followers:
            receive(None)

    def is_held(self) -> bool:
        return self.believes_to_lead

    # --- the store, as the coordinator sees it --------------------------------------------------------------

    async def catch_up(self) -> None:
        await self.awake.wait()
        position = len(self.cluster.log)
        try:
            async with asyncio.timeout(STORE_TIMEOUT_S):
                await asyncio.sleep(self.cluster.latency_s())
                # Many events can end this wait, so it checks repeatedly.
                while self.copy.revision < position or not self.cluster.reaches_majority(self):  # noqa: ASYNC110
                    await asyncio.sleep(0.05)
        except TimeoutError:
            raise KVUnavailable("no majority", may_be_applied=False) from None

    async def get(self, key: str) -> Item | None:
        await self.awake.wait()
        return self.copy.items.get(key)

    async def range(self, start: str, end: str, *, limit: int = 0, backwards: bool = False) -> list[Item]:
        await self.awake.wait()
        self.cluster.reads += 1
        found = self.copy.range(start, end)[:: -1 if backwards else 1]
        await asyncio.sleep(self.cluster.random.choice((0, 0, 0, 0.02)))  # a long range takes time
        return found[:limit] if limit else found

    async def write(self, write: Write) -> int | None:
        await self.awake.wait()
        if self.freezes and not self.freezes.done() and any(key.endswith(STATE_END) for key in write.puts):
            self.freezes.set_result(None)
            self.awake.clear()
            await self.awake.wait()
        entry = _Entry(write, self, asyncio.get_running_loop().create_future())
        self.cluster.propose(entry)
        try:
            async with asyncio.timeout(STORE_TIMEOUT_S):
                revision = await entry.revision
        except TimeoutError:
            self.cluster.unheard.update(write.puts)
            raise KVUnavailable("no answer in time", may_be_applied=True) from None
        await self.awake.wait()
        return revision

    def follow(self, prefix: str, receive: Receiver, ignored: Sequence[str]) -> Callable[[], None]:
        follower = (prefix, receive, tuple(ignored))
        self.copy.followers.append(follower)
        return lambda: None

    # --- and the participants -------------------------------------------------------------------------------

    async def call(self, request: Request) -> Answer:
        await self.awake.wait()
        answer = await self.cluster.network.call(request)
        await self.awake.wait()
        return answer


class Cluster:
    """Three nodes: `async with Cluster(random, network) as cluster`. The random numbers decide delays and
    losses."""

    def __init__(self, random: Random, network: Network) -> None:
        self.random = random
        self.network = network
        self.log: list[_Entry] = []
        self.unheard: set[str] = set()
        """The keys of writes that got no answer."""
        self.reads = 0
        self.roll_written = asyncio.Event()
        self.nodes: list[Node] = []
        self.is_disturbed = False
        """Whether writes may be lost or late."""

    async def __aenter__(self) -> Cluster:
        self.nodes = [Node(self, f"n{number}", Copy()) for number in (1, 2, 3)]
        self.elect()
        return self

    async def __aexit__(self, *_: object) -> None:
        for node in self.nodes:
            await node.end()

    def reaches_majority(self, node: Node) -> bool:
        return node.is_well and sum(other.is_well for other in self.nodes) > len(self.nodes) // 2

    def elect(self) -> None:
        """Let a node with a majority become leader. Other nodes may still believe that they lead."""
        well = [node for node in self.nodes if self.reaches_majority(node)]
        leaders = [node for node in well if node.believes_to_lead]
        for node in well:
            node.believes_to_lead = False
        if well:
            self.random.choice(leaders or well).believes_to_lead = True

    def revive(self, node: Node) -> None:
        """Start an ended node again."""
        self.nodes[self.nodes.index(node)] = Node(self, node.name, node.copy)

    def writes(self) -> list[Write]:
        """Return the writes that had an effect."""
        copy = Copy()
        return [entry.write for entry in self.log if copy.apply(entry.write) is not None]

    def latency_s(self) -> float:
        return self.random.uniform(0.001, 0.010)

    def propose(self, entry: _Entry) -> None:
        """Add a write to the log a little later, or much later, or never."""
        delay_s = self.latency_s()
        if self.is_disturbed and self.random.random() < 0.03:
            delay_s = self.random.uniform(0, 2 * STORE_TIMEOUT_S)
        asyncio.get_running_loop().call_later(delay_s, self._append, entry)

    def _append(self, entry: _Entry) -> None:
        if not self.reaches_majority(entry.writer):
            return
        self.log.append(entry)
        if REGISTRY in entry.write.puts:
            self.roll_written.set()
        for node in self.nodes:
            lag_s = self.random.choice((0, 0.001, 0.005, 0.3)) if self.is_disturbed else 0.001
            asyncio.get_running_loop().call_later(lag_s, node.learn)
