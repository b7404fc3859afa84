"""Timeouts, on a clock that the test controls."""

import asyncio

import pytest

from coordinator.clocks.timeouts import LATE_S_MAX, Timeouts
from tests.support.virtual_loop import virtually


@virtually
async def test_each_block_ends_at_its_own_limit():
    async def block(timeouts, timeout_s, work_s):
        loop = asyncio.get_running_loop()
        began = loop.time()
        try:
            with timeouts.within(timeout_s):
                await asyncio.sleep(work_s)
        except TimeoutError:
            assert timeout_s < work_s
        else:
            assert work_s < timeout_s
        late_s = loop.time() - began - min(timeout_s, work_s)
        assert 0 <= round(late_s, 9) <= LATE_S_MAX

    timeouts = Timeouts()
    for _ in range(2):  # the second time, no timer runs at first
        async with asyncio.TaskGroup() as blocks:
            for timeout_s, work_s in ((3, 9), (1, 9), (1.001, 9), (2, 9), (0.5, 0.4), (0.1, 9), (9, 8)):
                blocks.create_task(block(timeouts, timeout_s, work_s))


@virtually
async def test_blocks_that_end_in_time_share_a_timer():
    timeouts, loop = Timeouts(), asyncio.get_running_loop()
    timers, call_at = [], loop.call_at
    loop.call_at = lambda *args, **options: timers.append(args) or call_at(*args, **options)
    for _ in range(100):
        with timeouts.within(3):
            await asyncio.sleep(0)
    assert len(timers) == 1


@pytest.mark.parametrize("moment_s", [0.5, 1])
@virtually
async def test_another_cancellation_is_not_a_timeout(moment_s):
    timeouts = Timeouts()

    async def block():
        with timeouts.within(1):
            await asyncio.sleep(9)

    task = asyncio.create_task(block())
    asyncio.get_running_loop().call_later(moment_s, task.cancel)
    with pytest.raises(asyncio.CancelledError):
        await task


@pytest.mark.parametrize(("inner_s", "ended"), [(1, ["inner"]), (2, ["outer"]), (3, ["outer"])])
@virtually
async def test_a_limit_within_another(inner_s, ended):
    timeouts, found = Timeouts(), []
    try:
        with timeouts.within(2):
            try:
                with timeouts.within(inner_s):
                    await asyncio.sleep(9)
            except TimeoutError:
                found.append("inner")
    except TimeoutError:
        found.append("outer")
    assert found == ended
    assert not asyncio.current_task().cancelling()


@virtually
async def test_a_lifted_limit_ends_nothing():
    with Timeouts().within(1) as timeout:
        timeout.disarm()
        await asyncio.sleep(2)
