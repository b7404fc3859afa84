"""When and how often workflows may start."""

from __future__ import annotations

from typing import Literal, NamedTuple


class Limits(NamedTuple):
    """The concurrency and rate limits of one function, across all workers. 0 means no limit."""

    at_once: int = 0
    per_minute: int = 0


class Schedule(NamedTuple):
    """When to start a workflow periodically. Pass it to `Workflow.schedule`.

    Attributes:
        cron: A cron expression such as `30 3 * * mon-fri`: minute, hour, day of the month, month and day of
            the week. Also `@hourly`, `@daily`, `@weekly`, `@monthly` or `@yearly`, or an interval such as
            `@every 10m`, which is due whenever Unix time is a multiple of it.
        zone: An IANA time zone, such as "Europe/Berlin". Defaults to "UTC". A time that daylight saving skips
            or repeats is due once.
        missed: The catch-up policy after no worker, or no cluster, ran for over a minute: start only the
            "last" missed run (the default), "all" of them, or "none".
    """

    cron: str
    zone: str = "UTC"
    missed: Literal["last", "all", "none"] = "last"
