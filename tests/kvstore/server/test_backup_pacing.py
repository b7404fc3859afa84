"""A backup neither holds the event loop nor starves. The clock is simulated."""

import itertools
from types import SimpleNamespace

import pytest

from kvstore.pb.rpc_pb2 import PutRequest, PutResponse
from kvstore.server.requests.context import ApiContext
from kvstore.server.services import backups
from kvstore.server.services.backups import BURST_S, BURST_S_MAX, paced
from kvstore.slices import IDLE_SECONDS
from tests.support.kvstore.helpers import fill
from tests.support.kvstore.replicas import LocalReplica

PIECES = 100
PIECE_S = BURST_S / 3.99


class Loop:
    """Simulates a loop that has `busy_s` of other work in each iteration."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, busy_s: float = 0.0) -> None:
        self.now_s, self._busy_s, self.turns = 0.0, busy_s, 0
        monkeypatch.setattr(backups, "perf_counter", lambda: self.now_s)
        monkeypatch.setattr(backups, "asyncio", SimpleNamespace(sleep=self._sleep))

    async def _sleep(self, seconds: float) -> None:
        self.turns += 1
        self.now_s += self._busy_s + (max(seconds, self._busy_s) if seconds else 0)

    async def send(self, piece, running=1, activity=None, piece_s=PIECE_S, count=PIECES, reader_s=0):
        async def produce():
            for _ in range(count):
                self.now_s += piece_s
                yield piece

        received = []
        async for each in paced(produce(), lambda: running, activity or itertools.count().__next__):
            received.append(each)
            self.now_s += reader_s
        return received


@pytest.mark.parametrize(
    ("busy_s", "running", "share"),
    [(0, 1, 1 / 2), (0, 4, 1 / 8), (BURST_S, 1, 1 / 2)],
)
async def test_the_share_of_the_loops_time(
    monkeypatch: pytest.MonkeyPatch, busy_s: float, running: int, share: float
) -> None:
    loop = Loop(monkeypatch, busy_s)
    assert await loop.send(b"piece", running) == [b"piece"] * PIECES
    assert PIECES * PIECE_S / loop.now_s == pytest.approx(share, rel=0.01)


@pytest.mark.parametrize(
    ("busy_s", "share"), [(3 * BURST_S, 1 / 2), (BURST_S_MAX, 1 / 2), (3 * BURST_S_MAX, 1 / 4)]
)
async def test_long_turns_of_the_loop_lengthen_the_bursts(monkeypatch, busy_s, share):
    loop = Loop(monkeypatch, busy_s)
    await loop.send(b"piece", count=100 * PIECES)
    assert 100 * PIECES * PIECE_S / loop.now_s == pytest.approx(share, rel=0.1)


async def test_a_wait_for_the_reader_serves_as_the_pause(monkeypatch):
    loop = Loop(monkeypatch)
    await loop.send(b"piece", reader_s=2 * BURST_S)
    assert loop.now_s == pytest.approx(PIECES * (PIECE_S + 2 * BURST_S))


async def test_a_slow_reader_does_not_lengthen_the_bursts(monkeypatch):
    loop = Loop(monkeypatch)

    async def produce():
        for _ in range(PIECES):
            loop.now_s += PIECE_S
            yield b"piece"

    async for _ in paced(produce(), lambda: 1, itertools.count().__next__):
        loop.now_s += 0 if loop.now_s > BURST_S_MAX else BURST_S_MAX
    assert loop.turns >= 2 * (PIECES // 4) - 2


async def test_a_burst_without_output_ends_with_a_heartbeat(monkeypatch: pytest.MonkeyPatch) -> None:
    assert await Loop(monkeypatch).send(b"") == [b""] * (PIECES // 4)


async def test_a_piece_that_overruns_the_burst_does_not_raise_the_share(monkeypatch):
    loop = Loop(monkeypatch)
    await loop.send(b"piece", piece_s=0.9 * BURST_S)
    assert PIECES * 0.9 * BURST_S / loop.now_s == pytest.approx(1 / 2)


async def test_without_clients_it_does_not_rest_but_lets_the_loop_run(monkeypatch):
    loop = Loop(monkeypatch)
    assert await loop.send(b"", activity=lambda: 7, piece_s=1.1 * BURST_S) == [b""] * PIECES
    assert loop.now_s == pytest.approx(PIECES * 1.1 * BURST_S)
    assert loop.turns >= PIECES


async def test_it_rests_when_a_client_comes(monkeypatch):
    loop = Loop(monkeypatch)
    await loop.send(b"piece", activity=lambda: int(loop.now_s > 2 * IDLE_SECONDS), piece_s=1.1 * BURST_S)
    assert loop.now_s - PIECES * 1.1 * BURST_S == pytest.approx(IDLE_SECONDS / 2, abs=2 * BURST_S)


async def test_requests_and_answers_on_either_path_and_writes_are_activity(store):
    context = ApiContext(store, LocalReplica(store))
    activity = store.activity
    for act in (
        context.admits_any_call,
        lambda: context.encoded_header(1),
        lambda: context.with_header(PutResponse()),
        lambda: fill(store, PutRequest(key=b"a")),
    ):
        before = activity()
        act()
        assert activity() > before
