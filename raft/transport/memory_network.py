"""An in-process network for tests, which behaves like grpc_transport.py and can inject faults.

Messages are delivered in order, without serialization, in a later iteration of the event loop. A fault hook
may drop or delay each message. As with the real transport, no message is delivered twice.

A *pipe* is a bidirectional stream that carries snapshots (`Pipe` in interface.py). Like a TCP connection, it
breaks if the network between its two members is cut in either direction.

As on a real network, any member can reach any other, even one that is not listed as its peer. A receiver
rejects only senders that it knows to have been removed from the cluster.
"""

import asyncio
import logging
from collections.abc import AsyncIterator, Callable, Collection, Sequence
from contextlib import asynccontextmanager
from typing import Final

from raft.core.errors import MemberRemoved
from raft.core.messages import ChangeRequest, Message, Propose
from raft.core.types import NodeId
from raft.transport.interface import (
    ClusterDescription,
    ClusterNotReady,
    ClusterUnreachable,
    Peer,
    Pipe,
    PipeBroken,
    TransportHandler,
    TransportStats,
)
from raft.transport.pipe import CLOSED, PIPE_END_TIMEOUT_S, PIPES_PER_MEMBER_MAX, Inbox, check_frame

logger = logging.getLogger(__name__)

DROP: Final = -1.0
"""The value that a fault hook returns to drop a message."""

FaultHook = Callable[[Message], float]
"""Returns the delay of a message in seconds, 0 for the next iteration of the event loop, or DROP."""


class MemoryNetwork:
    """Routes messages and pipes between MemoryTransports."""

    def __init__(self) -> None:
        self.fault: FaultHook | None = None
        self.pipe_fault: PipeFaultHook | None = None
        self._links: dict[MemoryLink, None] = {}
        self._live: dict[NodeId, MemoryTransport] = {}
        self._cut: set[tuple[NodeId, NodeId]] = set()

    def transport(self, node_id: NodeId, incarnation: int = 0) -> MemoryTransport:
        """Create a member's transport, which is reachable from `start` until `stop`. A nonzero `incarnation`
        (the id of its data directory) is passed to the other members' handshake callback, `on_greeted`."""
        return MemoryTransport(self, node_id, incarnation)

    def describe(self, node_id: NodeId) -> ClusterDescription:
        """Return a member's cluster description. Raises ClusterUnreachable, ClusterNotReady."""
        transport = self._live.get(node_id)
        if transport is None or transport._handler is None:
            raise ClusterUnreachable(f"{node_id:x} is not running")
        description = transport._handler.describe_cluster()
        if description is None:
            raise ClusterNotReady(f"{node_id:x} does not know its cluster yet; try again")
        return description

    def cut(self, sender: NodeId, to: NodeId) -> None:
        """Drop all traffic from `sender` to `to` until `heal` is called, and break the pipes between them.
        Messages in the opposite direction are unaffected."""
        self._cut.add((sender, to))
        for link in self._attached_links(sender):
            if to in link.ends:
                link.break_("the link is cut")

    def isolate(self, node_id: NodeId, others: Sequence[NodeId]) -> None:
        for other in others:
            self.cut(node_id, other)
            self.cut(other, node_id)

    def heal(self) -> None:
        self._cut.clear()

    def _join(self, transport: MemoryTransport) -> None:
        if transport.node_id in self._live:
            raise ValueError(f"{transport.node_id:x} is already on the network")
        self._live[transport.node_id] = transport

    def _leave(self, transport: MemoryTransport) -> None:
        if self._live.get(transport.node_id) is transport:
            del self._live[transport.node_id]
            loop = asyncio.get_running_loop()
            for other in self._live.values():
                # Partitioned members are not notified, as if the host were gone.
                if not {(other.node_id, transport.node_id), (transport.node_id, other.node_id)} & self._cut:
                    loop.call_soon(other._report_refused_connection, transport.node_id)

    def _attached_links(self, node_id: NodeId) -> list[MemoryLink]:
        return [link for link in self._links if node_id in link.ends]

    def _connect(self, sender: NodeId, to: NodeId) -> MemoryLink:
        """Connect two members by a pipe. Raises PipeBroken."""
        receiver = self._live.get(to)
        if sender not in self._live:
            raise PipeBroken(f"no pipe to {to:x}: this member is not running")
        if receiver is None or receiver._handler is None or sender == to:
            raise PipeBroken(f"no pipe to {to:x}: it is not running")
        if (sender, to) in self._cut or (to, sender) in self._cut:
            raise PipeBroken(f"no pipe to {to:x}: the link is cut")
        if sender in receiver._removed:
            self._live[sender]._on_refused_as_removed(to)
            raise PipeBroken(f"no pipe to {to:x}: it says that this member was removed")
        if sum(link.ends == (sender, to) for link in self._links) >= PIPES_PER_MEMBER_MAX:
            raise PipeBroken(f"no pipe to {to:x}: {PIPES_PER_MEMBER_MAX} pipes are open already")
        link = MemoryLink(sender, to, self._should_break_pipe)
        self._links[link] = None
        link.serve(receiver._handler, self._disconnect)
        return link

    def _disconnect(self, link: MemoryLink) -> None:
        self._links.pop(link, None)

    def _should_break_pipe(self, sender: NodeId, to: NodeId, frame: bytes) -> bool:
        return self.pipe_fault is not None and self.pipe_fault(sender, to, frame)

    def _reachable_members(self, sender: NodeId) -> frozenset[NodeId]:
        return frozenset(to for to in self._live if to != sender and (sender, to) not in self._cut)

    def _route(self, message: Message) -> bool:
        """Send a message. Return False if it was definitely not sent."""
        receiver = self._live.get(message.to)
        if receiver is None:
            return False
        if (message.sender, message.to) in self._cut:
            return True
        if self._is_refused(message):
            return False
        delay_s = self.fault(message) if self.fault is not None else 0.0
        if delay_s == 0.0:
            receiver._arrive(message)
        elif delay_s > 0.0:
            asyncio.get_running_loop().call_later(delay_s, self._deliver_delayed, message)
        return True

    def _deliver_delayed(self, message: Message) -> None:
        receiver = self._live.get(message.to)
        if receiver is not None and not self._is_refused(message):
            receiver._arrive(message)

    def _is_refused(self, message: Message) -> bool:
        """Whether the receiver knows that the sender was removed. Notifies the sender unless the link
        is cut."""
        receiver, sender = self._live.get(message.to), self._live.get(message.sender)
        if receiver is None or message.sender not in receiver._removed:
            return False
        if sender is not None and (message.to, message.sender) not in self._cut:
            sender._on_refused_as_removed(message.to)
        return True

    def _incarnation(self, node_id: NodeId) -> int:
        transport = self._live.get(node_id)
        return 0 if transport is None else transport.incarnation


class MemoryTransport:
    """One member's transport on a MemoryNetwork. Create it with `MemoryNetwork.transport`."""

    def __init__(self, network: MemoryNetwork, node_id: NodeId, incarnation: int = 0) -> None:
        self.node_id = node_id
        self.incarnation = incarnation
        self._network = network
        self._stats = TransportStats()
        self._handler: TransportHandler | None = None
        self._arrived: list[Message] = []
        self._peers: frozenset[NodeId] = frozenset()
        self._removed: frozenset[NodeId] = frozenset()
        self._reported: dict[NodeId, int] = {}
        """Incarnations that were reported to the handler."""
        self._is_refused = False

    @property
    def stats(self) -> TransportStats:
        return self._stats

    async def start(self, handler: TransportHandler) -> None:
        self._handler = handler
        self._network._join(self)

    def send(self, messages: Sequence[Message]) -> None:
        if self._handler is None:
            return
        unsent: list[Message] = []
        lost: set[NodeId] = set()
        for message in messages:
            if self._network._route(message):
                self._stats.messages_sent += 1
            else:
                self._stats.dropped_no_stream += 1
                lost.add(message.to)
                if isinstance(message, Propose | ChangeRequest):
                    unsent.append(message)
        if lost:
            asyncio.get_running_loop().call_soon(self._report, unsent, lost)

    def set_peers(self, peers: Sequence[Peer], removed: Collection[NodeId]) -> None:
        """Set the peers, as in Transport. Their addresses are ignored."""
        ids = frozenset([peer.node_id for peer in peers])
        if self.node_id in ids:
            raise ValueError("a member is not a peer of itself")
        former_peers = (self._peers - ids) | frozenset(removed)
        self._peers, self._removed = ids, frozenset(removed)
        for link in self._network._attached_links(self.node_id):
            if not former_peers.isdisjoint(link.ends):
                link.break_("it is no longer a member of this cluster")

    def connected(self) -> frozenset[NodeId]:
        return self._network._reachable_members(self.node_id)

    @asynccontextmanager
    async def open_pipe(self, node_id: NodeId) -> AsyncIterator[Pipe]:
        link = self._network._connect(self.node_id, node_id)
        try:
            yield link.near
            await link.end()
        finally:
            await link.close()

    async def stop(self) -> None:
        self._handler = None
        self._arrived = []
        self._network._leave(self)
        for link in self._network._attached_links(self.node_id):
            link.break_("a member is stopping")
            await link.close()

    def _arrive(self, message: Message) -> None:
        if not self._arrived:
            asyncio.get_running_loop().call_soon(self._deliver)
        self._arrived.append(message)

    def _deliver(self) -> None:
        arrived, self._arrived = self._arrived, []
        if self._handler is not None and arrived:
            self._stats.messages_received += len(arrived)
            for sender in {message.sender: None for message in arrived}:
                self._report_handshake(self._handler, sender)
            self._handler.on_messages(arrived)

    def _report_handshake(self, handler: TransportHandler, sender: NodeId) -> None:
        incarnation = self._network._incarnation(sender)
        if incarnation and self._reported.get(sender) != incarnation:
            self._reported[sender] = incarnation
            handler.on_greeted(sender, incarnation)

    def _on_refused_as_removed(self, by: NodeId) -> None:
        """Schedule a fatal error, at most once, because peer `by` says that this member was removed."""
        if not self._is_refused:
            self._is_refused = True
            asyncio.get_running_loop().call_soon(self._report_removal, by)

    def _report_removal(self, by: NodeId) -> None:
        if self._handler is not None:
            error = MemberRemoved(f"this member was removed from the cluster, says {by:x}")
            self._handler.on_fatal(error)

    def _report_refused_connection(self, node_id: NodeId) -> None:
        if self._handler is not None:
            self._stats.refused_after_stream += 1
            self._handler.on_refused(node_id)

    def _report(self, unsent: list[Message], lost: set[NodeId]) -> None:
        if self._handler is None:
            return
        if unsent:
            self._handler.on_unsent(unsent)
        for node_id in sorted(lost):
            self._handler.on_unreachable(node_id)


type PipeFaultHook = Callable[[NodeId, NodeId, bytes], bool]
"""Called with the sender, the receiver and each frame. If it returns True, the frame is lost and the pipe
breaks."""


class MemoryPipe:
    """One end of a MemoryLink."""

    def __init__(self, link: MemoryLink, sender: NodeId, to: NodeId) -> None:
        self.inbox = Inbox()
        self.other: MemoryPipe = self
        self._link = link
        self._sender = sender
        self._to = to
        self._sending = asyncio.Lock()

    async def send(self, frame: bytes) -> None:
        check_frame(frame)
        async with self._sending:
            # Each frame takes one iteration of the event loop, as on a real network.
            await asyncio.sleep(0)
            if not self.inbox.check_may_send():
                return
            if self._link.is_faulty(self._sender, self._to, frame):
                self._link.break_("a frame was lost")
                self.inbox.check_may_send()
            try:
                await self.other.inbox.wait_room()
            except asyncio.CancelledError:
                self._link.break_("a send was cancelled halfway")
                raise
            self.other.inbox.put(frame)

    async def receive(self) -> bytes | None:
        return await self.inbox.get()

    def end(self) -> None:
        self.inbox.discard()
        self.other.inbox.end()


class MemoryLink:
    """The connection between the two ends of a pipe. `near` is the end that dialled, and `far` the other."""

    def __init__(
        self, sender: NodeId, to: NodeId, is_faulty: Callable[[NodeId, NodeId, bytes], bool]
    ) -> None:
        self.ends = (sender, to)
        self.is_faulty = is_faulty
        self.near = MemoryPipe(self, sender, to)
        self.far = MemoryPipe(self, to, sender)
        self.near.other, self.far.other = self.far, self.near
        self._task: asyncio.Task[None] | None = None

    def serve(self, handler: TransportHandler, closed: Callable[[MemoryLink], None]) -> None:
        """Run `handler` on the far end in a new task, and call `closed` when that task finishes."""
        sender, to = self.ends
        name = f"raft pipe from {sender:x} to {to:x}"
        self._task = asyncio.create_task(self._serve(handler), name=name)
        self._task.add_done_callback(lambda _: closed(self))

    def break_(self, cause: str) -> None:
        self.near.inbox.break_(cause)
        self.far.inbox.break_(cause)
        if self._task is not None:
            self._task.cancel()

    async def end(self) -> None:
        """Close the near end normally, and wait for the far end to close too."""
        self.near.end()
        assert self._task is not None
        await asyncio.wait([self._task], timeout=PIPE_END_TIMEOUT_S)

    async def close(self) -> None:
        """Release everything, and break the pipe if it has not ended. May be called twice."""
        assert self._task is not None
        self.near.inbox.break_(CLOSED)
        self.far.inbox.break_("the other end is gone")
        self._task.cancel()
        if self._task is not asyncio.current_task():
            await asyncio.wait([self._task])

    async def _serve(self, handler: TransportHandler) -> None:
        try:
            await handler.serve_pipe(self.ends[0], self.far)
            self.far.end()
        except PipeBroken as error:
            self.near.inbox.break_(str(error))
        except TimeoutError:
            self.near.inbox.break_("it timed out")
        except Exception:
            logger.exception("a pipe from %x failed", self.ends[0])
            self.near.inbox.break_("internal error at the other end")
        finally:
            if not self.near.inbox.ended:
                self.near.inbox.break_("it was aborted")
            self.far.inbox.break_(CLOSED)
