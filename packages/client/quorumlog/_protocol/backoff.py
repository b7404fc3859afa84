"""Exponential backoff with jitter, for requests, database transactions and outbox deliveries."""

import random
from typing import Final

_DOUBLINGS_MAX: Final = 64
"""A cap on the exponent, far above any real limit. Without it, a float would overflow after 1,023 retries."""


def backoff_s(retries: int, *, first_s: float, max_s: float, jitter: float = 0.5) -> float:
    """Return how many seconds to wait before the next attempt.

    Args:
        retries: The number of retries so far.
        first_s: The delay before the first retry. It doubles with each retry.
        max_s: The longest delay.
        jitter: The largest fraction of the delay to cut off at random, so that clients do not retry in
            lockstep. 0 is no jitter, and 1 is full jitter.
    """
    return min(first_s * 2.0 ** min(retries, _DOUBLINGS_MAX), max_s) * random.uniform(1 - jitter, 1)
