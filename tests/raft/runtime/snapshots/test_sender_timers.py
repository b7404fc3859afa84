"""A state held for an unreachable member is released once, and never during an attempt.

On virtual time: what is looked at is which of two timers fires, and when.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from random import Random
from typing import Any, cast

from raft.core.term_history import NO_TERMS
from raft.core.types import LogReader, Membership, NodeId
from raft.runtime.config import NodeConfig
from raft.runtime.snapshots.sender import Pin, SnapshotSender
from raft.runtime.state_machine import SnapshotChunk, SnapshotMachine
from raft.runtime.stats import NodeStats
from raft.storage.directory import InitialMember
from raft.testing.world.clock import TICK, VirtualClock
from raft.testing.world.event_loop import TICK_S, VirtualLoop
from raft.transport.interface import Pipe, PipeBroken, Transport
from raft.transport.snapshot_codec import Outcome, SnapshotAccept, SnapshotResult, encode

RECEIVER: NodeId = 2
KEEP_S = 10.0


class Source:
    """A state in three pieces, at entry 7."""

    index = 7

    def __init__(self) -> None:
        self.is_closed = False

    def chunks(self, after: bytes | None) -> Iterator[SnapshotChunk]:
        for number in range(int(after or b"0"), 3):
            assert not self.is_closed, "a state that was let go is read"
            yield SnapshotChunk(b"piece", b"%d" % (number + 1))

    def close(self) -> None:
        self.is_closed = True


class Machine:
    applied_index = 7

    def __init__(self) -> None:
        self.sources: list[Source] = []

    def open_snapshot(self) -> Source:
        self.sources.append(Source())
        return self.sources[-1]


class Log:
    first_index = 1
    last_index = 100

    def term(self, index: int) -> int:
        return 1


class ScriptedPipe:
    """Sends each frame of a script at its time."""

    def __init__(self, script: list[tuple[float, bytes | None]]) -> None:
        self._script = script

    async def send(self, frame: bytes) -> None:
        await asyncio.sleep(0)

    async def receive(self) -> bytes | None:
        delay_s, frame = self._script.pop(0)
        await asyncio.sleep(delay_s)
        if frame is None:
            raise PipeBroken("the link is cut")
        return frame


class ScriptedTransport:
    """Has one script for each attempt; None for a member that is away."""

    def __init__(self, attempts: list[list[tuple[float, bytes | None]] | None]) -> None:
        self._attempts = attempts

    def open_pipe(self, node_id: NodeId) -> AbstractAsyncContextManager[Pipe]:
        return self._open()

    @asynccontextmanager
    async def _open(self) -> AsyncIterator[Pipe]:
        script = self._attempts.pop(0)
        if script is None:
            raise PipeBroken("it is not there")
        yield ScriptedPipe(script)


def make_sender(
    machine: Machine,
    transport: ScriptedTransport,
    ended: Callable[[NodeId, int], None],
    log: Log | None = None,
    match_index_of: Callable[[NodeId], int] = lambda _: 0,
) -> SnapshotSender:
    members = {node_id: InitialMember(f"n{node_id}", (f"http://127.0.0.1:{node_id}",)) for node_id in (1, 2)}
    config = NodeConfig(
        data_dir="/nowhere",
        node_id=1,
        cluster_id=77,
        members=members,
        snapshot_stall_s=3 * KEEP_S,
        snapshot_keep_s=KEEP_S,
        snapshot_retry_s=1.0,
    )
    return SnapshotSender(
        cast(SnapshotMachine, machine),
        log=cast(LogReader, log or Log()),
        membership_at=lambda _: Membership(frozenset({1, 2})),
        terms_through=lambda _: NO_TERMS,
        config=config,
        transport=cast(Transport, transport),
        random_bits=Random(1).getrandbits,
        stats=NodeStats(),
        is_lost=lambda: False,
        match_index_of=match_index_of,
        ended=ended,
    )


def test_an_attempt_without_connection_leaves_no_second_timer() -> None:
    clock = VirtualClock()
    loop = VirtualLoop(clock, round_delay=lambda: 0)  # type: ignore[abstract]
    accept = encode(SnapshotAccept(0, b""))
    goes_on = encode(SnapshotAccept(3, b"3"))
    done = encode(SnapshotResult(Outcome.INSTALLED, ""))
    transport = ScriptedTransport(
        [
            [(0.0, accept), (1.0, None)],  # all pieces leave, and the link breaks
            None,
            # The timer of the first attempt would come in the middle of this one.
            [(0.0, goes_on), (2 * KEEP_S, done)],
        ]
    )
    machine, ended = Machine(), list[Any]()

    def over(node_id: NodeId, index: int) -> None:
        ended.append(index)
        if not index:
            sender.want(node_id)

    sender = make_sender(machine, transport, over)
    loop.call_soon(sender.want, RECEIVER)
    while clock.step() and 7 not in ended:
        assert not (machine.sources and machine.sources[0].is_closed) or 7 in ended
    assert ended == [0, 0, 7]
    assert len(machine.sources) == 1 and machine.sources[0].is_closed
    assert not loop.never_retrieved


class CatchingUp:
    """A member that has just installed a snapshot."""

    def __init__(self) -> None:
        self.clock, self.log, self.match_index = VirtualClock(), Log(), 7
        self.loop = VirtualLoop(self.clock, round_delay=lambda: 0)  # type: ignore[abstract]
        accept, done = encode(SnapshotAccept(0, b"")), encode(SnapshotResult(Outcome.INSTALLED, ""))
        transport = ScriptedTransport([[(0.0, accept), (1.0, done)] for _ in range(2)])
        self.sender = make_sender(Machine(), transport, lambda *_: None, self.log, lambda _: self.match_index)
        self.send()

    def send(self) -> None:
        self.loop.call_soon(self.sender.want, RECEIVER)
        self.wait(2.0)

    def wait(self, duration_s: float) -> None:
        over = []
        self.clock.call_later(int(duration_s / TICK_S * TICK), over.append, True)
        while not over:
            self.clock.step()


def test_the_log_is_kept_until_the_member_has_caught_up() -> None:
    member = CatchingUp()
    for member.match_index in (20, 50, 99):
        member.wait(KEEP_S)
        assert member.sender.pin == Pin(after_index=7, sent_bytes=15)
    member.match_index = 100
    member.wait(KEEP_S)
    assert member.sender.pin is None


def test_the_log_is_not_kept_for_a_member_that_makes_no_progress() -> None:
    member = CatchingUp()
    member.wait(KEEP_S)
    assert member.sender.pin is None


def test_a_member_that_needs_a_second_snapshot_at_once_is_outpaced_until_it_has_caught_up() -> None:
    member = CatchingUp()
    assert not member.sender.outpaced
    member.match_index, member.log.first_index = 0, 5
    member.send()
    assert member.sender.outpaced == {RECEIVER}
    member.match_index = 100
    member.wait(KEEP_S)
    assert not member.sender.outpaced
