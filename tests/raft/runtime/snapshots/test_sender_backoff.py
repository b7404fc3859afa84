"""How long the sender of a snapshot backs off after a failed attempt."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Iterator
from types import SimpleNamespace
from typing import Any

from raft.core.term_history import NO_TERMS
from raft.core.types import Membership
from raft.runtime.config import NodeConfig
from raft.runtime.snapshots.sender import RETRY_S_MAX, SnapshotSender
from raft.runtime.state_machine import SnapshotChunk
from raft.runtime.stats import NodeStats
from raft.storage.directory import InitialMember
from raft.transport.interface import PipeBroken
from raft.transport.snapshot_codec import Outcome, SnapshotAccept, SnapshotResult, encode


class Source:
    index = 7

    def chunks(self, after: bytes | None) -> Iterator[SnapshotChunk]:
        yield SnapshotChunk(b"data", b"position")

    def close(self) -> None: ...


class Pipe:
    """The other side sends `answers`, one for each call of `receive`, and then disappears."""

    def __init__(self, answers: list[object]) -> None:
        self.answers = list(answers)

    async def send(self, frame: bytes) -> None:
        await asyncio.sleep(0)

    async def receive(self) -> bytes:
        await asyncio.sleep(0.01)  # the pieces leave meanwhile
        if not self.answers:
            raise PipeBroken("gone")
        return encode(self.answers.pop(0))  # type: ignore[arg-type]


class Sender(SnapshotSender):
    """Makes one attempt after the other, and records the backoffs instead of waiting."""

    def __init__(self, scripts: list[list[object] | None]) -> None:
        members = {number: InitialMember(f"n{number}", (f"http://127.0.0.1:{number}",)) for number in (1, 2)}
        machine: Any = SimpleNamespace(applied_index=7, open_snapshot=Source)
        log: Any = SimpleNamespace(term=lambda index: 1, first_index=5)
        super().__init__(
            machine,
            log=log,
            membership_at=lambda index: Membership(frozenset(members)),
            terms_through=lambda index: NO_TERMS,
            config=NodeConfig(data_dir="unused", node_id=1, cluster_id=1, members=members),
            transport=self,  # type: ignore[arg-type]
            random_bits=lambda bits: 1,
            stats=NodeStats(),
            is_lost=lambda: False,
            match_index_of=lambda node_id: 0,
            ended=lambda node_id, index: None,
        )
        self.scripts = scripts
        self.backoffs: list[float] = []
        self.real_backoff_s = 0.0

    @contextlib.asynccontextmanager
    async def open_pipe(self, node_id: int) -> AsyncIterator[Pipe]:
        script = self.scripts.pop(0)
        if script is None:
            raise PipeBroken("nobody there")
        yield Pipe(script)

    def _record_failure(self, node_id: int, text: str) -> float:
        self.backoffs.append(super()._record_failure(node_id, text))
        return self.real_backoff_s

    async def run(self) -> list[float]:
        while self.scripts:
            self.want(2)
            await asyncio.gather(*self._tasks.values())
        await self.stop()
        return self.backoffs


ACCEPT = SnapshotAccept(0, b"")


async def test_consecutive_failures_double_the_backoff_up_to_a_limit() -> None:
    backoffs = await Sender([None] * 8).run()
    assert backoffs == [1, 2, 4, 8, 16, RETRY_S_MAX, RETRY_S_MAX, RETRY_S_MAX]


async def test_a_transfer_that_broke_off_on_its_way_resumes_soon() -> None:
    """The log is kept for it, and each attempt gets further."""
    assert await Sender([None, None, [ACCEPT], [ACCEPT], [ACCEPT], None]).run() == [1, 2, 1, 1, 1, 2]


async def test_a_snapshot_refused_at_its_end_is_retried_with_growing_backoffs() -> None:
    """A full disk, say: each time the whole state is sent in vain."""
    failed = [ACCEPT, SnapshotResult(Outcome.FAILED, "OSError: No space left on device")]
    assert await Sender([failed] * 4).run() == [1, 2, 4, 8]


async def test_breaks_before_the_first_piece_get_growing_backoffs() -> None:
    assert await Sender([[], [], []]).run() == [1, 2, 4]


async def backing_off(sender: Sender, attempts: int) -> None:
    """Wait until `attempts` have failed, and the backoff after the last has begun."""
    for _ in range(100):
        await asyncio.sleep(0 if len(sender.backoffs) == attempts else 0.01)
    assert len(sender.backoffs) == attempts and sender._tasks


async def test_a_member_that_was_away_gets_its_snapshot_when_it_is_back() -> None:
    sender = Sender([None, None, None])
    sender.real_backoff_s = 1000.0
    sender.member_connected(2)  # which was before, and says nothing
    sender.want(2)
    for attempt in (1, 2):
        await backing_off(sender, attempt)
        sender.member_connected(3)
        task = sender._tasks[2]
        sender.member_connected(2)
        await task
        sender.want(2)
    await backing_off(sender, 3)
    await sender.stop()
    assert sender.backoffs == [1, 2, 4]


async def assert_that_a_connection_does_not_end_the_backoff() -> None:
    sender = Sender([[ACCEPT], None])
    sender.real_backoff_s = 1000.0
    sender.want(2)
    await backing_off(sender, 1)
    task = sender._tasks[2]
    sender.member_connected(2)
    for _ in range(5):
        await asyncio.sleep(0)
    assert not task.done()
    await sender.stop()


async def test_a_transfer_that_failed_on_its_way_backs_off_even_if_its_receiver_restarts() -> None:
    """Otherwise a member that crashes because of the state would be sent it again at once, each time."""
    await assert_that_a_connection_does_not_end_the_backoff()


async def test_a_state_that_cannot_be_read_is_retried_only_after_the_backoff(monkeypatch) -> None:
    """The repair of a damaged value opens pipes to the receiver. Each used to end the backoff, and sending
    the state from its beginning again and again slowed the repair down."""

    def damaged(source: Source, after: bytes | None) -> Iterator[SnapshotChunk]:
        yield SnapshotChunk(b"data", b"position")
        raise ValueError("a damaged value")

    monkeypatch.setattr(Source, "chunks", damaged)
    await assert_that_a_connection_does_not_end_the_backoff()
