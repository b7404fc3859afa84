"""Parses cron expressions and computes when a schedule is due. All times are whole seconds of Unix time.

    30 3 * * mon-fri    minute, hour, day of the month, month, day of the week, as in crontab(5)
    @daily              or @hourly, @midnight, @weekly, @monthly, @yearly, @annually
    @every 10m          whenever Unix time is a multiple of the interval

With daylight saving time, the clocks skip an hour once a year, and repeat one once a year. A schedule that
names specific hours is still due exactly once: after the skipped hour, or in the first of the two repeated
hours. A schedule that is due in every hour follows elapsed time.

cronsim parses the fields and finds the matching dates. It never sees a time zone, because its rules for
daylight saving time differ from these (ADR 0033).
"""

import re
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from datetime import UTC, date, datetime, time, timedelta
from functools import lru_cache
from typing import Final, Literal, NamedTuple, get_args
from zoneinfo import ZoneInfo

from cronsim import CronSim, CronSimError

from quorumlog._text.durations import duration_s

Missed = Literal["last", "all", "none"]
"""The catch-up policy: which of the missed runs start late."""
MISSED: Final[Sequence[str]] = get_args(Missed)

ON_TIME_S: Final = 60
"""A run that is at most this late does not count as missed. A restart of the service takes less."""
INTERVAL_S_MAX: Final = 366 * 86_400
_NICKNAMES: Final = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
}
_SYNONYMS: Final = {"@midnight": "@daily", "@annually": "@yearly"}
_FIELDS: Final = {
    "minute": "0 to 59",
    "hour": "0 to 23",
    "day of the month": "1 to 31",
    "month": "1 to 12, or jan to dec",
    "day of the week": "0 to 7, or sun to sat",
}
_TERM: Final = re.compile(r"(\*|(\d\d?|[a-z]{3})(-(\d\d?|[a-z]{3}))?)(/\d+)?")
"""One comma-separated item of a crontab(5) field. It excludes `L` and `#`, which cronsim would accept."""
_RANGE_ENDING_SUNDAY: Final = re.compile(r"\b(0?[1-7]|mon|tue|wed|thu|fri|sat)-(00?|sun)\b", re.I)
_EPOCH: Final = datetime(1970, 1, 1)


def normalize(text: str) -> str:
    """Return an expression as it is stored: without synonyms, and with 7 for a Sunday that ends a range."""
    words = text.split()
    if len(words) == len(_FIELDS):
        words[-1] = _RANGE_ENDING_SUNDAY.sub(r"\1-7", words[-1])
    return " ".join(_SYNONYMS.get(word.lower(), word) for word in words)


@lru_cache(maxsize=1_000)
def parse(text: str, zone: str) -> Times:
    """Parse an expression in the given time zone. Raises ValueError with a user-facing message."""
    try:
        time_zone = ZoneInfo(zone)
    except LookupError, OSError, ValueError:
        raise ValueError(f"there is no time zone {zone!r} here: use e.g. UTC or Europe/Berlin") from None
    line = normalize(text).lower()
    fields = _NICKNAMES.get(line, line).split()
    if fields[:1] == ["@every"]:
        seconds = duration_s(" ".join(fields[1:]))
        if not 1 <= seconds <= INTERVAL_S_MAX or seconds % 1:
            raise ValueError(
                f"{text!r}: an interval must be in whole seconds, at least one and at most a year"
            )
        return _Interval(int(seconds))
    _check_field_count(text, fields)
    for name, field in zip(_FIELDS, fields, strict=True):
        for term in field.split(","):
            _check_term(term, name)
    try:
        parsed = CronSim(" ".join(fields), _EPOCH)
    except CronSimError:  # each field is valid, so no selected month has such a day
        raise ValueError(f"{text!r} matches no date") from None
    return _Cron(frozenset(parsed.minutes), frozenset(parsed.hours), " ".join(fields[2:]), time_zone)


def _check_field_count(text: str, fields: Sequence[str]) -> None:
    """Raise ValueError unless there are five fields. A line copied from a crontab may have extra ones."""
    first = fields[0] if fields else ""
    if first.startswith(("tz=", "cron_tz=")):
        raise ValueError(f"{text!r} begins with a time zone: pass that as `zone`")
    if first.startswith("@"):
        known = ", ".join([*_NICKNAMES, *_SYNONYMS])
        raise ValueError(f"{text!r} is not one of {known}, or an interval such as `@every 10m`")
    if len(fields) != len(_FIELDS):
        advice = "Leave out seconds, years and commands. " if len(fields) > len(_FIELDS) else ""
        raise ValueError(
            f"{text!r} does not have five fields: {', '.join(_FIELDS)}. {advice}`@daily` and `@every 10m`"
            " also work"
        )


def _check_term(term: str, name: str) -> None:
    """Raise ValueError unless `term` is valid in the field called `name`."""
    if _is_valid(term, name):
        return
    span, _, step = term.partition("/")
    first, _, last = span.partition("-")
    if _is_valid(f"{last}-{first}", name):
        problem = "the range runs backward. Write two ranges, with a comma between them"
    elif _is_valid(span, name):
        problem = f"the step {step!r} is not a number above 0"
    else:
        problem = f"write {_FIELDS[name]}"
    raise ValueError(f"{term!r} is not a valid {name}: {problem}")


def _is_valid(term: str, name: str) -> bool:
    if not _TERM.fullmatch(term):
        return False
    try:
        CronSim(" ".join(term if each == name else "*" for each in _FIELDS), _EPOCH)
    except CronSimError:
        return False
    return True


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
    dates: str
    zone: ZoneInfo

    def after(self, unix_s: int) -> int:
        return next(at for day in self._days(unix_s, reverse=False) for at in day if at > unix_s)

    def until(self, unix_s: int) -> int:
        return next(at for day in self._days(unix_s, reverse=True) for at in reversed(day) if at <= unix_s)

    def _days(self, unix_s: int, *, reverse: bool) -> Iterator[Sequence[int]]:
        """Yield the times of each matching day. Going forward, start with yesterday: if daylight saving time
        skipped its last hour, that hour's runs are due today."""
        today = datetime.combine(datetime.fromtimestamp(unix_s, self.zone).date(), time())
        start = today + timedelta(1 if reverse else -2)  # exclusive
        for midnight in CronSim(f"0 0 {self.dates}", start, reverse=reverse):
            yield _run_times(self, midnight.date())


@lru_cache(maxsize=64)  # a per-minute schedule has 1,440 times a day
def _run_times(cron: _Cron, day: date) -> Sequence[int]:
    clocks = (time(hour, minute) for hour in cron.hours for minute in cron.minutes)
    naive = (datetime.combine(day, clock) for clock in clocks)
    if len(cron.hours) < 24:
        return sorted({int(at.replace(tzinfo=cron.zone).timestamp()) for at in naive})
    return sorted({*_occurrences(naive, cron.zone)})


def _occurrences(times: Iterable[datetime], zone: ZoneInfo) -> Iterator[int]:
    """Yield the Unix times at which these local times occur in a zone: zero, one or two each."""
    for at in times:
        for fold in (0, 1):
            unix_s = int(at.replace(tzinfo=zone, fold=fold).timestamp())
            if datetime.fromtimestamp(unix_s, zone).replace(tzinfo=None, fold=0) == at:
                yield unix_s


type Times = _Interval | _Cron
"""A schedule's run times. `after(t)` returns the first one after t, and `until(t)` the last one up to t."""


class Firing(NamedTuple):
    """The action to take for a schedule that is due."""

    run_time: int | None
    """The scheduled time of the run to start now; None to start none."""
    next: int
    """When the schedule is due next."""


def firing(times: Times, due: int, now: int, missed: Missed) -> Firing:
    """Apply the catch-up policy to a schedule that was due at `due`. If that is more than `ON_TIME_S` ago,
    the run was missed, and later ones may have been missed too."""
    if missed != "all" and now - due > ON_TIME_S:
        due = max(due, times.until(now))
        if missed == "none" and now - due > ON_TIME_S:
            return Firing(None, times.after(due))
    return Firing(due, times.after(due))


def text_of(unix_s: int) -> str:
    return f"{datetime.fromtimestamp(unix_s, UTC):%Y-%m-%dT%H:%M:%SZ}"
