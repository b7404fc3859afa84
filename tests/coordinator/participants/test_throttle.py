"""How many permits the throttle grants while the event loop keeps up, and while it does not."""

import asyncio
import itertools

from coordinator.participants.admission import LOOP_LAG_S_MAX, THROTTLE_INTERVAL_S, Throttle
from tests.support.virtual_loop import run_virtually


def permits_by_interval(*, lag_s):
    """Return the permits granted in each of ten intervals, if an iteration of the event loop takes this
    long."""
    permits = []

    def take_all():
        permits.append(sum(iter(throttle.take, False)))

    async def main():
        take_all()
        await asyncio.sleep(12 * THROTTLE_INTERVAL_S)

    clock = itertools.count()
    throttle = Throttle(lambda: next(clock) * lag_s, take_all)
    run_virtually(main())
    return permits[:10]


def test_more_and_more_permits_while_the_event_loop_keeps_up():
    assert permits_by_interval(lag_s=LOOP_LAG_S_MAX / 2) == [1, 2, 3, 4, 5, 6, 7, 8, 9, 10]


def test_always_one_permit_even_if_the_event_loop_is_busy():
    assert permits_by_interval(lag_s=LOOP_LAG_S_MAX * 2) == [1] * 10


def test_the_limit_resets_after_an_interval_without_demand():
    async def main():
        for _ in range(5):
            throttle.take()
            await asyncio.sleep(THROTTLE_INTERVAL_S)
        assert [throttle.take(), throttle.take(), throttle.take()] == [True] * 3
        await asyncio.sleep(3 * THROTTLE_INTERVAL_S)
        assert [throttle.take(), throttle.take()] == [True, False]

    throttle = Throttle(lambda: 0.0, lambda: None)
    run_virtually(main())
