"""An outgoing snapshot works in bursts, within its rate and its share of the loop. The clock is simulated."""

from types import SimpleNamespace

import pytest

from raft.runtime.snapshots import sender


@pytest.mark.parametrize(
    ("size_bytes", "work_s", "iteration_s", "expected_s"),
    [
        pytest.param(1000, 0.0, 0.0, 80, id="the rate limit"),
        pytest.param(1, 0.003, 0.0, 2 * 80 * 0.003, id="half of the time"),
        pytest.param(1, 0.003, 1.0, 80 * 0.003 + 40, id="one busy iteration after each burst"),
        pytest.param(0, 0.0, 1.0, 80 / sender.BURST_CHUNKS_MAX, id="chunks that cost nothing"),
    ],
)
async def test_the_time_for_80_chunks(
    monkeypatch: pytest.MonkeyPatch, size_bytes: int, work_s: float, iteration_s: float, expected_s: float
) -> None:
    now_s = 0.0

    async def sleep(seconds: float) -> None:
        nonlocal now_s
        now_s += seconds + iteration_s

    loop = SimpleNamespace(time=lambda: now_s)
    monkeypatch.setattr(sender, "asyncio", SimpleNamespace(sleep=sleep, get_running_loop=lambda: loop))
    paced = sender.Pacer(1000)
    for _ in range(80):
        now_s += work_s
        await paced.after_chunk(size_bytes, work_s)
    assert now_s == pytest.approx(expected_s)
