"""A circuit breaker that an executor reports to the other executors, and that follows theirs."""

from collections.abc import Callable
from typing import Final, NamedTuple

from coordinator.participants.reports import Participant
from quorumlog._protocol.circuit_breaker import BACKOFF_S_MAX, INITIAL_LIMIT, CircuitBreaker, ConcurrencyLimit

FAILURE_EXPIRY_S: Final = 360.0
"""A participant stops counting as failing once its breaker has been half-open this long without a probe. The
longest backoff between retries is 5 minutes, so by then no transaction can still be waiting for it."""


class Clocks(NamedTuple):
    """The sources of time and randomness, which tests and the simulator replace."""

    now: Callable[[], float]
    """Monotonic time in seconds."""
    unix_ms: Callable[[], int]
    jitter: Callable[[], float]
    """A random number in [0, 1)."""


class ReportedBreaker(CircuitBreaker):
    """The circuit breaker of one address or route in an executor."""

    def __init__(self, clocks: Clocks, limit: ConcurrencyLimit) -> None:
        super().__init__(clocks.now, clocks.jitter, limit)
        self._unix_ms = clocks.unix_ms
        self._failing_since_unix_ms = self._open_until_unix_ms = 0
        self._is_remote = False
        """Whether only other executors have seen the failures. This one does not report them back."""
        self._reported_since_unix_ms = self._disproved_since_unix_ms = 0
        """The start of the outage that another executor reported last, and of one during which a call of this
        executor has succeeded. That report no longer counts: the other's calls may be for another tenant."""
        self._is_adopted = False
        """Whether the outage is that of a departed executor, and no call of this one has ended since."""
        self._recovered_unix_ms = 0

    @property
    def is_failing(self) -> bool:
        """Whether this executor saw failures open the breaker, and no call has succeeded since."""
        is_local = bool(self._reason) and not self._is_remote
        return is_local and self._now() < self._open_until + FAILURE_EXPIRY_S

    @property
    def has_just_recovered(self) -> bool:
        """Whether executors that have adopted the outage may still have to learn of its end."""
        return (
            self._unix_ms() < self._recovered_unix_ms + FAILURE_EXPIRY_S * 1000
            and self._recovered_unix_ms > 0
        )

    def describe(self, address: str, waiting: int) -> Participant:
        """Return the state for reports. `waiting` is the length of the wait queue."""
        limit = self._limit
        state = (address, not self.open_for_s(), limit.in_flight, limit.share, self._failures, waiting)
        if not self.is_failing:
            return Participant(*state, recovered_unix_ms=self._recovered_unix_ms)
        return Participant(*state, self._reason, self._failing_since_unix_ms, self._open_until_unix_ms)

    def record_success(self, latency_s: float, timeout_s: float) -> None:
        self._is_remote, self._disproved_since_unix_ms = False, self._reported_since_unix_ms
        if self._reason:
            self._is_adopted, self._recovered_unix_ms = False, self._unix_ms()
        super().record_success(latency_s, timeout_s)

    def record_failure(self, reason: str) -> None:
        if not self._failures:
            self._failing_since_unix_ms = self._unix_ms()
        self._is_remote, self._is_adopted = False, False
        super().record_failure(reason)

    def adopt(self, reported: Participant) -> None:
        """Take over the outage that a departed executor has seen, and report it from now on."""
        if self.is_failing:
            self._failing_since_unix_ms = min(self._failing_since_unix_ms, reported.failing_since_unix_ms)
            return
        self._follow(reported)
        self._is_remote, self._is_adopted = False, True

    def _follow(self, reported: Participant) -> None:
        """Open like the breaker of another executor. Its clock may be skewed, so the backoff is capped."""
        self._failures, self._failing_since_unix_ms = reported.failures, reported.failing_since_unix_ms
        left_s = (reported.paused_until_unix_ms - self._unix_ms()) / 1000
        self._open(reported.reason, min(max(left_s, 0.0), BACKOFF_S_MAX))

    def receive_report(self, failing: Participant | None, recovered_unix_ms: int = 0) -> bool:
        """Follow the other executors' breakers. `failing` is the report of one that sees failures; None if
        none does. `recovered_unix_ms` is their latest recovery. Return whether this closed the breaker."""
        if self._is_adopted and recovered_unix_ms > self._failing_since_unix_ms:
            # Another executor has got the calls, and they succeed. A third may still report the outage.
            self._is_adopted, self._is_remote, failing = False, True, None
            self._disproved_since_unix_ms = self._failing_since_unix_ms
        if failing is None:
            was_remote, self._is_remote = self._is_remote, False
            if was_remote:
                self._failures, self._reason, self._limit.value = 0, "", INITIAL_LIMIT
                self.end_backoff()
            return was_remote
        self._reported_since_unix_ms = failing.failing_since_unix_ms
        is_disproved = self._reported_since_unix_ms == self._disproved_since_unix_ms
        if self._is_remote or not (self._reason or is_disproved):
            self._follow(failing)
            self._is_remote = True
        return False

    def _open(self, reason: str, backoff_s: float) -> None:
        self._open_until_unix_ms = self._unix_ms() + round(backoff_s * 1000)
        super()._open(reason, backoff_s)
