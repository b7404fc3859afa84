"""A simulated host for copies.py, with a member's disk or a copy of it.

Its process runs the real node, and the real rules for copies and starts. Its network has a stream from each
process to each peer, opened by a handshake with the same steps as in the gRPC transport. Logs are never
compacted, so there are no pipes.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Sequence
from functools import partial
from itertools import count
from typing import TYPE_CHECKING, Final, NoReturn

from raft.core.messages import Message
from raft.core.types import NodeId
from raft.runtime import startup
from raft.runtime.config import NodeConfig
from raft.runtime.factories import NodeFactories
from raft.runtime.node import Node
from raft.storage.directory import DataDirectory
from raft.storage.memory_disk import MemoryDisk
from raft.testing.checkers.invariants import Violation
from raft.testing.nodes.settings import CLUSTER_ID
from raft.testing.world.clock import TICK, Time
from raft.testing.world.event_loop import TICK_S, VirtualLoop, VirtualWorker
from raft.transport.copies import PeerProcesses
from raft.transport.handshake import PROBE_TIMEOUT_S
from raft.transport.interface import CopyOfMember, Peer, PipeBroken, TransportHandler, TransportStats
from tests.raft_simulator.hosts.machine import ComparingMachine

if TYPE_CHECKING:
    from tests.raft_simulator.hosts.copies import CopySimulation

SECOND: Final[Time] = int(TICK / TICK_S)
PATH: Final = "/node"
REDIAL_S: Final = 0.3
RESTART_S: Final = 2
KEEPALIVE_S: Final = 4
"""How long the streams of a host that has vanished seem to be open."""


class Host:
    """One host with its disk, through all its processes."""

    def __init__(
        self, world: CopySimulation, node_id: NodeId, address: str, disk: MemoryDisk, *, is_copy: bool = False
    ) -> None:
        self.world, self.node_id, self.address, self.disk = world, node_id, address, disk
        self.is_copy = is_copy
        self.checks_itself = True
        """False for a copy that only the others can stop."""
        self.was_told = False
        """Whether one of its processes has stopped as a copy."""
        self.process: Process | None = None
        self._is_off = False

    @property
    def url(self) -> str:
        return f"http://{self.address}"

    def start(self) -> None:
        if not self._is_off:
            self.process = Process(self)

    def crash(self, *, is_noticed: bool = True) -> None:
        if self.process is not None:
            self.process.loop.kill()
            for stream in self.process.transport.streams():
                self.world.clock.call_later(0 if is_noticed else KEEPALIVE_S * SECOND, stream.close)
            self.process = None

    def switch_off(self) -> None:
        self._is_off = True
        self.crash()

    def stopped_as_copy(self) -> None:
        self.world.counts["copies_stopped"] += not self.was_told
        self.was_told = True
        self.crash()
        self.world.clock.call_later(RESTART_S * SECOND, self.start)


class Process:
    """One run of a member, or of a copy."""

    node: Node

    def __init__(self, host: Host) -> None:
        self.host, self.world = host, host.world
        self.loop = VirtualLoop(self.world.clock, round_delay=lambda: 0)  # type: ignore[abstract]
        self.world.loops.append(self.loop)
        self.transport = _Transport(self)
        self.machine = ComparingMachine(self, "one_history")
        self.is_up = False
        self.loop.create_task(self._run())

    async def _run(self) -> None:
        try:
            self.node = await self._start_node()
            await self.transport.connect()
            self.is_up = True
            await self.node.wait_stopped()
        except CopyOfMember as error:
            if not self.host.is_copy:
                self.loop.add_finding(Violation("member_stays", f"{self.host.address}: {error}"))
            self.world.clock.call_later(0, self.host.stopped_as_copy)
        except Exception as error:
            self.loop.add_finding(error)

    async def _start_node(self) -> Node:
        host, world = self.host, self.world
        directory = DataDirectory.open(
            PATH,
            cluster_id=CLUSTER_ID,
            node_id=host.node_id,
            members=world.listed,
            disk=host.disk,
            make_incarnation=lambda: host.node_id,
        )
        config = NodeConfig(
            data_dir=PATH,
            peer_urls=(host.url,),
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


class _Stream:
    """Carries messages in one direction, in order."""

    def __init__(self, sender: Process, receiver: Process) -> None:
        self.sender, self.receiver = sender, receiver
        self.is_open = True
        self._arrives_at = 0

    def close(self) -> None:
        self.is_open = False

    def send(self, message: Message) -> None:
        clock = self.sender.world.clock
        self._arrives_at = max(self._arrives_at, clock.now + self.sender.world.delay())
        clock.call_later(self._arrives_at - clock.now, self.receiver.loop.post, self._arrive, message)

    def _arrive(self, message: Message) -> None:
        if self.is_open and (handler := self.receiver.transport.handler) is not None:
            handler.on_messages([message])


class _Transport:
    def __init__(self, process: Process) -> None:
        self._own, self._world = process, process.world
        self.stats = TransportStats()
        self.handler: TransportHandler | None = None
        self._peers: dict[NodeId, Peer] = {}
        self._inbound: dict[NodeId, _Stream] = {}
        self._outbound: dict[NodeId, _Stream] = {}
        self._dialling: dict[NodeId, _Stream] = {}
        self._processes = PeerProcesses(self._identify, self._is_connected, self._end_others)

    async def start(self, handler: TransportHandler) -> None:
        self.handler = handler

    async def stop(self) -> None:
        self.handler = None

    def set_peers(self, peers: Sequence[Peer], removed: Collection[NodeId]) -> None:
        self._peers = {peer.node_id: peer for peer in peers}

    def open_pipe(self, node_id: NodeId) -> NoReturn:
        raise PipeBroken("this network has no pipes")

    def connected(self) -> frozenset[NodeId]:
        return frozenset(node_id for node_id, stream in self._outbound.items() if stream.is_open)

    def send(self, messages: Sequence[Message]) -> None:
        for message in messages:
            if message.to in self.connected():
                self._outbound[message.to].send(message)

    def streams(self) -> list[_Stream]:
        return [*self._inbound.values(), *self._outbound.values(), *self._dialling.values()]

    async def connect(self) -> None:
        """Begin to dial the peers. Raises CopyOfMember."""
        node = self._own.node
        self._starts = node._parts.first_vote
        self._copy_check = startup.copy_check(node.config, node._parts.directory, node._parts.members)
        if self._copy_check.is_due_at_start:
            await self._check_copy()
        for node_id in self._peers:
            self._own.loop.create_task(self._keep_dialling(node_id))

    async def _keep_dialling(self, node_id: NodeId) -> None:
        for attempt in count():
            await asyncio.sleep(REDIAL_S * self._world.random.random())
            if self.handler is None or node_id in self.connected():
                continue
            inbound = self._inbound.get(node_id)
            advertised = [inbound.sender.host.address] if inbound and inbound.is_open else []
            addresses = [*self._peers[node_id].addresses, *advertised]
            try:
                await self._dial(node_id, addresses[attempt % len(addresses)])
            except CopyOfMember as error:
                self.handler.on_fatal(error)

    async def _dial(self, node_id: NodeId, address: str) -> None:
        other = self._world.process_at(address)
        if other is None or not other.is_up:
            return
        self._dialling[node_id] = stream = _Stream(self._own, other)
        reply = other.loop.create_task(
            other.transport._accept(stream, self._starts.last_known_start(node_id))
        )
        arrived = self._own.loop.create_future()
        reply.add_done_callback(
            partial(self._world.clock.call_later, self._world.delay(), arrived.set_result)
        )
        await asyncio.wait([arrived], timeout=KEEPALIVE_S)
        if not arrived.done() or other.loop.is_dead:
            stream.close()
            return
        if (starts := reply.result()) is None:
            await self._check_copy()
            return
        self._starts.check_reported_start(starts[0])
        self._starts.remember(node_id, starts[1])
        if address in self._peers[node_id].addresses:
            self._processes.admit(node_id, other.node.run_id)
        if self._processes.is_current(node_id, other.node.run_id):
            self._outbound[node_id] = stream
        else:
            stream.close()

    async def _accept(self, stream: _Stream, remembered: int) -> tuple[int, int] | None:
        """Return the sender's last known start and this member's present one, or None to refuse."""
        sender, run_id = stream.sender.host, stream.sender.node.run_id
        address, node_id = sender.address, sender.node_id
        if await self._processes.refusal(node_id, node_id, run_id, self._peers[node_id].addresses):
            self._world.counts["refusals"] += 1
            return None
        self._starts.check_reported_start(remembered)
        self._processes.admit(node_id, run_id, [address])
        self._inbound[node_id] = stream
        return self._starts.last_known_start(node_id), self._starts.own

    async def _identify(self, node_id: NodeId, incarnation: int, address: str) -> int:
        await asyncio.sleep(self._world.delay() / SECOND)
        other = self._world.process_at(address)
        if other is None or not other.is_up:
            await asyncio.sleep(self._world.random.choice((0, PROBE_TIMEOUT_S)))
            return 0
        answer = self._own.loop.create_future()
        other.loop.post(self._world.clock.call_later, self._world.delay(), answer.set_result, None)
        await asyncio.wait([answer], timeout=PROBE_TIMEOUT_S)
        return other.node.run_id if answer.done() else 0

    async def _check_copy(self) -> None:
        node = self._own.node
        if self._own.host.checks_itself:
            await self._copy_check.run(node.run_id, partial(self._identify, node.node_id, node.node_id))

    def _is_connected(self, node_id: NodeId) -> bool:
        return node_id in self.connected() or (node_id in self._inbound and self._inbound[node_id].is_open)

    def _end_others(self, node_id: NodeId, run_id: int) -> None:
        for stream in (*self._inbound.values(), *self._outbound.values()):
            other = stream.receiver if stream.sender is self._own else stream.sender
            if other.host.node_id == node_id and other.node.run_id != run_id:
                self._world.counts["copies_displaced"] += stream.is_open and other.host.is_copy
                stream.close()
