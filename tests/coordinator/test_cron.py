"""When schedules are due, also where clocks are changed."""

import random
import tomllib
import zoneinfo
from datetime import UTC, datetime, timedelta

import pytest

from coordinator.cron import firing, parse, text_of
from tests.support import ROOT


def unix_s(text: str) -> int:
    return int(datetime.fromisoformat(text).astimezone(UTC).timestamp())


def following(cron: str, after: str, count: int = 1, zone: str = "UTC") -> list[str]:
    """Return the next times, as the clocks of the zone show them."""
    times, at, found = parse(cron, zone), unix_s(after), []
    for _ in range(count):
        assert times.until(times.after(at) - 1) <= at < times.after(at)
        at = times.after(at)
        found.append(at)
    return [text_of(each)[:-4] for each in found]


@pytest.mark.parametrize(
    ("cron", "times"),
    [
        ("30 3 * * *", ["2026-12-23T03:30", "2026-12-24T03:30"]),
        ("*/20 9-17/4 * * *", ["2026-12-22T13:00", "2026-12-22T13:20"]),
        ("5,1 * * * *", ["2026-12-22T10:01", "2026-12-22T10:05"]),
        ("0 0 1 * *", ["2027-01-01T00:00", "2027-02-01T00:00"]),
        ("0 0 * * MON-fri", ["2026-12-23T00:00", "2026-12-24T00:00"]),
        ("0 0 * * 7", ["2026-12-27T00:00", "2027-01-03T00:00"]),
        ("0 0 24 * sun", ["2026-12-24T00:00", "2026-12-27T00:00"]),  # either is enough
        ("0 0 */2 * sun", ["2026-12-27T00:00", "2027-01-03T00:00"]),  # both are needed
        ("0 0 29 2 *", ["2028-02-29T00:00", "2032-02-29T00:00"]),
        ("0 0 1 jan,Dec *", ["2027-01-01T00:00", "2027-12-01T00:00"]),
        ("@weekly", ["2026-12-27T00:00", "2027-01-03T00:00"]),
        ("@midnight", ["2026-12-23T00:00", "2026-12-24T00:00"]),
        ("@annually", ["2027-01-01T00:00", "2028-01-01T00:00"]),
        (" 30\t3  *\t* *\n", ["2026-12-23T03:30", "2026-12-24T03:30"]),
        ("0 9 * * Sat-Sun", ["2026-12-26T09:00", "2026-12-27T09:00"]),
        ("0 9 * * 6-0", ["2026-12-26T09:00", "2026-12-27T09:00"]),
        ("0 9 * * sun-sun", ["2026-12-27T09:00", "2027-01-03T09:00"]),
        ("0 0 29 2 */7", ["2032-02-29T00:00", "2060-02-29T00:00"]),  # if that is a Sunday
        ("@every 1h30m", ["2026-12-22T10:30", "2026-12-22T12:00"]),
    ],
)
def test_expressions(cron: str, times: list[str]) -> None:
    assert following(cron, "2026-12-22T10:00+00:00", 2) == times


@pytest.mark.parametrize(
    ("cron", "after", "times"),
    [
        # At two o'clock it is three.
        ("30 2 * * *", "2027-03-27T12:00Z", ["2027-03-28T01:30", "2027-03-29T00:30"]),
        ("30 * * * *", "2027-03-28T00:00Z", ["2027-03-28T00:30", "2027-03-28T01:30"]),
        # At three o'clock it is two.
        ("30 2 * * *", "2027-10-30T12:00Z", ["2027-10-31T00:30", "2027-11-01T01:30"]),
        ("30 * * * *", "2027-10-31T00:00Z", ["2027-10-31T00:30", "2027-10-31T01:30"]),
    ],
)
def test_when_the_clocks_change(cron: str, after: str, times: list[str]) -> None:
    assert following(cron, after, 2, "Europe/Berlin") == times


def test_a_skipped_time_before_midnight_is_due_on_the_next_day() -> None:
    """At 23:00 on 27 March it is midnight, which is 01:00 in UTC."""
    assert following("30 23 * * *", "2027-03-28T01:10Z", 1, "America/Nuuk") == ["2027-03-28T01:30"]


@pytest.mark.slow
def test_every_minute_of_a_year_is_due_or_not_as_its_clock_says() -> None:
    """Compared with the simplest way to find them."""
    dice = random.Random(1)
    for zone in ("Australia/Lord_Howe", "America/Santiago", "Asia/Kolkata"):
        times = parse("*/7 * * * 1-5", zone)
        for _ in range(20):
            at = datetime(2026, 1, 1, tzinfo=UTC) + timedelta(minutes=dice.randrange(525_600))
            later = at
            while True:
                later += timedelta(minutes=1)
                local = later.astimezone(times.zone)
                if local.minute % 7 == 0 and local.isoweekday() < 6:
                    break
            assert times.after(int(at.timestamp())) == int(later.timestamp())


@pytest.mark.parametrize(
    ("cron", "zone", "problem"),
    [
        ("* * * *", "UTC", "does not have five fields"),
        ("60 * * * *", "UTC", "'60' is not a valid minute: write 0 to 59"),
        ("* * 0 * *", "UTC", "'0' is not a valid day of the month: write 1 to 31"),
        ("*/0 * * * *", "UTC", "'[*]/0' is not a valid minute: the step '0' is not a number above 0"),
        ("5-1 * * * *", "UTC", "'5-1' is not a valid minute: the range runs backward"),
        ("0 9 * * fri-mon", "UTC", "'fri-mon' is not a valid day of the week: the range runs backward"),
        ("0 9 * * 1,monday", "UTC", "'monday' is not a valid day of the week: write 0 to 7, or sun to sat"),
        ("0 9 L * *", "UTC", "'l' is not a valid day of the month"),
        ("0 9 * * 1#2", "UTC", "'1#2' is not a valid day of the week"),
        ("0~30 9 * * *", "UTC", "'0~30' is not a valid minute"),  # nodes would disagree on a random time
        ("30 3 * * * /bin/backup", "UTC", "Leave out seconds, years and commands"),
        ("CRON_TZ=UTC 30 3 * * *", "UTC", "pass that as `zone`"),
        ("@reboot", "UTC", "'@reboot' is not one of @hourly, "),
        (" ", "UTC", "does not have five fields"),
        ("0 0 31 2,4 */2", "UTC", "matches no date"),
        ("0 0 30 2 *", "UTC", "matches no date"),
        ("@every 0s", "UTC", "at least one"),
        ("@every 367d", "UTC", "at most a year"),  # nobody could show when a much longer one is due
        ("@every often", "UTC", "is not a duration"),
        ("@daily", "Europe/Atlantis", "no time zone 'Europe/Atlantis'"),
        ("@daily", "../../etc/passwd", "no time zone"),
        ("@daily", "Europe", "no time zone"),
    ],
)
def test_what_is_no_schedule(cron: str, zone: str, problem: str) -> None:
    with pytest.raises(ValueError, match=problem):
        parse(cron, zone)


@pytest.mark.parametrize(
    ("missed", "now_s", "begins", "then"),
    [
        ("last", 0, 0, 600),
        ("none", 59, 0, 600),  # a restart of the service
        ("last", 1_850, 1_800, 2_400),
        ("last", 2_300, 1_800, 2_400),
        ("none", 1_850, 1_800, 2_400),
        ("none", 2_300, None, 2_400),
        ("all", 2_300, 0, 600),
    ],
)
def test_times_that_were_missed(missed: str, now_s: int, begins: int | None, then: int) -> None:
    assert firing(parse("@every 10m", "UTC"), 0, now_s, missed) == (begins, then)


def test_time_zones_need_no_files_of_the_system() -> None:
    dependencies = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["dependencies"]
    assert any(each.startswith("tzdata") and ";" not in each for each in dependencies)
    zoneinfo.reset_tzpath([])
    try:
        assert following("30 3 * * *", "2027-01-01T00:00Z", zone="Asia/Calcutta")[0].startswith(
            "2027-01-01T22:00"
        )
    finally:
        zoneinfo.reset_tzpath()
