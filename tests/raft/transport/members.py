"""Members with a transport and a handler that records everything, for all tests of transports."""

import asyncio
import dataclasses
import random
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from typing import Any

from raft.core import messages as m
from raft.core.errors import RaftError
from raft.core.types import NodeId
from raft.transport.faulty_transport import FaultyTransport
from raft.transport.grpc_transport import GrpcTransport
from raft.transport.interface import ClusterDescription, Peer, Pipe, PipeBroken, Transport, TransportStats
from raft.transport.memory_network import MemoryNetwork
from raft.transport.options import LocalMember, TransportOptions
from tests.support.ports import free_ports
from tests.support.raft.cluster import until

CLUSTER = 77
FAST = TransportOptions(
    reconnect_first_s=0.01,
    reconnect_max_s=0.05,
    handshake_timeout_s=2.0,
    keepalive_s=0.3,
    keepalive_timeout_s=3.0,
    probe_timeout_s=20.0,  # loopback always answers, and a probe that times out is not repeated
)

type Serve = Callable[[Pipe], Awaitable[None]]


async def nothing(pipe: Pipe) -> None:
    """Serve a pipe by receiving every frame."""
    while await pipe.receive() is not None:
        pass


class Handler:
    """Records what a transport reports. Serves pipes with `serve`, and records how each one ended."""

    def __init__(self) -> None:
        self.serve: Serve = nothing
        self.senders: list[NodeId] = []
        self.endings: list[str] = []
        """"returned", "cancelled", or the text of what was raised."""
        self.messages: list[m.Message] = []
        self.batches: list[int] = []
        """The number of messages in each call of on_messages."""
        self.unsent: list[m.Message] = []
        self.unreachable: list[NodeId] = []
        self.gone: list[NodeId] = []
        self.fatal: list[RaftError] = []
        self.handshakes: list[tuple[NodeId, int]] = []
        self.description: ClusterDescription | None = None

    async def serve_pipe(self, node_id: NodeId, pipe: Pipe) -> None:
        self.senders.append(node_id)
        try:
            await self.serve(pipe)
            self.endings.append("returned")
        except asyncio.CancelledError:
            self.endings.append("cancelled")
            raise
        except Exception as error:
            self.endings.append(f"{type(error).__name__}: {error}")
            raise

    async def ended(self, count: int = 1) -> str:
        """Wait until `count` served pipes have ended. Return how the last one ended."""
        await until(lambda: len(self.endings) >= count, f"{count} servings over")
        return self.endings[-1]

    def on_messages(self, messages: Sequence[m.Message]) -> None:
        self.messages.extend(messages)
        self.batches.append(len(messages))

    def on_unsent(self, messages: Sequence[m.Message]) -> None:
        self.unsent.extend(messages)

    def on_unreachable(self, node_id: NodeId) -> None:
        self.unreachable.append(node_id)

    def on_refused(self, node_id: NodeId) -> None:
        self.gone.append(node_id)

    def on_fatal(self, error: RaftError) -> None:
        self.fatal.append(error)

    def on_greeted(self, node_id: NodeId, incarnation: int) -> None:
        self.handshakes.append((node_id, incarnation))

    def describe_cluster(self) -> ClusterDescription | None:
        return self.description


class End:
    """One member, with any transport."""

    def __init__(self, transport: Transport) -> None:
        self.transport = transport
        self.handler = Handler()

    async def start(self) -> End:
        await self.transport.start(self.handler)
        return self

    @property
    def stats(self) -> TransportStats:
        return self.transport.stats

    async def connected(self, *others: NodeId) -> None:
        """Wait until there are streams to `others`."""
        await until(lambda: self.transport.connected() >= set(others), f"streams to {others}")


class GrpcEnd(End):
    """One member with a GrpcTransport.

    `changes` are fields of its LocalMember, and: `dialled`, the ports of its peers; `options`, which differ
    from FAST; `incarnations`, which it knows; `starts`, `founding` and `copy_check`.
    """

    def __init__(self, node_id: NodeId, ports: dict[NodeId, int], **changes: Any) -> None:
        self.incarnations: dict[NodeId, int] = changes.pop("incarnations", {})
        self.check_fails: Exception | None = None
        dialled: dict[NodeId, int | Sequence[int]] = changes.pop("dialled", ports)
        more = {name: changes.pop(name) for name in ("starts", "founding", "copy_check") if name in changes}
        options = dataclasses.replace(FAST, **changes.pop("options", {}))
        own: dict[str, Any] = {
            "cluster_id": CLUSTER,
            "node_id": node_id,
            "name": f"n{node_id}",
            "incarnation": 100 + node_id,
            "run_id": random.getrandbits(63) + 1,
            **changes,
        }
        self.own = LocalMember(**own)
        peers = [
            peer(i, *([ports] if isinstance(ports, int) else ports))
            for i, ports in dialled.items()
            if i != node_id
        ]
        self.grpc = GrpcTransport(
            self.own, peers, [f"127.0.0.1:{ports[node_id]}"], self._check, options=options, **more
        )
        super().__init__(self.grpc)

    def _check(self, node_id: NodeId, incarnation: int) -> bool:
        if self.check_fails is not None:
            raise self.check_fails
        return self.incarnations.setdefault(node_id, incarnation) == incarnation


def peer(node_id: NodeId, *ports: int) -> Peer:
    return Peer(node_id, f"n{node_id}", tuple(f"127.0.0.1:{port}" for port in ports))


def heartbeat(sender: NodeId, to: NodeId, commit_index: int = 0) -> m.Heartbeat:
    return m.Heartbeat(sender, to, 5, commit_index)


def no_tasks_left() -> None:
    left = [task.get_name() for task in asyncio.all_tasks() if "raft" in task.get_name()]
    assert not left


@asynccontextmanager
async def joined(kind: str) -> AsyncIterator[tuple[End, End]]:
    """Start members 1 and 2, on "grpc" or in "memory". With "faulty " before it, each has a
    FaultyTransport."""
    if kind.endswith("grpc"):
        ports = dict(enumerate(free_ports(2), 1))
        ends: list[End] = [GrpcEnd(1, ports), GrpcEnd(2, ports)]
    else:
        network = MemoryNetwork()
        ends = [End(network.transport(1)), End(network.transport(2))]
    if kind.startswith("faulty"):
        for end in ends:
            end.transport = FaultyTransport(end.transport, random.Random(0))
    for end in ends:
        await end.start()
    try:
        yield ends[0], ends[1]
    finally:
        for end in ends:
            await end.transport.stop()
        no_tasks_left()


async def receive_all(pipe: Pipe) -> list[bytes]:
    frames = []
    while (frame := await pipe.receive()) is not None:
        frames.append(frame)
    return frames


async def send_until_broken(pipe: Pipe, frame: bytes) -> str:
    """Send until that fails, and return the reason."""
    try:
        while True:
            await pipe.send(frame)
    except PipeBroken as error:
        return str(error)


async def forever(pipe: Pipe) -> None:
    await asyncio.Event().wait()


async def until_serving(end: End, count: int = 1) -> None:
    await until(lambda: len(end.handler.senders) >= count, f"{count} pipes served")
