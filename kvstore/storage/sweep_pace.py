"""Paces the sweeper, to limit its share of the event loop's time.

The sweeper works in *turns* of one or more slices, and pauses after each.

* While the member is idle, the sweeper does not pause, but yields to the event loop after each slice.
* While clients are being served, a turn is one slice, and the pause is twice as long as the turn.
* On a busy event loop, turns start late, so they are lengthened in proportion to the delay. This keeps
  writers from superseding versions faster than the sweeper removes them.
* While disk space is short, writes depend on the sweep, so the sweeper pauses only for `PAUSE_S_MIN`.
"""

from collections.abc import Callable

from kvstore.slices import Idleness

PAUSE_S_MIN = 0.001
PAUSE_TURNS = 2.0
"""The length of a pause, as a multiple of the preceding turn."""
DELAY_SHARE = 1 / 4
"""A turn lasts this fraction of its scheduling delay, which gives the sweeper a fifth of a saturated loop."""
TURN_S_MAX = 0.004
TURN_SLICES_MAX = 16


class SweepPace:
    """Decides the lengths of the sweeper's turns and pauses. Times are those of `time.perf_counter`."""

    def __init__(self, activity: Callable[[], int]) -> None:
        self.idleness = Idleness(activity)
        self._pause_end_s: float | None = None
        """When the current pause ends; None if there is no pause."""

    def begin_turn(self, now_s: float) -> float:
        """Return the time until which a turn that begins now may start further slices."""
        pause_end_s, self._pause_end_s = self._pause_end_s, None
        return now_s if pause_end_s is None else now_s + min((now_s - pause_end_s) * DELAY_SHARE, TURN_S_MAX)

    def begin_pause(self, began_s: float, now_s: float, *, is_space_short: bool) -> float:
        """Return how long to pause after the turn from `began_s` until now."""
        if self.idleness.is_idle(now_s):
            return 0.0
        pause_s = PAUSE_S_MIN if is_space_short else max((now_s - began_s) * PAUSE_TURNS, PAUSE_S_MIN)
        self._pause_end_s = now_s + pause_s
        return pause_s
