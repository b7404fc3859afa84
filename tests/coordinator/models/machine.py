"""Runs the executor, the participants and the clock of one transaction in any order that hypothesis
chooses.

Simple lists record all events. A subclass checks the model with these lists alone: it decides which calls
were allowed and how the transaction had to end.
"""

from random import Random

from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule

from coordinator.execution.outcomes import begin, record
from coordinator.models import MODELS
from coordinator.transaction import CallKey, Options, Result, Status, Transaction

FAILURES = {Result.TIMEOUT, Result.UNREACHABLE, Result.BAD_ANSWER, Result.FORBIDDEN}


def transaction_of(model, branches=(), status=Status.SUBMITTED, **options):
    return Transaction("gid", model, status, 0, 0, Options(**options), list(branches))


class TransactionMachine(RuleBasedStateMachine):
    def __init__(self):
        super().__init__()
        self.now = 0
        self.transaction = None
        self.begun: list[CallKey] = []
        """All attempts in the order in which they began."""
        self.done: list[CallKey] = []
        self.ended_as: Status | None = None

    # --- for subclasses -------------------------------------------------------------------------------------

    def may_begin(self, key):
        """Check that `key` may be called now."""
        raise NotImplementedError

    def answered(self, key, result):
        """Record an answer."""

    def time_passed(self):
        """Record that time has passed."""

    def check_end(self):
        """Check that the transaction has the right result."""
        raise NotImplementedError

    # --- what happens ---------------------------------------------------------------------------------------

    def start(self, transaction):
        self.transaction = transaction
        self.model = MODELS[transaction.model]
        self.look()

    def look(self):
        self.model.advance(self.transaction, self.now)
        if self.transaction.status.is_final and self.ended_as is None:
            self.ended_as = self.transaction.status
            self.check_end()

    def next_idle(self):
        if self.transaction is None:
            return []
        keys = self.model.next_calls(self.transaction, self.now)
        return [key for key in keys if not self.transaction.call(key).is_running]

    def running(self):
        return [] if self.transaction is None else list(self.transaction.running())

    def begin(self, key):
        url = {CallKey(b.branch_id, op): url for b in self.transaction.branches for op, url in b.urls.items()}
        assert url.get(key) != ""
        assert key not in self.done
        self.may_begin(key)
        begin(self.transaction, key, self.now)
        self.begun.append(key)

    def answer(self, key, result):
        if result is Result.DONE:
            self.done.append(key)
        self.answered(key, result)
        for _ in range(2):  # the same outcome may be recorded twice
            record(self.transaction, self.model, key, result, self.now, 1, Random(0), "said no")
            self.look()

    def pass_time(self, ms):
        self.now += ms
        self.time_passed()
        self.look()

    @precondition(lambda self: self.next_idle())
    @rule(data=st.data())
    def executor_calls(self, data):
        self.begin(data.draw(st.sampled_from(self.next_idle())))

    @precondition(lambda self: self.running())
    @rule(data=st.data(), result=st.sampled_from(Result))
    def participant_answers(self, data, result):
        self.answer(data.draw(st.sampled_from(self.running())), result)

    @precondition(lambda self: self.transaction is not None)
    @rule(seconds=st.sampled_from([1, 5, 40]))
    def time_passes(self, seconds):
        self.pass_time(seconds * 1000)

    @invariant()
    def an_end_is_final(self):
        if self.ended_as is not None:
            assert self.transaction.status is self.ended_as
            assert not self.next_idle()
            assert self.model.deadline(self.transaction, self.now) is None

    def teardown(self):
        """All participants answer from now on, so the transaction must end soon."""
        if self.transaction is None:
            return
        for _ in range(4 * len(self.transaction.branches) + 4):
            for key in self.next_idle():
                self.begin(key)
            if running := self.running():
                self.answer(running[0], Result.DONE)
            elif self.ended_as is None:
                self.pass_time(self.model.deadline(self.transaction, self.now) - self.now)
        assert self.ended_as is not None
        assert not self.running()
