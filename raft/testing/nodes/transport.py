"""A Transport between simulated processes. Messages travel over the virtual network. Pipes, the streams that
carry snapshots, have separate links.

It produces every failure that raft/transport/interface.py allows: messages are lost, with or without notice
to the sender, and a dead node or a cut link is sometimes detected before anything is sent. Some seeds go
further and duplicate or reorder messages, which Raft must also tolerate.

A pipe connects two processes, and does not survive a restart of either. Its frames arrive in order, each
after its own delay, and at most INBOX_FRAMES_MAX may be unread. A pipe breaks when one end dies, when the
network is cut in either direction, or at random. Each end notices after a delay, and frames in flight are
lost.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Sequence
from types import TracebackType
from typing import TYPE_CHECKING, cast

from raft.core.errors import MemberRemoved, StorageError
from raft.core.messages import ChangeRequest, Message, Propose
from raft.core.types import NodeId
from raft.storage.errors import IncarnationMismatch
from raft.testing.world.clock import TICK, Time
from raft.transport.interface import IdentityRefused, Peer, Pipe, PipeBroken, TransportHandler, TransportStats
from raft.transport.pipe import (
    CLOSED,
    INBOX_FRAMES_MAX,
    PIPE_END_TIMEOUT_S,
    PIPES_PER_MEMBER_MAX,
    Inbox,
    check_frame,
)

if TYPE_CHECKING:
    from raft.runtime.driver import Driver
    from raft.testing.nodes.node import SimNode

REPORTED_LOSS_SHARE = 0.5
"""Share of losses that are reported to the sender after the fact."""


class VirtualTransport:
    """The transport of one process. `find` returns another member's transport, if that member is running."""

    def __init__(self, process: SimNode, find: Callable[[NodeId], VirtualTransport | None]) -> None:
        self.process = process
        self.find = find
        self.handler: TransportHandler | None = None
        self.links: dict[VirtualLink, None] = {}
        self.removed: frozenset[NodeId] = frozenset()
        self._stats = TransportStats()
        self._peers: frozenset[NodeId] = frozenset()
        self.waiting: list[Message] = []
        """Messages that were received but not yet handled."""
        self._peer_incarnations: dict[NodeId, int] = {}
        self._peer_starts: dict[NodeId, int] = {}
        """Each peer's start id as of the last exchange of start ids with it."""
        self._is_refused = False

    @property
    def stats(self) -> TransportStats:
        return self._stats

    async def start(self, handler: TransportHandler) -> None:
        self.handler = handler

    def connected(self) -> frozenset[NodeId]:
        reached = [
            to for to in sorted(self._peers) if self._can_reach(to) and not self._has_wrong_incarnation(to)
        ]
        for to in reached:
            self._shake_hands(to)
        return frozenset(reached)

    # Messages

    def send(self, messages: Sequence[Message]) -> None:
        process = self.process
        if self.handler is None or process.loop.is_dead:
            return
        notice_probability = process.world.profile.detect_cut
        unsent: list[Message] = []
        lost: dict[NodeId, None] = {}
        for message in messages:
            to = message.to
            if self._has_stream_to(to) and (
                self._can_reach(to) or process.random.random() >= notice_probability
            ):
                self._stats.messages_sent += 1
                process.world.send(message)
                continue
            self._stats.dropped_no_stream += 1
            lost[to] = None
            if isinstance(message, Propose | ChangeRequest):
                unsent.append(message)
        if lost:
            process.loop.post(self._report, unsent, list(lost))

    def deliver(self, message: Message) -> None:
        if message.sender in self.removed:
            self._refuse(message.sender)
            return
        if self._has_wrong_incarnation(message.sender):
            return
        if not self.waiting:
            self.process.loop.post(self._deliver_waiting)
        self.waiting.append(message)

    def message_lost(self, node_id: NodeId) -> None:
        """Record that a message did not reach `node_id`. The sender may or may not be notified."""
        if self.process.random.random() < REPORTED_LOSS_SHARE:
            self.process.loop.post(self._report, [], [node_id])

    def connection_refused(self, node_id: NodeId) -> None:
        """Report that `node_id` refused a connection, after any messages already received from it."""
        self.process.loop.post(self._report_refused_connection, node_id)

    def _report_refused_connection(self, node_id: NodeId) -> None:
        if self.handler is not None:
            self._stats.refused_after_stream += 1
            self.handler.on_refused(node_id)

    def _has_stream_to(self, to: NodeId) -> bool:
        """Return whether a stream to `to` exists in the absence of faults: `to` is a peer, or an unlisted
        member that dialled in."""
        other = self.find(to)
        return to in self._peers or (other is not None and self.process.node_id in other._peers)

    def _can_reach(self, to: NodeId) -> bool:
        network = self.process.world.network
        own_id = self.process.node_id
        is_connected = not (network.is_cut(own_id, to) or network.is_cut(to, own_id))
        other = self.find(to)
        return is_connected and other is not None and other.handler is not None

    def _deliver_waiting(self) -> None:
        arrived, self.waiting = self.waiting, []
        if self.handler is None:
            return
        self._stats.messages_received += len(arrived)
        for sender in {message.sender: None for message in arrived}:
            self._shake_hands(sender)
        self.handler.on_messages(arrived)

    def _shake_hands(self, sender: NodeId) -> None:
        other = self.find(sender)
        if other is None or self.handler is None:
            return
        if self._peer_incarnations.get(sender) != other.process.incarnation:
            self._peer_incarnations[sender] = other.process.incarnation
            self.handler.on_greeted(sender, other.process.incarnation)
        self._exchange_starts(other)

    def _has_wrong_incarnation(self, node_id: NodeId) -> bool:
        """Return whether either member recorded a different incarnation of the other, which then exits."""
        other = self.find(node_id)
        if other is None or other.handler is None or self.handler is None:
            return False
        for subject, observer in ((self, other), (other, self)):
            recorded = observer.process.directory.incarnations.get(subject.process.node_id)
            if recorded not in (None, subject.process.incarnation):
                subject.process.loop.post(subject._fail_as_wiped, observer.process.node_id)
                return True
        return False

    def _fail_as_wiped(self, by: NodeId) -> None:
        if self.handler is not None:
            self.handler.on_fatal(IdentityRefused(f"{by:x} refuses this member: its disk was wiped"))

    def _exchange_starts(self, other: VirtualTransport) -> None:
        """Exchange start ids as a handshake does (raft/transport/handshake.py). A member's start id is
        recorded only after the member has learned its previously recorded id."""
        if self.handler is None or other.handler is None:
            return
        if self.process.replaced_disks.is_empty or other.process.replaced_disks.is_empty:
            # A newly started member would accept the empty disk, and later refuse the original.
            return
        local, remote = cast("Driver", self.handler).first_vote, cast("Driver", other.handler).first_vote
        local_id, remote_id = self.process.node_id, other.process.node_id
        try:
            self.process.directory.remember_incarnation(remote_id, other.process.incarnation)
            if self._peer_starts.get(remote_id) != remote.own:
                self._peer_starts[remote_id] = remote.own
                local.check_reported_start(remote.last_known_start(local_id))
            if (
                other._peer_starts.get(local_id) == local.own
                and local.last_known_start(remote_id) != remote.own
            ):
                local.remember(remote_id, remote.own)
        except StorageError as error:
            self.handler.on_fatal(error)
        except IncarnationMismatch:
            # The message is from an earlier run. The member is refused when it next connects.
            return

    def _report(self, unsent: list[Message], lost: list[NodeId]) -> None:
        if self.handler is None:
            return
        if unsent:
            self.handler.on_unsent(unsent)
        for node_id in lost:
            self.handler.on_unreachable(node_id)

    # Members

    def set_peers(self, peers: Sequence[Peer], removed: Collection[NodeId]) -> None:
        ids = frozenset(peer.node_id for peer in peers)
        if self.process.node_id in ids:
            raise ValueError("a member is not a peer of itself")
        former_peers = (self._peers - ids) | frozenset(removed)
        self._peers, self.removed = ids, frozenset(removed)
        for link in list(self.links):
            if not former_peers.isdisjoint(link.ids):
                link.break_("it is no longer a member of this cluster", self)

    def _refuse(self, sender: NodeId) -> None:
        """Notify `sender` that it was removed from the cluster."""
        other = self.find(sender)
        if other is not None:
            delay = self.process.world.network.hop_delay()
            self.process.world.clock.call_later(delay, other.refused_as_removed, self.process.node_id)

    def refused_as_removed(self, by: NodeId) -> None:
        if not self._is_refused and not self.process.world.network.is_cut(by, self.process.node_id):
            self._is_refused = True
            self.process.loop.post(self._fail_as_removed, by)

    def _fail_as_removed(self, by: NodeId) -> None:
        if self.handler is not None:
            error = MemberRemoved(f"this member was removed from the cluster, says {by:x}")
            self.handler.on_fatal(error)

    # Pipes

    def open_pipe(self, node_id: NodeId) -> Dial:
        return Dial(self, node_id)

    async def stop(self) -> None:
        self.handler = None
        self.waiting = []
        links = list(self.links)
        for link in links:
            link.break_("a member is stopping", self)
        tasks = [link.task for link in links if link.task is not None and link.far.transport is self]
        if tasks:
            await asyncio.wait(tasks)

    def died(self) -> None:
        """Break all connections of a dead process."""
        for link in list(self.links):
            link.break_("the other end is gone", self)


class VirtualPipe:
    """One end of a link."""

    def __init__(self, link: VirtualLink, transport: VirtualTransport) -> None:
        self.inbox = Inbox()
        self.transport = transport
        self.other = self
        self.has_ended = False
        self.arrives_at: Time = 0
        """The arrival time of the last item sent from this end."""
        self._link = link
        self._window = INBOX_FRAMES_MAX
        self._unread = 0
        self._changed = asyncio.Event()
        self._sending = asyncio.Lock()

    async def send(self, frame: bytes) -> None:
        check_frame(frame)
        async with self._sending:
            try:
                await self._wait_for_window()
            except asyncio.CancelledError:
                self._link.break_("a send was cancelled halfway", self.transport)
                raise
            if self.inbox.check_may_send():
                self._window -= 1
                self._link.carry(self, self.other.arrive, frame)

    async def _wait_for_window(self) -> None:
        await asyncio.sleep(0)
        while self.inbox.check_may_send() and not self._window:
            self._changed.clear()
            await self._changed.wait()

    async def receive(self) -> bytes | None:
        frame = await self.inbox.get()
        if frame is not None:
            self._unread -= 1
            self._link.carry(self, self.other.grow_window, 1)
        return frame

    def end(self) -> None:
        self.has_ended = True
        self.inbox.discard()
        self._changed.set()
        self._link.carry(self, self.other.grow_window, self._unread)
        self._link.carry(self, self.other.ended)

    # Events from the other end

    def arrive(self, frame: bytes) -> None:
        if self.has_ended:
            self._link.carry(self, self.other.grow_window, 1)
        else:
            self._unread += 1
            self.inbox.put(frame)

    def grow_window(self, count: int) -> None:
        self._window += count
        self._changed.set()

    def ended(self) -> None:
        self.inbox.end()
        self._changed.set()
        if self.has_ended and self.other.inbox.ended:
            self._link.close()

    def break_(self, cause: str) -> None:
        self.inbox.break_(cause)
        self._changed.set()


class VirtualLink:
    """The connection between the two ends of a pipe. `near` is the end that dialled."""

    def __init__(self, near: VirtualTransport, far: VirtualTransport) -> None:
        self.ids = (near.process.node_id, far.process.node_id)
        self.near, self.far = VirtualPipe(self, near), VirtualPipe(self, far)
        self.near.other, self.far.other = self.far, self.near
        self.task: asyncio.Task[None] | None = None
        """The task that serves the far end."""
        self.is_closed = False
        self._world = near.process.world
        self._random = near.process.random
        near.links[self] = far.links[self] = None

    def carry(self, source: VirtualPipe, action: Callable[..., None], *arguments: object) -> None:
        """Run `action` at the end opposite `source`, after the link delay."""
        world = self._world
        pause = 0 if world.faults_stopped else world.profile.snapshots.frame_delay_max
        delay = world.network.hop_delay() + (self._random.randrange(pause) if pause else 0)
        source.arrives_at = max(world.clock.now + delay, source.arrives_at)
        world.clock.call_later(
            source.arrives_at - world.clock.now, self._arrive, source.other, action, arguments
        )

    def _arrive(
        self, target: VirtualPipe, action: Callable[..., None], arguments: tuple[object, ...]
    ) -> None:
        if self.is_closed:
            return
        world = self._world
        dialler, other = self.ids
        is_cut = world.network.is_cut(dialler, other) or world.network.is_cut(other, dialler)
        if is_cut or (
            not world.faults_stopped and self._random.random() < world.profile.snapshots.break_pipe
        ):
            self.break_("the connection broke")
            return
        target.transport.process.loop.post(action, *arguments)

    def break_(self, cause: str, by: VirtualTransport | None = None) -> None:
        """Break the link. The initiator `by` notices immediately, and any other end after a delay."""
        if self.is_closed:
            return
        self.close()
        self._world.counts["snapshots_broken"] += 1
        for pipe in (self.near, self.far):
            if pipe.transport is by:
                self._notify(pipe, cause)
            else:
                delay = self._world.network.hop_delay()
                if not self._world.faults_stopped and self._random.random() < 0.3:
                    # No notification arrives, so this end only notices the silence.
                    delay += self._random.randrange(20 * TICK)
                loop = pipe.transport.process.loop
                self._world.clock.call_later(delay, loop.post, self._notify, pipe, cause)

    def _notify(self, pipe: VirtualPipe, cause: str) -> None:
        pipe.break_(cause)
        if pipe is self.far and self.task is not None:
            self.task.cancel()

    def close(self) -> None:
        """Stop delivering on this link."""
        self.is_closed = True
        for pipe in (self.near, self.far):
            pipe.transport.links.pop(self, None)

    def serve(self) -> None:
        transport = self.far.transport
        if transport.handler is None:
            self.break_("a member is stopping", transport)
            return
        name = f"raft pipe from {self.ids[0]:x} to {self.ids[1]:x}"
        self.task = transport.process.loop.create_task(self._serve(transport.handler), name=name)

    async def _serve(self, handler: TransportHandler) -> None:
        transport, far = self.far.transport, self.far
        cause = "it was aborted"
        try:
            transport._shake_hands(self.ids[0])
            await handler.serve_pipe(self.ids[0], far)
            far.end()
            async with asyncio.timeout(PIPE_END_TIMEOUT_S):
                await far.inbox.wait_end()
        except (PipeBroken, TimeoutError) as error:
            cause = str(error) or "it timed out"
        except asyncio.CancelledError:
            pass
        except Exception as error:
            transport.process.loop.add_finding(error)
        else:
            return
        finally:
            far.inbox.break_(CLOSED)
        self.break_(cause, transport)


class Dial:
    """A pipe's context manager. It is a class because the GC would run an abandoned generator's cleanup."""

    def __init__(self, transport: VirtualTransport, node_id: NodeId) -> None:
        self._transport = transport
        self._node_id = node_id
        self._link: VirtualLink | None = None

    async def __aenter__(self) -> Pipe:
        process = self._transport.process
        connected: asyncio.Future[VirtualLink] = process.loop.create_future()
        process.world.clock.call_later(process.world.network.hop_delay(), self._on_dial_arrived, connected)
        self._link = await connected
        self._transport._shake_hands(self._node_id)
        return self._link.near

    def _on_dial_arrived(self, connected: asyncio.Future[VirtualLink]) -> None:
        """Accept or refuse the pipe at the remote end."""
        near, to = self._transport, self._node_id
        world = near.process.world
        link, cause = None, ""
        far = near.find(to)
        if to not in near._peers:
            cause = "no such member is known"
        elif far is None or far.handler is None or not near._can_reach(to):
            cause = "it is not running"
        elif near.process.node_id in far.removed:
            cause = "it says that this member was removed"
            far._refuse(near.process.node_id)
        elif sum(link.ids == (near.process.node_id, to) for link in far.links) >= PIPES_PER_MEMBER_MAX:
            cause = f"{PIPES_PER_MEMBER_MAX} pipes are open already"
        elif near.handler is not None and not near.process.loop.is_dead:
            link = VirtualLink(near, far)
            far.process.loop.post(link.serve)

        def complete() -> None:
            if connected.done():
                if link is not None:
                    link.break_("the dial was abandoned", near)
            elif link is not None:
                connected.set_result(link)
            else:
                connected.set_exception(PipeBroken(f"no pipe to {to:x}: {cause}"))

        world.clock.call_later(world.network.hop_delay(), near.process.loop.post, complete)

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, _: TracebackType | None
    ) -> None:
        link = self._link
        if link is None or self._transport.process.loop.is_dead:
            return
        if error is None:
            link.near.end()
            try:
                async with asyncio.timeout(PIPE_END_TIMEOUT_S):
                    await link.near.inbox.wait_end()
                return
            except PipeBroken, TimeoutError:
                pass
        link.near.inbox.break_(CLOSED)
        link.break_("the other end is gone", self._transport)
