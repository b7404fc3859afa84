"""The effects of a finished call on its transaction, and the rules for retries."""

from random import Random

import pytest

from coordinator.execution.outcomes import begin, record, retry_at
from coordinator.models import message, saga
from coordinator.transaction import (
    ATTENTION_FAILURES,
    UNCLEAR_CHECK_BACKS,
    Branch,
    Call,
    CallKey,
    CallStatus,
    Options,
    Result,
    Status,
    Transaction,
)

ACTION = CallKey("01", "action")
COMPENSATION = CallKey("01", "compensate")


@pytest.fixture
def transaction():
    urls = {"compensate": "http://service", "action": "http://service"}
    return Transaction("gid", "saga", Status.SUBMITTED, 0, 0, branches=[Branch("01", urls)])


def attempt(transaction, key, result, *, model=saga, now=1000):
    begin(transaction, key, now)
    record(transaction, model, key, result, now + 1, 7, Random(0), "no money")


def test_success_resets_the_count_of_failures(transaction):
    attempt(transaction, ACTION, Result.TIMEOUT)
    action = transaction.call(ACTION)
    assert (action.status, action.failures, action.retry_at) == (CallStatus.PREPARED, 1, 11_001)
    attempt(transaction, ACTION, Result.DONE)
    assert (action.status, action.failures, action.ended_unix_ms) == (CallStatus.SUCCEED, 0, 7)
    assert transaction.attempts == action.attempts == 2


@pytest.mark.parametrize("result", [Result.ONGOING, Result.LOST])
def test_no_failure_of_the_participant(transaction, result):
    attempt(transaction, ACTION, result)
    assert transaction.call(ACTION).failures == 0


def test_a_refused_action_is_the_reason(transaction):
    attempt(transaction, ACTION, Result.REFUSED)
    assert transaction.call(ACTION).status is CallStatus.FAILED
    assert transaction.rollback_reason == "no money"


def test_a_refused_compensation_is_retried(transaction):
    attempt(transaction, ACTION, Result.REFUSED)
    saga.advance(transaction, 1001)
    attempt(transaction, COMPENSATION, Result.REFUSED)
    compensation = transaction.call(COMPENSATION)
    assert (compensation.status, compensation.failures) == (CallStatus.PREPARED, 1)


def test_a_refused_action_of_a_message_is_retried(transaction):
    transaction.model = "msg"
    attempt(transaction, ACTION, Result.REFUSED, model=message)
    action = transaction.call(ACTION)
    assert (action.status, action.failures) == (CallStatus.PREPARED, 1)


def test_a_late_refusal_is_no_reason():
    """The initiator submits the transaction during the check, and then answers that it has not committed."""
    transaction = Transaction("gid", "msg", Status.PREPARED, 0, 0, branches=[Branch("01", {"action": "u"})])
    begin(transaction, message.CHECK_BACK, 35_000)
    transaction.status = Status.SUBMITTED
    record(transaction, message, message.CHECK_BACK, Result.REFUSED, 36_000, 7, Random(0), "not committed")
    message.advance(transaction, 36_000)
    assert (transaction.status, transaction.rollback_reason) == (Status.SUBMITTED, "")


def test_an_outcome_without_an_attempt_changes_nothing(transaction):
    record(transaction, saga, ACTION, Result.REFUSED, 0, 0, Random(0), "no money")
    assert (transaction.calls, transaction.rollback_reason) == ({}, "")


def test_a_transaction_with_many_failed_calls_is_marked_for_an_operator(transaction):
    transaction.calls[ACTION] = Call(failures=ATTENTION_FAILURES - 1)
    assert not transaction.attention()
    attempt(transaction, ACTION, Result.TIMEOUT)
    assert transaction.attention() == "01/action: 6 failures in a row, the last one: timeout"
    transaction.status = Status.ABORTING
    assert not transaction.attention()


def test_check_backs_may_fail_more_often_before_an_operator_is_needed():
    transaction = Transaction("gid", "msg", Status.PREPARED, 0, 0)
    transaction.calls[message.CHECK_BACK] = Call(attempts=UNCLEAR_CHECK_BACKS - 1)
    assert not transaction.attention()
    attempt(transaction, message.CHECK_BACK, Result.TIMEOUT, model=message)
    assert transaction.attention()


def backoff_s(failures, result=Result.TIMEOUT, **options):
    call = Call(failures=failures, last_result=result)
    return (retry_at(call, Options(**options), 5000, Random(1)) - 5000) / 1000


def test_the_backoff_doubles_up_to_a_limit():
    backoffs = [backoff_s(failures) for failures in (1, 2, 3, 4, 5, 6, 1000)]
    assert backoffs[0] == 10
    for backoff, doubled in zip(backoffs[1:5], (20, 40, 80, 160), strict=True):
        assert doubled < backoff <= doubled * 1.1
    assert backoffs[5:] == [300, 300]


@pytest.mark.parametrize(
    ("options", "expected_s"),
    [
        ({"retry_interval_s": 2, "timeout_to_fail_s": 5}, 2),
        ({"timeout_to_fail_s": 5}, 5),
        ({"timeout_to_fail_s": 60}, 10),
    ],
)
def test_the_initial_backoff_can_be_set(options, expected_s):
    assert backoff_s(1, **options) == expected_s


def test_a_long_interval_is_kept():
    assert backoff_s(5, retry_interval_s=900) == 900


def test_a_participant_that_is_still_working_is_asked_regularly():
    assert backoff_s(5, Result.ONGOING) == 10


def test_a_lost_attempt_is_retried_at_once():
    assert backoff_s(5, Result.LOST) == 0
