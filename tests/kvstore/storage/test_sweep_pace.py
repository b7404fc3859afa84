"""The sweeper leaves the event loop to clients, if there are any."""

import itertools

from kvstore.slices import IDLE_SECONDS
from kvstore.storage.sweep_pace import PAUSE_S_MIN, SweepPace


def pause_after(pace, turn_s, now_s=0.0, is_space_short=False):
    return round(pace.begin_pause(now_s - turn_s, now_s, is_space_short=is_space_short), 9)


def test_beside_clients_a_pause_is_twice_the_turn_unless_space_is_short():
    pace = SweepPace(itertools.count().__next__)
    assert [pause_after(pace, 0.002, now_s) for now_s in (0, 10, 20)] == [0.004] * 3
    assert pause_after(pace, 0.0001) == pause_after(pace, 0.002, is_space_short=True) == PAUSE_S_MIN


def test_pauses_end_without_clients_and_return_with_the_first():
    answers = []
    pace = SweepPace(answers.__len__)
    assert pause_after(pace, 0.002) == 0
    answers.append(None)
    assert [pause_after(pace, 0.002, each * IDLE_SECONDS) for each in (0, 0.9, 1.1)] == [0.004, 0.004, 0]
    answers.append(None)
    assert pause_after(pace, 0.002, 1.2 * IDLE_SECONDS) == 0.004


def test_a_turn_that_follows_no_pause_is_not_late():
    pace = SweepPace(itertools.count().__next__)
    pause_after(pace, 0.002)
    assert pace.begin_turn(10.0) > 10.0
    assert pace.begin_turn(20.0) == 20.0
