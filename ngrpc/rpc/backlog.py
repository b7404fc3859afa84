"""Admission control for a connection on which responses queue up.

If responses are produced faster than a connection carries them, their queue grows until every response misses
its deadline. The server then does all the work, and no call succeeds. Refusing calls prevents that, and a
refusal does not wait in the queue, since it consists of headers only.

No call is refused until the queue has existed for half of the call's timeout and the estimated wait exceeds
the whole timeout. The connection is then overloaded, so some calls are bound to fail. From then on, calls are
refused early enough to keep the queue short. Throughput is the same, and streaming calls see less delay.
"""

from __future__ import annotations

import math
from collections import deque
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from ngrpc._http2 import Connection

BACKLOG_RESPONSES_MIN: Final = 32
"""The minimum number of queued responses that counts as a backlog."""

SAMPLE_INTERVAL_S: Final = 0.25
SAMPLES_MAX: Final = 8
"""The send rate is averaged over about two seconds, because peers open their window in bursts."""

OVERLOAD_MARGIN: Final = 4
"""Under overload, a call is admitted only if its timeout is at least this multiple of its estimated wait."""
RECOVERY_S: Final = 5.0
"""Once the queue is short, the margin decays to zero over this period. If it dropped to zero at once, a new
burst of calls would be admitted before any of their responses had reached the queue."""
QUIET_S: Final = 2.0
"""An overload also ends if the queue is short and nothing was refused for this long."""


class Backlog:
    """Tracks one period of congestion on a connection, and decides which calls to refuse during it."""

    def __init__(self, connection: Connection, now_s: float) -> None:
        self._connection = connection
        self._began_s = self._congested_s = now_s
        self._refused_s = -math.inf
        self._missed_timeout_s = 0.0
        """The longest timeout that the estimated wait has exceeded. Much longer timeouts are exempt."""
        self._samples = deque([(now_s, connection.started_count)], maxlen=SAMPLES_MAX)

    def update(self, now_s: float) -> bool:
        """Sample the connection's send rate, and return whether it is still congested."""
        if now_s - self._samples[-1][0] >= SAMPLE_INTERVAL_S:
            self._samples.append((now_s, self._connection.started_count))
        if self._connection.queued_count >= BACKLOG_RESPONSES_MIN:
            self._congested_s = now_s
            return True
        return now_s - self._refused_s < QUIET_S and now_s - self._congested_s < RECOVERY_S

    def refuses(self, timeout_s: float, now_s: float) -> bool:
        """Return whether to refuse a new call with this timeout."""
        connection, (sampled_s, started_before) = self._connection, self._samples[0]
        started, ahead = connection.started_count - started_before, connection.unstarted_count
        if now_s - self._began_s < timeout_s / 2 or ahead < BACKLOG_RESPONSES_MIN:
            return False
        wait_s = ahead * (now_s - sampled_s) / max(started, 1)
        if started and wait_s > timeout_s:  # the rate is unknown if the client has stopped reading
            self._missed_timeout_s = max(self._missed_timeout_s, timeout_s)
        margin = OVERLOAD_MARGIN * (1 - (now_s - self._congested_s) / RECOVERY_S)
        if timeout_s > 1.5 * self._missed_timeout_s or margin * wait_s <= timeout_s:
            return False
        self._refused_s = now_s
        return True
