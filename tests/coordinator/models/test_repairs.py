"""Compensations run in reverse order, whichever calls an operator has skipped, done or redirected."""

from random import Random

from hypothesis import example, given
from hypothesis import strategies as st

from coordinator.execution.outcomes import begin, record
from coordinator.models import saga
from coordinator.models.orders import sequential, transitive_dependencies
from coordinator.operations import repairs
from coordinator.transaction import Result, Status
from tests.coordinator.models.machine import transaction_of
from tests.coordinator.models.strategies import compensation, sagas, steps

MOVES = st.tuples(st.integers(0, 3), st.sampled_from([*repairs.REPAIRS, Result.DONE, Result.TIMEOUT]))
"""Which of the waiting calls ends, and how."""


def make(transaction, move):
    """Apply a move, and return the call that it concerned."""
    choice, how = move
    waiting = saga.next_calls(transaction, 0)
    key = waiting[choice % len(waiting)]
    if how in repairs.REPAIRS and not isinstance(how, Result):
        repairs.check(transaction, key, how, 0)
        repairs.REPAIRS[how](transaction, key, 1, "http://elsewhere")
    else:
        begin(transaction, key, 0)
        record(transaction, saga, key, how, 0, 1, Random(0), "")
    saga.advance(transaction, 0)
    return key


@given(sagas(), st.lists(MOVES, min_size=3, max_size=6), st.lists(MOVES, max_size=6))
@example(transaction_of("saga", steps(4)), [(0, Result.DONE), (0, "skip"), (0, Result.DONE)], [])
def test_no_step_is_compensated_before_those_that_followed_it(transaction, forward, back):
    count, options = sum("action" in branch.urls for branch in transaction.branches), transaction.options
    transaction.branches[count:] = steps(count + 1)[count:]  # a last step, so that the others can all be done
    orders = {**options.orders, count: tuple(range(count))}
    options.orders = orders if options.concurrent else {}
    before = transitive_dependencies(
        options.orders if options.concurrent else sequential(count + 1), count + 1
    )
    owed = set()
    """The steps that may have had an effect, and that nobody has compensated or skipped."""

    saga.advance(transaction, 0)
    for move in forward:
        if transaction.status is Status.SUBMITTED:
            step = int(make(transaction, move).branch_id) - 1
            if move[1] == "skip":
                owed.discard(step)
            elif move[1] != "redirect" and transaction.url(compensation(step)):
                owed.add(step)
    if transaction.status is Status.SUCCEED:
        return

    transaction.status = Status.ABORTING
    saga.advance(transaction, 0)
    for move in [*back, *[(0, Result.DONE)] * (count + 1)]:
        for key in saga.next_calls(transaction, 0):
            assert not [later for later in owed if before[later] & (1 << (int(key.branch_id) - 1))]
        if transaction.status is Status.ABORTING:
            key = make(transaction, move)
            if transaction.is_done(key):
                owed.discard(int(key.branch_id) - 1)
    assert (transaction.status, owed) == (Status.FAILED, set())
