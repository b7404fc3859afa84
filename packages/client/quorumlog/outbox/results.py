"""The result of one attempt to deliver, check back or compensate."""

from enum import Enum, auto
from typing import Final, NamedTuple


class ResultKind(Enum):
    """How an attempt ended. `next_state` in relay/leases.py maps this to the message's next state."""

    SUCCEEDED = auto()
    REFUSED = auto()
    """The consumer refused. For a check-back: the message was not processed and no longer can be."""
    FAILED = auto()
    """The outcome is unknown, and the attempt counts towards `failures_max`."""
    DEFERRED = auto()
    """The outcome is unknown, but the message is not at fault. The attempt does not count."""
    ONGOING = auto()
    """The participant is still working on the message. The attempt does not count."""
    UNANSWERED = auto()
    """The participant was unavailable, because of an outage or of this message. The attempt does not count,
    but it lengthens the backoff, since the next one may crash the participant again."""


class AttemptResult(NamedTuple):
    """The result of one attempt, with the details that are stored or logged."""

    kind: ResultKind
    reason: str = ""
    was_sent: bool = True
    refusal: str = ""
    """The consumer's refusal message, if any."""
    error: BaseException | None = None
    """The exception raised by a consumer's function, for the log."""
    location: str = ""
    """Where the service's own code raised `error`, as FILE:LINE."""
    is_too_large: bool = False
    """Whether a broker rejected the message as too large, which shows that the broker is working."""
    is_outage: bool = False
    """Whether any other message would also have failed, so none should overtake this one."""
    is_down: bool = False
    """Whether the destination seems to be unavailable, so that the retries of other messages should wait."""
    retry_after_s: float = 0.0
    """The delay that the destination requested with `Retry-After`, or 0."""


SUCCESS: Final = AttemptResult(ResultKind.SUCCEEDED)


def failed(reason: str, *, was_sent: bool = True, is_down: bool = False) -> AttemptResult:
    return AttemptResult(ResultKind.FAILED, reason, was_sent, is_down=is_down)


def deferred(reason: str) -> AttemptResult:
    """Return the result for a message that a consumer's function cannot take now, or has not finished."""
    return AttemptResult(ResultKind.DEFERRED, reason, is_outage=True)
