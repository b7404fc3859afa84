"""A backup neither holds the event loop nor starves. The clock is simulated."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from kvstore.server import backups
from kvstore.server.backups import BLOB_BYTES_MAX, BLOB_BYTES_MIN, BURST_S, paced

PIECE = bytes(128 * 1024)


class Clock:
    def __init__(self) -> None:
        self.now_s = self.slept_s = 0.0

    async def sleep(self, seconds: float) -> None:
        self.now_s += max(seconds, 0)
        self.slept_s += max(seconds, 0)

    async def send(self, pieces: list[bytes], *, work_s: float, send_s: float, running: int = 1) -> list[int]:
        """Return the sizes of the responses."""

        async def produce():
            for piece in pieces:
                self.now_s += work_s
                yield piece

        sizes = []
        async for blob in paced(produce(), lambda: running):
            self.now_s += send_s
            sizes.append(len(blob))
        assert sum(sizes) == sum(map(len, pieces))
        return sizes


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    made = Clock()
    monkeypatch.setattr(backups, "perf_counter", lambda: made.now_s)
    monkeypatch.setattr(backups, "asyncio", SimpleNamespace(sleep=made.sleep))
    return made


async def test_a_busy_member_sends_large_responses_without_sleeping(clock: Clock) -> None:
    sizes = await clock.send([PIECE] * 400, work_s=0.0001, send_s=0.05)
    assert BLOB_BYTES_MAX / 2 < max(sizes) <= BLOB_BYTES_MAX and not clock.slept_s


async def test_a_thin_link_gets_small_responses(clock: Clock) -> None:
    assert max(await clock.send([PIECE] * 20, work_s=0.0001, send_s=1)) == BLOB_BYTES_MIN


@pytest.mark.parametrize("running", [1, 4])
async def test_all_backups_together_take_half_of_the_time(clock: Clock, running: int) -> None:
    await clock.send([PIECE] * 20, work_s=0.001, send_s=0, running=running)
    assert clock.now_s == pytest.approx(0.02 * 2 * running)


async def test_work_without_output_is_interrupted_by_heartbeats(clock: Clock) -> None:
    assert await clock.send([b""] * 20, work_s=0.6 * BURST_S, send_s=0) == [0] * 10
