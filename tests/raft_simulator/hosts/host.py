"""A simulated host for joins.py. It keeps its name and address, but may lose its disk and so its id.

Its process runs the real discovery, node and admission of handshakes. Logs are never compacted, so there are
no pipes.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Sequence
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Final, NoReturn

from raft.core.errors import MemberRemoved, RaftError
from raft.core.messages import AppendEntriesReply, HeartbeatReply, Message
from raft.core.types import NO_NODE, Labels, NodeId
from raft.pb import peer_pb2 as pb
from raft.runtime.config import NodeConfig
from raft.runtime.factories import NodeFactories
from raft.runtime.membership.auto_join import Discovery, finish_joining
from raft.runtime.membership.join_rules import EmptyMember, Step
from raft.runtime.membership.joining import Place
from raft.runtime.node import Node
from raft.runtime.parts import admits_peer
from raft.storage.directory import DataDirectory
from raft.storage.errors import WrongIdentity
from raft.storage.memory_disk import MemoryDisk
from raft.testing.checkers.invariants import Violation
from raft.testing.nodes.settings import CLUSTER_ID
from raft.testing.world.event_loop import VirtualLoop, VirtualWorker
from raft.transport.codec import PROTOCOL_VERSION, Handshake
from raft.transport.describe import JoinHandler
from raft.transport.handshake import Admission
from raft.transport.interface import (
    ClusterDescription,
    ClusterNotReady,
    ClusterUnreachable,
    JoinRequest,
    MemberEmpty,
    Peer,
    PipeBroken,
    TransportHandler,
    TransportStats,
)
from raft.transport.options import LocalMember
from raft.transport.unlisted_peers import UnlistedPeers
from tests.raft_simulator.hosts.machine import ComparingMachine

if TYPE_CHECKING:
    from tests.raft_simulator.hosts.joins import JoinSimulation

PATH: Final = "/node"
RETRY_S: Final = 0.5
CALL_TIMEOUT_S: Final = 3.0


class Host:
    """One host through all its processes and disks."""

    def __init__(self, world: JoinSimulation, number: int) -> None:
        self.world = world
        self.name, self.address = f"n{number}", f"n{number}:2380"
        self.settings = EmptyMember(
            name=self.name,
            peer_urls=(f"http://{self.address}",),
            listed=world.listed,
            cluster_id=CLUSTER_ID,
            node_id=number if number in world.listed else NO_NODE,
            may_found=number in world.listed,
            auto_join=True,
        )
        self.disk = MemoryDisk()
        self.node_id = NO_NODE
        """The id on its disk."""
        self.process: Process | None = None

    @property
    def node(self) -> Node | None:
        return self.process.node if self.process else None

    def start(self) -> None:
        self.process = self.process or Process(self)

    def crash(self) -> None:
        if self.process is not None:
            self.process.loop.kill()
            self.process = None
            self.disk.crash(self.world.random)

    def lose_disk(self) -> None:
        self.crash()
        self.disk, self.node_id = MemoryDisk(), NO_NODE


class Process:
    """One run of a member. It is also the `Peers` of its discovery, and its `JoinPolicy`."""

    def __init__(self, host: Host) -> None:
        self.host, self.world = host, host.world
        self.loop = VirtualLoop(self.world.clock, round_delay=lambda: 0)  # type: ignore[abstract]
        self.world.loops.append(self.loop)
        self.discovery: Discovery | None = None
        self.node: Node | None = None
        self.on_join: JoinHandler | None = None
        self.transport = _Transport(self)
        self.machine = ComparingMachine(self, "one_cluster")
        self.loop.create_task(self._run())

    async def _run(self) -> None:
        try:
            try:
                directory = DataDirectory.open(PATH, disk=self.host.disk)
            except WrongIdentity:
                directory = await self._create_directory()
            self.node = node = await self._start_node(directory)
            self.on_join = node.serve_joins(self)
            self.loop.create_task(finish_joining(node, self.host.name))
            if labels := self.host.settings.labels:
                self.loop.create_task(self._publish_labels(node, labels))
            self.transport.keep_dialling()
            await node.wait_stopped()
        except MemberRemoved:
            self.node = None
        except Exception as error:
            self.loop.add_finding(error)

    async def _publish_labels(self, node: Node, labels: Labels) -> None:
        while node.node_id not in node.members or node.members[node.node_id].labels != labels:
            with suppress(RaftError):
                await node.set_labels(node.node_id, dict(labels))
            await asyncio.sleep(RETRY_S)

    async def _create_directory(self) -> DataDirectory:
        host, world = self.host, self.world
        self.discovery = discovery = Discovery(host.settings, self, world.random.getrandbits(64) or 1)
        while True:
            outcome = await discovery.step()
            if isinstance(outcome, Place) or outcome.step is Step.FOUND:
                break
            await asyncio.sleep(RETRY_S)
        self.discovery = None
        await asyncio.sleep(world.random.random())  # time for a crash, and for the answers to become stale
        host.node_id = outcome.node_id if isinstance(outcome, Place) else host.settings.node_id
        world.counts["joined" if isinstance(outcome, Place) else "founded"] += 1
        return DataDirectory.open(
            PATH,
            cluster_id=CLUSTER_ID,
            node_id=host.node_id,
            members=world.listed,
            is_joining=isinstance(outcome, Place),
            disk=host.disk,
            make_incarnation=lambda: discovery.incarnation,
        )

    async def _start_node(self, directory: DataDirectory) -> Node:
        world = self.world
        self.incarnation = directory.identity.incarnation
        config = NodeConfig(
            data_dir=PATH,
            peer_urls=self.host.settings.peer_urls,
            target_voters=world.target_voters,
            tick_interval_s=0.1,
            election_timeout_ticks=10,
            log_segment_bytes=1 << 16,
        )
        return await Node.start(
            config,
            self.machine,
            directory=directory,
            transport=self.transport,
            make_worker=lambda _: VirtualWorker(self.loop, world.clock, lambda: (world.delay(), 0)),
            factories=NodeFactories(random_bits=world.random.getrandbits, clock_s=self.loop.time),
        )

    def refusal(self) -> str | None:
        return None

    def names(self) -> dict[NodeId, str]:
        return {}

    async def describe(self, address: str) -> ClusterDescription:
        return await self.join(address, None)

    async def join(self, address: str, request: JoinRequest | None) -> ClusterDescription:
        """Call another host. The request or the response may be late or lost."""
        world, response = self.world, self.loop.create_future()

        def arrive() -> None:
            if other := world.reached(self.host, address):
                other.loop.create_task(other._answer(request)).add_done_callback(respond)

        def respond(task: asyncio.Task[ClusterDescription]) -> None:
            if world.reached(world.hosts[address], self.host.address):
                world.clock.call_later(world.call_delay(), response.set_result, task)

        world.clock.call_later(world.call_delay(), arrive)
        await asyncio.wait([response], timeout=CALL_TIMEOUT_S)
        if not response.done():
            raise ClusterUnreachable(f"{address}: no answer")
        answer: ClusterDescription = response.result().result()
        return answer

    async def _answer(self, request: JoinRequest | None) -> ClusterDescription:
        if self.discovery is not None:
            raise MemberEmpty("it is empty", CLUSTER_ID, self.host.settings.node_id)
        answer = None
        if self.on_join is not None and (handler := self.transport.handler) is not None:
            answer = await self.on_join(request) if request else handler.describe_cluster()
        if answer is None:
            raise ClusterNotReady("it is not ready")
        return answer


class _Transport:
    """Dials by address, as the gRPC transport does."""

    def __init__(self, process: Process) -> None:
        self._process, self._world = process, process.world
        self.stats = TransportStats()
        self.handler: TransportHandler | None = None
        self._peers: Sequence[Peer] = ()
        self._removed: Collection[NodeId] = ()
        self._streams: dict[NodeId, Process] = {}
        self._arrives_at = 0

    async def start(self, handler: TransportHandler) -> None:
        self.handler = handler

    async def stop(self) -> None:
        self.handler = None

    def set_peers(self, peers: Sequence[Peer], removed: Collection[NodeId]) -> None:
        self._peers, self._removed = peers, removed

    def open_pipe(self, node_id: NodeId) -> NoReturn:
        raise PipeBroken("this network has no pipes")

    def connected(self) -> frozenset[NodeId]:
        reached = partial(self._world.reached, self._process.host)
        return frozenset(i for i, other in self._streams.items() if reached(other.host.address) is other)

    def keep_dialling(self) -> None:
        own = self._process
        own.loop.call_later(RETRY_S, self.keep_dialling)
        for peer in self._peers:
            other = self._world.reached(own.host, peer.addresses[0])
            if other is None or self.handler is None or self._streams.get(peer.node_id) is other:
                continue
            if other.discovery is not None:
                other.discovery.learn([own.host.address])
            elif other.transport._accepts(own, peer.node_id) and self._accepts(other, own.host.node_id):
                self._streams[peer.node_id], other.transport._streams[own.host.node_id] = other, own

    def _accepts(self, sender: Process, to: NodeId) -> bool:
        """Check a handshake. No member may ever be taken for a second cluster, or for another disk."""
        node, host = self._process.node, self._process.host
        if node is None or self.handler is None:
            return False
        own = LocalMember(
            CLUSTER_ID, node.node_id, "", 1, 1, (host.address,), node.node_id in self._world.listed
        )
        check_peer = partial(admits_peer, node._parts.members, node._parts.directory)
        admission = Admission(own, self._peers, UnlistedPeers(0, lambda _: None, lambda _: None), check_peer)
        admission.removed = frozenset(self._removed)
        ids = (CLUSTER_ID, sender.host.node_id, to, sender.incarnation)
        hello = Handshake(PROTOCOL_VERSION, *ids, 1, "", (sender.host.address,), to_address=host.address)
        try:
            admission.check_second_cluster(hello)
        except RaftError as error:
            raise Violation("one_cluster", f"{host.name}: {error}") from None
        refusal = admission.refusal(hello)
        if refusal is not None and refusal.refusal == pb.REFUSAL_INCARNATION:
            raise Violation("one_disk_for_each_id", f"{sender.host.name} has taken an id that was in use")
        return refusal is None

    def send(self, messages: Sequence[Message]) -> None:
        clock, connected = self._world.clock, self.connected()
        self._world.record_speaker(self._process)
        self._arrives_at = max(self._arrives_at, clock.now + self._world.delay())
        for message in messages:
            if message.to in connected:
                other = self._streams[message.to]
                clock.call_later(
                    self._arrives_at - clock.now, other.loop.post, other.transport._receive, message
                )

    def _receive(self, message: Message) -> None:
        if self.handler is not None and message.sender not in self._removed:
            if isinstance(message, AppendEntriesReply | HeartbeatReply):
                self._world.record_reply(self._process, message.sender)
            self.handler.on_messages([message])
