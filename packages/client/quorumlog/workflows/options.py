"""The options of workflows and steps: limits, retry policies and schedules."""

import logging
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from inspect import iscoroutine, iscoroutinefunction
from math import inf
from typing import Any, Final, Literal, NamedTuple

from .._protocol.backoff import backoff_s
from ..errors import find_refusals
from ..prefix_headers import PrefixHeaders
from .serialization.arguments import check_name
from .serialization.refusals import describe_bug
from .signals import NotRecorded

SECONDS_MAX: Final = 1_000 * 365 * 86_400

logger = logging.getLogger("quorumlog.workflows")


class Limits(NamedTuple):
    """The concurrency and rate limits of one function, across all workers. 0 means no limit."""

    at_once: int = 0
    per_minute: int = 0


class Definition(NamedTuple):
    """A workflow function as registered by a worker."""

    function: Callable[..., Awaitable[Any]]
    limits: Limits = Limits()
    may_suspend: bool | None = None
    """Whether the workflow may be suspended. None allows suspension unless it might change the result."""
    headers: PrefixHeaders = PrefixHeaders({})
    """The headers for `Run.post`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Retry:
    """The retry policy of a step: how often it is attempted, and the exponential backoff in between.

    Attributes:
        attempts: The maximum number of attempts, including the first. After the last, the step raises
            `StepFailed`. An attempt during which the worker dies counts too, so 1 means at most once. The
            default, None, retries until the step succeeds or is refused.
        first_s: The backoff after the first failure, in seconds. It doubles each time, and has jitter.
        max_s: The longest backoff. Defaults to 60 seconds, or to `first_s` if that is longer.
        final: A class of errors that a retry would not help, or a tuple of them, as for `except`. At such an
            error, the step raises `StepFailed` at once. Or a function that returns whether an error is final.
            It gets the error as it was raised, must not block, and is not called in a replay. If it raises,
            that is logged, and the error is not final.

    Raises:
        ValueError: A value is out of range.
        TypeError: `final` is neither exception classes nor a plain function.
    """

    attempts: int | None = None
    first_s: float = 0.5
    max_s: float | None = None
    final: type[Exception] | tuple[type[Exception], ...] | Callable[[Any], object] = ()

    def __post_init__(self) -> None:
        if self.attempts is not None and self.attempts not in range(1, 1_001):
            raise ValueError("attempts must be between 1 and 1,000, or None for no limit")
        if not (0 <= self.first_s < inf and 0 <= (self.max_s or 0) < inf):
            raise ValueError("first_s and max_s must be finite, non-negative numbers of seconds")
        kinds: tuple[object, ...] = self.final if isinstance(self.final, tuple) else (self.final,)
        are_classes = all(isinstance(kind, type) and issubclass(kind, Exception) for kind in kinds)
        is_function = callable(self.final) and not isinstance(self.final, type)
        if not (are_classes or is_function) or iscoroutinefunction(self.final):
            raise TypeError("final must be an exception class, a tuple of them, or a plain function")

    def is_final(self, error: Exception) -> bool:
        """Internal: return whether an error is final, also inside an exception group."""
        return self.final != () and bool(find_refusals(error, self._accepts))

    def _accepts(self, error: BaseException) -> bool:
        if isinstance(self.final, type | tuple):
            return isinstance(error, self.final)
        try:
            if iscoroutine(answer := self.final(error)):
                answer.close()
                raise TypeError("it must not return a coroutine")
            return bool(answer)
        except (Exception, NotRecorded) as bug:
            logger.warning("`final` has raised %s, so the step is retried", describe_bug(bug))
            return False

    def backoff_s(self, retries: int) -> float:
        """Internal: return how long to wait after this many retries."""
        max_s = max(60.0, self.first_s) if self.max_s is None else self.max_s
        return backoff_s(retries, first_s=self.first_s, max_s=max_s)


FOREVER: Final = Retry()


class StepOptions(NamedTuple):
    """The options of `Run.step`, `Run.transaction` and `Run.post`."""

    timeout_s: float | None
    retry: Retry
    name: str

    @classmethod
    def checked(cls, timeout_s: float | None, retry: Retry, name: str) -> StepOptions:
        """Validate the options. Raises TypeError and ValueError."""
        if timeout_s is not None and not 0 < timeout_s <= SECONDS_MAX:
            raise ValueError("timeout_s must be a positive number of seconds")
        if not isinstance(retry, Retry):
            raise TypeError("retry must be a Retry instance, such as Retry(attempts=3)")
        if name:
            check_name(name, "the name of a step")
        return cls(timeout_s, retry, name)


class Schedule(NamedTuple):
    """A schedule for starting a workflow periodically. Pass it to `Workflow.schedule`.

    Attributes:
        cron: A cron expression such as `30 3 * * mon-fri`: minute, hour, day of the month, month and day of
            the week, as in crontab(5). Also `@hourly`, `@daily` or `@midnight`, `@weekly`, `@monthly`,
            `@yearly` or `@annually`, or an interval such as `@every 10m`, which is due whenever Unix time is
            a multiple of it.
        zone: An IANA time zone, such as "Europe/Berlin". Defaults to "UTC". A time that daylight saving skips
            or repeats is due once.
        missed: The catch-up policy after all workers or the cluster were down for over a minute: start only
            the "last" missed run (the default), "all" of them, or "none".
    """

    cron: str
    zone: str = "UTC"
    missed: Literal["last", "all", "none"] = "last"
