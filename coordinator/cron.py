"""Cron expressions: when a schedule is due. Pure functions, on whole seconds of Unix time.

    30 3 * * mon-fri    minute, hour, day of the month, month, day of the week, as in crontab(5)
    @daily              or @hourly, @weekly, @monthly, @yearly
    @every 10m          when Unix time is a multiple of that

With daylight saving time, the clocks skip an hour once a year, and repeat one once a year. A schedule that
names specific hours is still due exactly once: after the skipped hour, or in the first of the two repeated
hours. A schedule that is due in every hour follows elapsed time.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from datetime import UTC, date, datetime, time, timedelta
from functools import lru_cache
from typing import Final, Literal, NamedTuple, Protocol, TypeAlias, get_args
from zoneinfo import ZoneInfo

from kvstore.text.durations import duration_s

Missed: TypeAlias = Literal["last", "all", "none"]
"""The catch-up policy: which of the missed runs start late."""
MISSED: Final[Sequence[str]] = get_args(Missed)

ON_TIME_S: Final = 60
"""A run that is at most this late does not count as missed. A restart of the service takes less."""
INTERVAL_S_MAX: Final = 366 * 86_400
DAYS_MAX: Final = 8 * 366 + 1
"""How far to search for a matching day. A 29 February comes after eight years at the latest."""
_MONTHS: Final = ("jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec")
_DAYS: Final = ("sun", "mon", "tue", "wed", "thu", "fri", "sat")
_SHORT: Final = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
}


class Times(Protocol):
    def after(self, unix_s: int) -> int:
        """Return the first time after this one."""
        ...

    def until(self, unix_s: int) -> int:
        """Return the last time that is not after this one."""
        ...


@lru_cache(maxsize=1_000)
def parse(text: str, zone: str) -> Times:
    """Return the times that an expression means in a time zone. Raises ValueError with a user-facing text."""
    try:
        place = ZoneInfo(zone)
    except (LookupError, OSError, ValueError):
        raise ValueError(f"there is no time zone {zone!r} here: write e.g. UTC or Europe/Berlin") from None
    words = text.lower().split()
    if words[:1] == ["@every"]:
        seconds = duration_s(" ".join(words[1:]))
        if not 1 <= seconds <= INTERVAL_S_MAX or seconds % 1:
            raise ValueError(f"{text!r}: an interval has whole seconds, at least one, and at most a year")
        return _Interval(int(seconds))
    fields = _SHORT.get(" ".join(words), " ".join(words)).split()
    if len(fields) != 5:
        raise ValueError(
            f"{text!r} does not have five fields: minute, hour, day of the month, month, day of the week."
            " `@daily` and `@every 10m` also work"
        )
    minutes, hours = _numbers(fields[0], 0, 59), _numbers(fields[1], 0, 23)
    days, months = _numbers(fields[2], 1, 31), _numbers(fields[3], 1, 12, _MONTHS, 1)
    weekdays = frozenset(day % 7 for day in _numbers(fields[4], 0, 7, _DAYS))
    is_either = not fields[2].startswith("*") and not fields[4].startswith("*")
    cron = _Cron(minutes, hours, days, months, weekdays, is_either, place)
    try:
        cron.after(0)
    except LookupError:
        raise ValueError(f"{text!r} matches no date") from None
    return cron


def _numbers(field: str, low: int, high: int, names: Sequence[str] = (), first: int = 0) -> frozenset[int]:
    """Return the values that a cron field matches. `first` is the value of the first of `names`."""

    def number(text: str) -> int:
        if text in names:
            return names.index(text) + first
        if not (text.isascii() and text.isdecimal() and len(text) < 3 and low <= int(text) <= high):
            raise ValueError(f"{text!r} in {field!r} is not a number from {low} to {high}")
        return int(text)

    found: set[int] = set()
    for part in field.split(","):
        span, has_step, step = part.partition("/")
        begin, has_end, end = span.partition("-")
        numbers = range(low, high + 1)
        if span != "*":
            last = number(end) if has_end else high if has_step else number(begin)
            numbers = range(number(begin), last + 1)
        if not numbers or (has_step and not (step.isascii() and step.isdecimal() and int(step[:9]))):
            raise ValueError(f"{part!r} matches no value")
        found.update(numbers[:: int(step[:9]) if has_step else 1])
    return frozenset(found)


@dataclass(frozen=True)
class _Interval:
    seconds: int

    def after(self, unix_s: int) -> int:
        return self.until(unix_s) + self.seconds

    def until(self, unix_s: int) -> int:
        return unix_s // self.seconds * self.seconds


@dataclass(frozen=True)
class _Cron:
    minutes: frozenset[int]
    hours: frozenset[int]
    days: frozenset[int]
    months: frozenset[int]
    weekdays: frozenset[int]
    is_either: bool
    """Whether a day matches by either its day of the month or its weekday, as when both are restricted."""
    zone: ZoneInfo

    def after(self, unix_s: int) -> int:
        return next(at for day in self._days(unix_s, 1) for at in day if at > unix_s)

    def until(self, unix_s: int) -> int:
        return next(at for day in self._days(unix_s, -1) for at in reversed(day) if at <= unix_s)

    def _days(self, unix_s: int, step: int) -> Iterator[Sequence[int]]:
        """Yield the times of each day, beginning with this one. Raises LookupError when none can follow."""
        first = datetime.fromtimestamp(unix_s, self.zone).date()
        for number in range(DAYS_MAX):
            day = first + timedelta(number * step)
            if self._has(day):
                yield _times_of(self, day)
        raise LookupError

    def _has(self, day: date) -> bool:
        is_day, is_weekday = day.day in self.days, day.isoweekday() % 7 in self.weekdays
        is_right = is_day or is_weekday if self.is_either else is_day and is_weekday
        return is_right and day.month in self.months


@lru_cache(maxsize=64)  # what is due every minute has 1,440 times a day
def _times_of(cron: _Cron, day: date) -> Sequence[int]:
    clocks = (time(hour, minute) for hour in cron.hours for minute in cron.minutes)
    naive = (datetime.combine(day, clock) for clock in clocks)
    if len(cron.hours) < 24:
        return sorted({int(at.replace(tzinfo=cron.zone).timestamp()) for at in naive})
    return sorted({*_real(naive, cron.zone)})


def _real(times: Iterable[datetime], zone: ZoneInfo) -> Iterator[int]:
    """Yield when the clocks of a zone show these times: never, once or twice."""
    for at in times:
        for fold in (0, 1):
            unix_s = int(at.replace(tzinfo=zone, fold=fold).timestamp())
            if datetime.fromtimestamp(unix_s, zone).replace(tzinfo=None, fold=0) == at:
                yield unix_s


class Turn(NamedTuple):
    """What to do about a schedule that is due."""

    begins: int | None
    """The scheduled time of the run to start now; None to start none."""
    next: int
    """When the schedule is due next."""


def turn(times: Times, due: int, now: int, missed: Missed) -> Turn:
    """Apply the catch-up policy to a schedule that was due at `due`. If that is more than `ON_TIME_S` ago,
    the run was missed, and later ones may have been missed too."""
    if missed != "all" and now - due > ON_TIME_S:
        due = max(due, times.until(now))
        if missed == "none" and now - due > ON_TIME_S:
            return Turn(None, times.after(due))
    return Turn(due, times.after(due))


def text_of(unix_s: int) -> str:
    return f"{datetime.fromtimestamp(unix_s, UTC):%Y-%m-%dT%H:%M:%SZ}"
