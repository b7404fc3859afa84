"""The space forecast announces steady growth, and nothing else."""

import asyncio

import pytest

from quorumlog_server.monitoring import forecast as forecast_module
from quorumlog_server.monitoring.forecast import DAY_S, HOUR_S, SAMPLE_INTERVAL_S, SpaceForecast

ROOM = 1_000_000


def days_left(used, days):
    """Return the forecast of each hour, or None. `used(day)` is the share of the room that is taken."""
    forecast, found = SpaceForecast(), []
    for now_s in range(SAMPLE_INTERVAL_S, round(days * DAY_S) + 1, SAMPLE_INTERVAL_S):
        forecast.add({"disk": round(ROOM * (1 - used(now_s / DAY_S)))})
        if now_s % HOUR_S == 0:
            left_s = forecast.left_s().get("disk")
            found.append(left_s and left_s / DAY_S)
    return found


def ramp(day, begin, length):
    return min(max((day - begin) / length, 0), 1)


@pytest.mark.parametrize(
    ("used", "days"),
    [
        (lambda day: day / 15, 10),
        (lambda day: day / 20 + day * 24 % 1 / 4, 10),
        (lambda day: (day // 1 + ramp(day % 1, 0.3, 0.3)) / 15, 10),
        (lambda day: day / 30 + ramp(day, 2, 0.1) / 2, 10),
    ],
    ids=["steady", "under a sawtooth", "only in office hours", "with a bulk load"],
)
def test_growth_is_announced(used, days):
    assert days_left(used, 5)[-1] == pytest.approx(days, rel=0.05)


@pytest.mark.sampled(cases=2)
@pytest.mark.parametrize(
    "used",
    [
        lambda day: 0.9,
        lambda day: 0.9 - day / 10,
        lambda day: day * 24 % 1 * 0.9,
        lambda day: day % 1 * 0.6,
        lambda day: ramp(day, 0, 0.02) * 0.9,
        lambda day: ramp(day, 4.5, 0.02) * 0.9,
        lambda day: ramp(day, 4.5, 0.9) * 0.6,
    ],
    ids=["level", "falling", "hourly compaction", "daily", "catching up", "bulk load", "long bulk load"],
)
def test_no_false_alarm(used):
    assert set(days_left(used, 9)) == {None}


def test_a_sudden_rise_is_announced_within_hours():
    assert days_left(lambda day: day * 2, 4 / 24) == [None, None, None, pytest.approx(8 / 24, rel=0.05)]


def test_freeing_space_ends_the_warning_at_once():
    *_, before, after = days_left(lambda day: day / 10 - (day >= 5) / 3, 5)
    assert before and after is None


async def test_sampling_outlasts_a_failed_measurement(monkeypatch):
    monkeypatch.setattr(forecast_module, "SAMPLE_INTERVAL_S", 0)
    forecast, added, errors = SpaceForecast(), asyncio.Queue(), [OSError()]
    monkeypatch.setattr(forecast, "add", added.put_nowait)

    async def measure():
        if errors:
            raise errors.pop()
        return {"disk": 1}

    async with asyncio.TaskGroup() as tasks:
        running = tasks.create_task(forecast.run(measure))
        assert await added.get() == {"disk": 1}
        running.cancel()
