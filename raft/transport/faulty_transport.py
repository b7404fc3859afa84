"""Fault injection: a wrapper around any transport that cuts links, and delays or drops messages.

A link is one direction between this member and a peer. A LinkRule describes its fault:

    none --set_rules--> cut       all messages are dropped
      ^                 delayed   all messages arrive late, in their original order
      |                 lossy     each message is lost with some probability
      '----------------           (delayed and lossy can be combined)

Rules are kept in memory, so a restart clears all faults (ADR 0016).

The wrapper intercepts both the runtime's calls to the real transport and that transport's callbacks. The
rules therefore apply to all traffic between members: messages, forwarded proposals and reads, pipes (the
streams for snapshots, including those already open), and reports that a peer's port is closed.

    runtime -> FaultyTransport.send -> the transport -> network -> the transport -> _InboundHandler -> runtime

The underlying connections stay open, so a link heals immediately. Handshakes on a cut link are reported once
it heals. Two things are never blocked: a fatal refusal (this member was removed, or has a different
incarnation), and Describe calls from a new member that has not joined yet.

A message dropped outbound was definitely not sent, so a Propose or ChangeRequest is reported through
`on_unsent`. One dropped inbound is lost, as on a network.
"""

import asyncio
import enum
import logging
import random
from collections import deque
from collections.abc import AsyncIterator, Callable, Collection, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass, replace
from functools import partial
from typing import Final, NamedTuple

from raft.core.errors import RaftError
from raft.core.messages import AppendEntries, Message, Propose
from raft.core.types import NodeId, entries_bytes
from raft.transport.interface import (
    ClusterDescription,
    Peer,
    Pipe,
    PipeBroken,
    Transport,
    TransportHandler,
    TransportStats,
)
from raft.transport.peer_sender import REPORTED_IF_UNSENT

logger = logging.getLogger(__name__)

DELAY_MS_MAX: Final = 60_000
"""Far above any election timeout. A longer delay is equivalent to loss."""

WAITING_MESSAGES_MAX: Final = 4096
WAITING_BYTES_MAX: Final = 32 * 1024 * 1024
"""Delayed messages on one link, with the same limits as the queue to one member (options.py). Above either
limit messages are lost, as in a router with a full buffer. A single larger message is still delayed."""

_ENVELOPE_BYTES: Final = 64
"""Counted for each message in addition to its entries or commands."""


class Direction(enum.Enum):
    """The direction, as this member sees it."""

    OUT = "out"
    IN = "in"


class Link(NamedTuple):
    """One direction between this member and `peer`."""

    peer: NodeId
    direction: Direction


@dataclass(frozen=True, slots=True)
class LinkRule:
    """The fault applied to one link. Raises ValueError for out-of-range values."""

    is_cut: bool = False
    delay_ms: int = 0
    loss_percent: float = 0.0

    def __post_init__(self) -> None:
        if not 0 <= self.delay_ms <= DELAY_MS_MAX:
            raise ValueError(
                f"a delay of {self.delay_ms} ms is out of range: it must be from 0 to {DELAY_MS_MAX}"
            )
        if not 0 <= self.loss_percent <= 100:
            raise ValueError(f"a loss of {self.loss_percent:g} % is out of range: it must be from 0 to 100")

    @property
    def is_none(self) -> bool:
        return self == NO_FAULT


NO_FAULT: Final = LinkRule()


@dataclass(slots=True)
class LinkFaultStats:
    """Counters since the start of the process. They never decrease."""

    dropped_cut: int = 0
    """Messages in both directions that were lost on a cut link, or waiting on it when it was cut."""
    dropped_loss: int = 0
    dropped_overflow: int = 0
    """Messages that exceeded the limits of a delayed link."""
    handed_back: int = 0
    """Dropped messages that were reported through `on_unsent`."""
    delayed: int = 0
    pipes_broken: int = 0
    refusals_hidden: int = 0
    """How often a closed port behind a cut link was not reported."""


class DelayLine:
    """The delayed items of one link, in order and with one timer.

    An item is either a message or None. None stands for the report that the peer's port is closed, which must
    not overtake the peer's last message.
    """

    def __init__(self, deliver: Callable[[list[Message | None]], None]) -> None:
        self._deliver = deliver
        self._waiting: deque[tuple[float, int, Message | None]] = deque()
        self._waiting_bytes = 0
        self._timer: asyncio.TimerHandle | None = None

    def __len__(self) -> int:
        return len(self._waiting)

    def put(self, item: Message | None, delay_s: float) -> bool:
        """Deliver `item` after `delay_s`, preserving order. Return False if the line is full."""
        size_bytes = _size_bytes(item)
        if len(self._waiting) >= WAITING_MESSAGES_MAX or (
            self._waiting and self._waiting_bytes + size_bytes > WAITING_BYTES_MAX
        ):
            return False
        loop = asyncio.get_running_loop()
        due_s = loop.time() + delay_s
        self._waiting.append((due_s, size_bytes, item))
        self._waiting_bytes += size_bytes
        if self._timer is None:
            self._timer = loop.call_at(due_s, self._on_timer)
        return True

    def flush(self) -> None:
        waiting = self.clear()
        if waiting:
            self._deliver(waiting)

    def clear(self) -> list[Message | None]:
        waiting = [item for _, _, item in self._waiting]
        self._waiting.clear()
        self._waiting_bytes = 0
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        return waiting

    def _on_timer(self) -> None:
        loop = asyncio.get_running_loop()
        # A timer may fire slightly early, because of the clock's resolution. Its item is still due.
        now_s = max(loop.time(), self._waiting[0][0])
        due: list[Message | None] = []
        while self._waiting and self._waiting[0][0] <= now_s:
            _, size_bytes, item = self._waiting.popleft()
            self._waiting_bytes -= size_bytes
            due.append(item)
        self._timer = loop.call_at(self._waiting[0][0], self._on_timer) if self._waiting else None
        self._deliver(due)


def _size_bytes(item: Message | None) -> int:
    if isinstance(item, AppendEntries):
        return _ENVELOPE_BYTES + entries_bytes(item.entries)
    if isinstance(item, Propose):
        return _ENVELOPE_BYTES + sum(map(len, item.payloads))
    return _ENVELOPE_BYTES


class FaultyTransport:
    """A Transport that wraps another one and injects faults: cut links, delays and message loss. Without
    rules, everything passes unchanged. `source` decides which messages are lost."""

    def __init__(self, inner: Transport, source: random.Random) -> None:
        self.fault_stats = LinkFaultStats()
        self._inner = inner
        self._source = source
        self._handler: TransportHandler | None = None
        self._rules: dict[Link, LinkRule] = {}
        """The rules of links that have a fault."""
        self._lines: dict[Link, DelayLine] = {}
        self._pipes: set[FaultyPipe] = set()
        self._deferred_handshakes: dict[NodeId, int] = {}
        """Incarnations from handshakes on cut links, not yet reported."""

    # Faults

    @property
    def rules(self) -> Mapping[Link, LinkRule]:
        return dict(self._rules)

    def waiting(self, link: Link) -> int:
        line = self._lines.get(link)
        return 0 if line is None else len(line)

    def set_rules(self, rules: Mapping[Link, LinkRule]) -> None:
        """Replace all rules. An empty set of rules heals every link.

        Delayed messages on a link that is now cut are dropped. If a link no longer has a delay, they are
        delivered immediately.
        """
        old, self._rules = self._rules, {link: rule for link, rule in rules.items() if not rule.is_none}
        if old != self._rules:
            logger.warning("injected faults now: %s", _format_rules(self._rules))
        for link in old.keys() | self._rules.keys():
            rule = self.rule(link)
            if rule.is_cut and not old.get(link, NO_FAULT).is_cut:
                self._cut(link)
            elif not rule.delay_ms and link in self._lines:
                self._lines.pop(link).flush()
        for node_id in [node_id for node_id in self._deferred_handshakes if not self.is_cut(node_id)]:
            incarnation = self._deferred_handshakes.pop(node_id)
            if self._handler is not None:
                self._handler.on_greeted(node_id, incarnation)

    def rule(self, link: Link) -> LinkRule:
        return self._rules.get(link, NO_FAULT)

    def is_cut(self, node_id: NodeId) -> bool:
        """Whether either direction of the link to `node_id` is cut."""
        return any(self.rule(Link(node_id, direction)).is_cut for direction in Direction)

    @property
    def has_rules(self) -> bool:
        return bool(self._rules)

    def _cut(self, link: Link) -> None:
        for pipe in self._pipes:
            if pipe.peer == link.peer:
                pipe.break_(CUT)
        line = self._lines.pop(link, None)
        waiting = [] if line is None else [item for item in line.clear() if item is not None]
        self.fault_stats.dropped_cut += len(waiting)
        if link.direction is Direction.OUT and self._handler is not None:
            self._report_unsent(waiting)
            # As when a stream ends: messages that the core considers sent may be lost.
            self._handler.on_unreachable(link.peer)

    # Transport

    @property
    def stats(self) -> TransportStats:
        stats = self._inner.stats
        cut = {
            link.peer: CUT
            for link, rule in self._rules.items()
            if rule.is_cut and link.direction is Direction.OUT
        }
        return replace(stats, unreached=stats.unreached | cut) if cut else stats

    async def start(self, handler: TransportHandler) -> None:
        self._handler = handler
        await self._inner.start(_InboundHandler(self, handler))

    def send(self, messages: Sequence[Message]) -> None:
        if not self._rules:
            self._inner.send(messages)
            return
        passed: list[Message] = []
        dropped: list[Message] = []
        for message in messages:
            link = Link(message.to, Direction.OUT)
            rule = self.rule(link)
            if self.is_dropped(rule) or (rule.delay_ms and not self.delay(link, message, rule)):
                dropped.append(message)
            elif not rule.delay_ms:
                passed.append(message)
        if dropped:
            asyncio.get_running_loop().call_soon(self._report_unsent, dropped)
        if passed:
            self._inner.send(passed)

    def set_peers(self, peers: Sequence[Peer], removed: Collection[NodeId]) -> None:
        self._inner.set_peers(peers, removed)
        known = {peer.node_id for peer in peers}
        # Ids are never reused, so rules for former members are useless.
        self.set_rules({link: rule for link, rule in self._rules.items() if link.peer in known})

    def connected(self) -> frozenset[NodeId]:
        return frozenset(i for i in self._inner.connected() if not self.rule(Link(i, Direction.OUT)).is_cut)

    @asynccontextmanager
    async def open_pipe(self, node_id: NodeId) -> AsyncIterator[Pipe]:
        if self.is_cut(node_id):
            raise PipeBroken(f"no pipe to {node_id:x}: {CUT}")
        async with self._inner.open_pipe(node_id) as inner:
            with self.faulty(node_id, inner, may_cancel_sends=True) as pipe:
                yield pipe
                # Otherwise the inner pipe would end normally.
                pipe.check()

    async def stop(self) -> None:
        self._handler = None
        for line in self._lines.values():
            line.clear()
        self._lines.clear()
        await self._inner.stop()

    # For both directions

    def is_dropped(self, rule: LinkRule) -> bool:
        """Decide whether a message under `rule` is dropped, and count it."""
        if rule.is_cut:
            self.fault_stats.dropped_cut += 1
        elif self._is_lost(rule):
            self.fault_stats.dropped_loss += 1
        else:
            return False
        return True

    def delay(self, link: Link, item: Message | None, rule: LinkRule) -> bool:
        """Delay and count `item`. Return False if the link's delay line is full."""
        line = self._lines.get(link)
        if line is None:
            deliver = self._forward if link.direction is Direction.OUT else partial(self._arrive, link.peer)
            line = self._lines[link] = DelayLine(deliver)
        if line.put(item, rule.delay_ms / 1000):
            self.fault_stats.delayed += 1
            return True
        self.fault_stats.dropped_overflow += 1
        return False

    def defer_handshake(self, node_id: NodeId, incarnation: int) -> None:
        """Save the incarnation from a handshake on a cut link, to report once it heals."""
        self._deferred_handshakes[node_id] = incarnation

    @contextmanager
    def faulty(self, node_id: NodeId, inner: Pipe, *, may_cancel_sends: bool) -> Iterator[FaultyPipe]:
        """Apply the faults of the link to an open pipe. Raises PipeBroken if the link is cut."""
        pipe = FaultyPipe(
            node_id,
            inner,
            partial(self.rule, Link(node_id, Direction.OUT)),
            partial(self.rule, Link(node_id, Direction.IN)),
            self._is_lost,
            may_cancel_sends=may_cancel_sends,
        )
        self._pipes.add(pipe)
        try:
            if self.is_cut(node_id):
                pipe.break_(CUT)
            pipe.check()
            yield pipe
        finally:
            self._pipes.discard(pipe)
            self.fault_stats.pipes_broken += pipe.is_broken

    def _is_lost(self, rule: LinkRule) -> bool:
        return rule.loss_percent > 0 and self._source.random() * 100 < rule.loss_percent

    def _forward(self, items: list[Message | None]) -> None:
        self._inner.send([item for item in items if item is not None])

    def _arrive(self, node_id: NodeId, items: list[Message | None]) -> None:
        handler = self._handler
        if handler is None:
            return
        messages = [item for item in items if item is not None]
        if messages:
            handler.on_messages(messages)
        # A message after the notice of a closed port means that the peer has restarted since.
        if items[-1] is None:
            handler.on_refused(node_id)

    def _report_unsent(self, messages: Sequence[Message]) -> None:
        unsent = [message for message in messages if isinstance(message, REPORTED_IF_UNSENT)]
        if unsent and self._handler is not None:
            self.fault_stats.handed_back += len(unsent)
            self._handler.on_unsent(unsent)


class _InboundHandler:
    """The TransportHandler passed to the inner transport."""

    def __init__(self, faults: FaultyTransport, handler: TransportHandler) -> None:
        self._faults = faults
        self._handler = handler

    def on_messages(self, messages: Sequence[Message]) -> None:
        faults = self._faults
        if not faults.has_rules:
            self._handler.on_messages(messages)
            return
        passed: list[Message] = []
        for message in messages:
            link = Link(message.sender, Direction.IN)
            rule = faults.rule(link)
            if faults.is_dropped(rule):
                continue
            if rule.delay_ms:
                faults.delay(link, message, rule)
            else:
                passed.append(message)
        if passed:
            self._handler.on_messages(passed)

    def on_unsent(self, messages: Sequence[Message]) -> None:
        self._handler.on_unsent(messages)

    def on_unreachable(self, node_id: NodeId) -> None:
        self._handler.on_unreachable(node_id)

    def on_refused(self, node_id: NodeId) -> None:
        """Suppressed on a cut link, as if the host were gone, and delayed on a delayed link."""
        link = Link(node_id, Direction.IN)
        rule = self._faults.rule(link)
        if self._faults.is_cut(node_id):
            self._faults.fault_stats.refusals_hidden += 1
        elif rule.delay_ms:
            self._faults.delay(link, None, rule)
        else:
            self._handler.on_refused(node_id)

    def on_fatal(self, error: RaftError) -> None:
        self._handler.on_fatal(error)

    def on_greeted(self, node_id: NodeId, incarnation: int) -> None:
        if self._faults.is_cut(node_id):
            self._faults.defer_handshake(node_id, incarnation)
        else:
            self._handler.on_greeted(node_id, incarnation)

    def describe_cluster(self) -> ClusterDescription | None:
        return self._handler.describe_cluster()

    async def serve_pipe(self, node_id: NodeId, pipe: Pipe) -> None:
        with self._faults.faulty(node_id, pipe, may_cancel_sends=False) as faulty:
            await self._handler.serve_pipe(node_id, faulty)
            # Otherwise the inner pipe would end normally.
            faulty.check()


def _format_rules(rules: Mapping[Link, LinkRule]) -> str:
    if not rules:
        return "none"
    return "; ".join(
        f"{link.direction.value} {link.peer:x}: "
        + ("cut" if rule.is_cut else f"{rule.delay_ms} ms late, {rule.loss_percent:g} % lost")
        for link, rule in rules.items()
    )


CUT: Final = "the link is cut by an injected fault"
LOST: Final = "a frame was lost by an injected fault"


class FaultyPipe:
    """One end of a pipe over a link with faults. See Pipe.

    Like a TCP connection, a pipe breaks if its link is cut in either direction, as in MemoryNetwork. It also
    breaks if a frame is lost, because it must not have gaps. Its users then resume where they left off. On a
    delayed link, only one frame at a time is in flight in each direction.

    When a fault breaks the pipe, frames that arrived but were not yet received are lost.

    `outward` and `inward` return the current rules. `may_cancel_sends` is whether a cut may cancel a send. It
    must be false on the server side, where gRPC would then send no status. A blocked send there ends with the
    connection.
    """

    def __init__(
        self,
        peer: NodeId,
        inner: Pipe,
        outward: Callable[[], LinkRule],
        inward: Callable[[], LinkRule],
        is_lost: Callable[[LinkRule], bool],
        *,
        may_cancel_sends: bool,
    ) -> None:
        self.peer = peer
        self.is_broken = False
        self._inner = inner
        self._outward = outward
        self._inward = inward
        self._is_lost = is_lost
        self._may_cancel_sends = may_cancel_sends
        self._cause: str | None = None
        self._delayed_frame: bytes | None = None
        """A frame that has arrived and is still delayed."""
        self._delayed_until_s = 0.0
        self._waits: set[asyncio.Timeout] = set()

    async def send(self, frame: bytes) -> None:
        self.check()
        rule = self._outward()
        if self._is_lost(rule):
            self.break_(LOST)
        async with self._interrupt_on_break():
            await asyncio.sleep(rule.delay_ms / 1000)
        if self._may_cancel_sends:
            async with self._interrupt_on_break():
                await self._inner.send(frame)
        else:
            await self._inner.send(frame)
        self.check()

    async def receive(self) -> bytes | None:
        loop = asyncio.get_running_loop()
        async with self._interrupt_on_break():
            if self._delayed_frame is None:
                frame = await self._inner.receive()
                if frame is None:
                    return None
                rule = self._inward()
                if self._is_lost(rule):
                    self.break_(LOST)
                self.check()
                self._delayed_frame, self._delayed_until_s = frame, loop.time() + rule.delay_ms / 1000
            # If this is cancelled, the next call returns the frame.
            await asyncio.sleep(self._delayed_until_s - loop.time())
        frame, self._delayed_frame = self._delayed_frame, None
        self.check()
        return frame

    def break_(self, cause: str) -> None:
        """Break the pipe with `cause`, and wake any tasks blocked on it."""
        if self._cause is None:
            self._cause, self.is_broken = cause, True
            for wait in self._waits:
                wait.reschedule(asyncio.get_running_loop().time())

    def check(self) -> None:
        """Raise PipeBroken if a fault has broken it."""
        if self._cause is not None:
            raise PipeBroken(self._cause)

    @asynccontextmanager
    async def _interrupt_on_break(self) -> AsyncIterator[None]:
        self.check()
        wait = asyncio.timeout(None)
        try:
            async with wait:
                self._waits.add(wait)
                yield
        except TimeoutError:
            self.check()
            raise
        finally:
            self._waits.discard(wait)
        self.check()
