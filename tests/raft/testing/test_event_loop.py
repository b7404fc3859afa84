"""The event loop and the workers of a simulated process: order, time, and how a process ends."""

import asyncio
from collections.abc import Callable
from typing import Any

import pytest

from raft.testing.checkers.invariants import Violation
from raft.testing.world.clock import TICK, VirtualClock
from raft.testing.world.disk import PowerCut
from raft.testing.world.event_loop import TICK_S, VirtualLoop, VirtualWorker


def make(clock: VirtualClock, died: Callable[[], None] = lambda: None) -> VirtualLoop:
    return VirtualLoop(clock, round_delay=lambda: 0, died=died)  # type: ignore[abstract]


def run_all(clock: VirtualClock) -> None:
    while clock.step():
        pass


def test_callbacks_made_ready_in_a_round_wait_for_the_next() -> None:
    clock = VirtualClock()
    loop = make(clock)
    seen: list[str] = []

    def first() -> None:
        seen.append("first")
        loop.call_soon(seen.append, "third")

    loop.call_soon(first)
    loop.call_soon(seen.append, "second")
    clock.step()
    assert seen == ["first", "second"]
    clock.step()
    assert seen == ["first", "second", "third"]
    assert not clock.step()


def test_timers_run_in_order_and_never_early() -> None:
    clock = VirtualClock()
    loop = make(clock)
    seen: list[tuple[str, float]] = []

    def note(name: str) -> None:
        seen.append((name, loop.time()))

    loop.call_later(2 * TICK_S, note, "late")
    loop.call_later(TICK_S / 3, note, "early")
    loop.call_later(TICK_S, note, "never").cancel()
    run_all(clock)
    assert [name for name, _ in seen] == ["early", "late"]
    assert seen[0][1] >= TICK_S / 3 and seen[1][1] == 2 * TICK_S


def test_asyncio_runs_on_it() -> None:
    """This covers what the runtime uses: tasks, sleeps, timeouts, locks, events, gather, shield."""
    clock = VirtualClock()
    loop = make(clock)
    results: list[Any] = []

    async def slow(result: str) -> str:
        await asyncio.sleep(3 * TICK_S)
        return result

    async def main() -> None:
        results.append(await asyncio.gather(slow("a"), slow("b")))
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(TICK_S):
                await asyncio.shield(slow("too late"))
        event = asyncio.Event()
        loop.call_later(TICK_S, event.set)
        async with asyncio.Lock():
            await event.wait()
        results.append(asyncio.get_running_loop() is loop)

    loop.create_task(main())
    run_all(clock)
    assert results == [["a", "b"], True]
    assert clock.now == 6 * TICK


def test_reading_the_time_moves_it_on() -> None:
    loop = VirtualLoop(VirtualClock(), round_delay=lambda: 0, clock_read_s=0.25)  # type: ignore[abstract]
    assert [loop.time(), loop.time(), loop.time()] == [0.25, 0.5, 0.75]


def test_a_dead_process_runs_nothing() -> None:
    clock = VirtualClock()
    loop = make(clock)
    seen: list[str] = []

    async def work() -> None:
        try:
            await asyncio.sleep(TICK_S)
            seen.append("went on")
        finally:
            loop.call_soon(seen.append, "finally, and made something ready")

    loop.create_task(work())
    loop.call_later(TICK_S, seen.append, "timer")
    clock.step()
    loop.kill()
    run_all(clock)
    loop.release()
    run_all(clock)
    assert seen == []


def test_a_process_that_kills_itself_goes_no_further() -> None:
    clock = VirtualClock()
    deaths: list[str] = []
    loop = make(clock, died=lambda: deaths.append("died"))
    seen: list[str] = []

    def die() -> None:
        loop.kill()
        raise PowerCut

    loop.call_soon(die)
    loop.call_soon(seen.append, "next in the same round")
    run_all(clock)
    assert (seen, deaths) == ([], ["died"])


def test_a_process_that_is_held_goes_on_later() -> None:
    clock = VirtualClock()
    loop = make(clock)
    worker = VirtualWorker(loop, clock, lambda: (5, 5))
    seen: list[object] = []
    loop.call_later(TICK_S, seen.append, "timer")
    worker.submit(lambda: "job", lambda result, _: seen.append(result))
    loop.hold()
    run_all(clock)
    assert seen == []
    loop.resume()
    run_all(clock)
    assert seen == ["timer", "job"]


def test_jobs_are_reported_in_order_and_with_their_errors() -> None:
    clock = VirtualClock()
    loop = make(clock)
    delays = iter([(0, 500), (0, 0), (100, 0)])
    worker = VirtualWorker(loop, clock, lambda: next(delays))
    seen: list[object] = []

    def fail() -> None:
        raise OSError("no")

    def done(result: object, error: BaseException | None) -> None:
        seen.append(error or result)

    worker.submit(lambda: 1, done)
    worker.submit(fail, done)
    worker.submit(lambda: 3, done)
    run_all(clock)
    assert seen[0] == 1 and isinstance(seen[1], OSError) and seen[2] == 3


def test_errors_that_reach_the_exception_handler_are_findings() -> None:
    clock = VirtualClock()
    loop = make(clock)

    def fail() -> None:
        raise ValueError("nobody expects it")

    loop.call_soon(fail)
    with pytest.raises(ValueError, match="nobody expects it"):
        run_all(clock)


def test_a_violation_is_a_finding_even_if_it_is_caught() -> None:
    clock = VirtualClock()
    loop = make(clock)

    def catches() -> None:
        loop.add_finding(Violation("rule", "it does not hold"))

    worker = VirtualWorker(loop, clock, lambda: (0, 0))
    worker.submit(catches, lambda *_: None)
    with pytest.raises(Violation, match="it does not hold"):
        run_all(clock)


def test_a_loop_may_run_at_another_speed() -> None:
    clock = VirtualClock()
    loop = VirtualLoop(clock, round_delay=lambda: 0)  # type: ignore[abstract]
    loop.set_speed(2.0)
    seen: list[tuple[int, float]] = []

    async def sleep() -> None:
        for _ in range(3):
            await asyncio.sleep(4 * TICK_S)
            seen.append((clock.now, loop.time()))
            loop.set_speed(loop._speed / 2)

    loop.create_task(sleep())
    while clock.step():
        pass
    # Four ticks of the loop's own each time, while its clock runs at twice, once and half the speed.
    assert [now for now, _ in seen] == [2 * TICK, 6 * TICK, 14 * TICK]
    assert [time for _, time in seen] == [4 * TICK_S, 8 * TICK_S, 12 * TICK_S]


def test_a_timer_is_not_early_after_the_clock_slows_down() -> None:
    clock = VirtualClock()
    loop = VirtualLoop(clock, round_delay=lambda: 0)  # type: ignore[abstract]
    loop.set_speed(2.0)
    seen: list[int] = []
    loop.call_later(4 * TICK_S, lambda: seen.append(clock.now))
    clock.call_later(TICK, loop.set_speed, 1.0)
    while clock.step():
        pass
    assert seen == [3 * TICK]
