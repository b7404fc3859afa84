"""Deadlines are due once, never early, and at most one slot late."""

import random

from hypothesis import given
from hypothesis import strategies as st

from raft.common.deadlines import Deadlines


@given(
    start=st.floats(0, 1000),
    steps=st.lists(
        st.tuples(st.floats(0, 30), st.lists(st.floats(0, 40), max_size=4)), min_size=1, max_size=12
    ),
)
def test_deadlines_are_due_once_never_early_and_a_slot_late_at_most(
    start: float, steps: list[tuple[float, list[float]]]
) -> None:
    slot_s = 0.5
    now = start
    deadlines: Deadlines[tuple[int, float]] = Deadlines(slot_s, now)
    waiting: dict[int, float] = {}
    for step, timeouts in steps:
        for timeout in timeouts:
            number = len(waiting) + random.getrandbits(60)
            waiting[number] = now + timeout
            deadlines.add((now + timeout, (number, now + timeout)))
        now += step
        for number, due in deadlines.pop_due(now):
            assert due <= now
            assert waiting.pop(number) == due
        assert all(due > now - slot_s for due in waiting.values())
