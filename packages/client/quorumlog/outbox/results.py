"""The result of one attempt to deliver, check back or compensate."""

from __future__ import annotations

from enum import Enum, auto
from typing import Final, NamedTuple


class Verdict(Enum):
    """What an attempt has shown. `next_state` in relay/leases.py says what follows."""

    SUCCEEDED = auto()
    REFUSED = auto()
    """The consumer has said no. For a check-back: the message was not processed, and no longer can be."""
    FAILED = auto()
    """The outcome is unknown, and the attempt counts towards `failures_max`."""
    DEFERRED = auto()
    """The outcome is unknown, but not through the message's fault. The attempt does not count."""


class AttemptResult(NamedTuple):
    verdict: Verdict
    reason: str = ""
    was_sent: bool = True
    refusal: str = ""
    """The consumer's own text, if it has refused."""
    error: BaseException | None = None
    """What a consumer's function has raised, for the log."""
    place: str = ""
    """Where the service's own code has raised that, as FILE:LINE."""
    is_too_large: bool = False
    """Whether a broker has refused the message for its size, and so works."""
    is_outage: bool = False
    """Whether any other message would have fared the same, so that none should overtake this one."""


SUCCESS: Final = AttemptResult(Verdict.SUCCEEDED)


def failed(reason: str, *, was_sent: bool = True) -> AttemptResult:
    return AttemptResult(Verdict.FAILED, reason, was_sent)


def deferred(reason: str) -> AttemptResult:
    """Return the result for a message that a consumer's function cannot take now, or has not finished."""
    return AttemptResult(Verdict.DEFERRED, reason, is_outage=True)
