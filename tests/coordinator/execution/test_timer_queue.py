"""The timer queue contains all unfinished transactions, and gives each one to one runner at a time."""

import pytest

from coordinator.execution.timer_queue import TimerQueue
from coordinator.storage import keys
from coordinator.storage.kv import Change
from coordinator.transaction import Status

SUBMITTED = keys.status_prefix(Status.SUBMITTED) + "1/g"
ABORTING = keys.status_prefix(Status.ABORTING) + "1/g"


@pytest.fixture
def timers() -> TimerQueue:
    timers = TimerQueue(None)
    timers.receive(Change(SUBMITTED, b"10", 1))
    return timers


def test_a_due_transaction_goes_to_one_runner_only(timers: TimerQueue) -> None:
    assert timers.take(9) is None
    assert timers.take(10) == "g"
    assert timers.take(99) is None and timers.next_at() is None


def test_a_released_transaction_is_due_when_its_runner_says(timers: TimerQueue) -> None:
    timers.take(10)
    timers.release("g", 1, 50)
    assert timers.next_at() == 50


def test_an_unreadable_transaction_backs_off(timers: TimerQueue) -> None:
    timers.take(10)
    timers.release("g", 0, 50)
    assert timers.next_at() == 50


def test_a_changed_transaction_is_due_at_its_new_time(timers: TimerQueue) -> None:
    timers.take(10)
    timers.receive(Change(ABORTING, b"20", 2))
    timers.receive(Change(SUBMITTED, None, 2))
    timers.release("g", 1, 50)
    assert timers.next_at() == 20


def test_a_finished_transaction_leaves_the_queue_even_if_postponed(timers: TimerQueue) -> None:
    timers.take(10)
    timers.release("g", 1, 50)
    timers.take(50)
    timers.receive(Change(SUBMITTED, None, 2))
    timers.release("g", 2, None)
    assert timers.next_at() is None and not timers
