from collections import Counter

from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.stateful import initialize

from coordinator.execution.outcomes import begin_calls, write_ahead
from coordinator.models import saga
from coordinator.transaction import CallKey, Result, Status
from tests.coordinator.models.machine import FAILURES, TransactionMachine, transaction_of
from tests.coordinator.models.strategies import compensation, sagas, steps

GOES_WRONG = FAILURES | {Result.REFUSED}
"""Results that count as failures where nobody may refuse."""


def action(step):
    return CallKey(f"{step + 1:02}", "action")


@given(sagas(), st.booleans())
def test_the_opening_has_the_first_call_and_its_write_ahead_intent(transaction, passes_results):
    transaction.status, transaction.options.passes_results = Status.SUBMITTED, passes_results
    opening = saga.opening(transaction)
    saga.advance(transaction, 0)
    first = saga.next_calls(transaction, 0)
    begin_calls(transaction, first, 0, ("n1", 1))
    ahead = write_ahead(transaction, saga, first, first, 0, ("n1", 1))
    assert not opening or (opening[:1], opening[1:], [*transaction.calls]) == (first, ahead, opening)


def test_a_plain_saga_has_an_opening():
    assert saga.opening(transaction_of("saga", steps(3))) == [action(0), action(1)]


class SagaMachine(TransactionMachine):
    @initialize(transaction=sagas())
    def submit(self, transaction):
        options = transaction.options
        self.steps = range(sum("action" in branch.urls for branch in transaction.branches))
        self.followers = transaction.branches[len(self.steps) :]
        self.before = {step: set(range(step)) for step in self.steps}
        if options.concurrent:
            self.before = {step: set(options.orders.get(step, ())) for step in self.steps}
            for _ in self.steps:  # a step that waits for another one also waits for all steps before that
                for earlier in self.before.values():
                    earlier.update(*[self.before[step] for step in earlier])
        self.without_url = {
            CallKey(b.branch_id, op) for b in transaction.branches for op, url in b.urls.items() if not url
        }
        self.failures = Counter()
        self.replaced = set()
        """The follow-up calls that were abandoned for their fallbacks."""
        self.reason = ""
        self.options = options
        self.pass_empty_actions()
        self.start(transaction)

    def pass_empty_actions(self):
        for _ in self.steps:
            for step in self.steps:
                if action(step) in self.without_url and self.is_free(step) and action(step) not in self.done:
                    self.done.append(action(step))

    def is_free(self, step):
        return all(action(earlier) in self.done for earlier in self.before[step])

    def is_compensated(self, step):
        """Whether a step needs no further compensation."""
        if compensation(step) in self.without_url:
            return action(step) not in self.running()
        return action(step) not in self.begun + self.done or compensation(step) in self.done

    def give_up(self, reason):
        if not self.reason and not all(action(step) in self.done for step in self.steps):
            self.reason = reason

    def answered(self, key, result):
        if key.op == "compensate":
            return
        if key.op in ("then", "instead"):
            self.failures[key] = 0 if result is Result.DONE else self.failures[key] + (result in GOES_WRONG)
            if key.op == "then" and (result is Result.REFUSED or self.failures[key] == 3):
                replaceable = {branch.branch_id for branch in self.followers if "instead" in branch.urls}
                self.replaced |= replaceable & {key.branch_id}
            return
        if result is Result.REFUSED:
            self.give_up("said no")
        self.failures[key] += result in FAILURES
        if self.failures[key] > self.options.retry_limit > 0:
            self.give_up(f"RetryCount is greater than RetryLimit, RetryLimit: {self.options.retry_limit}")
        if not self.reason:
            self.pass_empty_actions()

    def time_passed(self):
        if 0 < self.options.timeout_to_fail_s * 1000 <= self.now:
            self.give_up(f"Timeout after {self.options.timeout_to_fail_s} seconds")

    def may_begin(self, key):
        step = int(key.branch_id) - 1
        if key.op in ("then", "instead"):
            assert not self.reason
            assert all(action(step) in self.done for step in self.steps)
            assert (key.op == "instead") is (key.branch_id in self.replaced)
        elif key.op == "action":
            assert not self.reason
            assert self.is_free(step)
        else:
            assert self.reason
            assert not self.is_compensated(step)
            assert action(step) not in self.running()
            assert all(self.is_compensated(later) for later in self.steps if step in self.before[later])

    def check_end(self):
        assert self.transaction.rollback_reason == self.reason
        if self.reason:
            assert self.ended_as is Status.FAILED
            assert all(self.is_compensated(step) for step in self.steps)
        else:
            assert self.ended_as is Status.SUCCEED
            assert all(action(step) in self.done for step in self.steps)
            for branch in self.followers:
                op = "instead" if branch.branch_id in self.replaced else "then"
                assert CallKey(branch.branch_id, op) in self.done or not branch.urls[op]


TestSaga = SagaMachine.TestCase
TestSaga.settings = settings(stateful_step_count=20)


def test_steps_that_do_not_wait_for_each_other_run_at_once():
    transaction = transaction_of("saga", steps(3), concurrent=True, orders={2: (0, 1)})
    saga.advance(transaction, 0)
    assert saga.next_calls(transaction, 0) == [action(0), action(1)]
