"""A backup neither holds the event loop nor starves. The clock is simulated."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from kvstore.server import backups
from kvstore.server.backups import BURST_S, paced

PIECES = 100
PIECE_S = BURST_S / 3.99


class Loop:
    """Simulates a loop that has `busy_s` of other work in each iteration."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, busy_s: float = 0.0) -> None:
        self.now_s, self._busy_s = 0.0, busy_s
        monkeypatch.setattr(backups, "perf_counter", lambda: self.now_s)
        monkeypatch.setattr(backups, "asyncio", SimpleNamespace(sleep=self._sleep))

    async def _sleep(self, seconds: float) -> None:
        self.now_s += self._busy_s + (max(seconds, self._busy_s) if seconds else 0)

    async def send(self, piece: bytes, running: int = 1) -> list[bytes]:
        async def produce():
            for _ in range(PIECES):
                self.now_s += PIECE_S
                yield piece

        return [each async for each in paced(produce(), lambda: running)]


@pytest.mark.parametrize(
    ("busy_s", "running", "share"),
    [(0, 1, 1 / 2), (0, 4, 1 / 8), (BURST_S, 1, 1 / 2), (3 * BURST_S, 1, 1 / 4)],
)
async def test_the_share_of_the_loops_time(
    monkeypatch: pytest.MonkeyPatch, busy_s: float, running: int, share: float
) -> None:
    loop = Loop(monkeypatch, busy_s)
    assert await loop.send(b"piece", running) == [b"piece"] * PIECES
    assert PIECES * PIECE_S / loop.now_s == pytest.approx(share, rel=0.01)


async def test_a_burst_without_output_ends_with_a_heartbeat(monkeypatch: pytest.MonkeyPatch) -> None:
    assert await Loop(monkeypatch).send(b"") == [b""] * (PIECES // 4)
