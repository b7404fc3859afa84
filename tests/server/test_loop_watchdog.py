"""A thread that notices a blocked event loop."""

import asyncio
import threading
from pathlib import Path

import pytest

from quorumlog_server.member import process
from quorumlog_server.member.process import LoopWatchdog, queued_for_cpu_s


async def test_a_blocked_loop_is_reported_once() -> None:
    noticed: list[float] = []
    told = threading.Event()

    def ended(stood_s: float) -> None:
        noticed.append(stood_s)
        told.set()

    watch = LoopWatchdog(0.05, ended, interval_s=0.01)
    watch.start()
    # Block the loop until the thread notices it, like a call that does not return.
    assert told.wait(20)
    for _ in range(10):
        await asyncio.sleep(0.01)
    assert len(noticed) == 1 and noticed[0] >= 0.05
    watch.stop()


class Looks:
    """Replaces the event that the thread waits for between two checks."""

    def __init__(self, watch: LoopWatchdog, came_round: list[bool]) -> None:
        self._watch = watch
        self._came_round = came_round

    def wait(self, _: float) -> bool:
        if not self._came_round:
            return True
        self._watch._ticks += self._came_round.pop(0)
        return False


def test_a_loop_that_is_often_late_but_runs_is_not_reported() -> None:
    noticed: list[float] = []
    watch = LoopWatchdog(5.0, noticed.append)
    for still, expected in ((5, []), (6, [5.0]), (50, [5.0])):
        looks = Looks(watch, [True, *[False] * 4] * 10 + [True] + [False] * (still - 1))
        watch._stopped = looks  # type: ignore[assignment] # all that is asked of it
        watch._run()
        assert noticed == expected, still
        noticed.clear()


def test_time_spent_waiting_for_a_cpu_does_not_count(monkeypatch: pytest.MonkeyPatch) -> None:
    noticed: list[float] = []
    watch = LoopWatchdog(5.0, noticed.append)
    for share, expected in ((0.9, []), (0.5, [10.0]), (0.0, [5.0])):
        queued = (100 + share * second for second in range(100))
        monkeypatch.setattr(process, "queued_for_cpu_s", lambda _, queued=queued: next(queued))
        watch._stopped = Looks(watch, [True, *[False] * 40])  # type: ignore[assignment]
        watch._run()
        assert noticed == expected, share
        noticed.clear()


def test_the_kernel_tells_the_time_in_the_queue() -> None:
    thread = threading.get_native_id()
    before = queued_for_cpu_s(thread)
    nanoseconds = int(Path(f"/proc/self/task/{thread}/schedstat").read_text().split()[1])
    assert before <= nanoseconds / 1e9 <= queued_for_cpu_s(thread)
    assert queued_for_cpu_s(0) == 0


async def test_it_ends_with_its_process() -> None:
    watch = LoopWatchdog(3600.0, lambda _: None, interval_s=0.01)
    watch.start()
    watch.stop()
    before = watch._ticks
    await asyncio.sleep(0.03)
    assert watch._ticks <= before + 1
