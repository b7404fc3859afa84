"""Which probable mistakes a valid request has."""

import re

import pytest

from coordinator.api.fields import Fields
from coordinator.api.lint import late_refusals, literal_results
from coordinator.transaction import Branch, Options, Status, Transaction

CHECK = {"check": "http://a.example/"}
STEP = {"action": "http://a.example/", "compensate": "http://a.example/"}
FINAL = {"action": "http://a.example/", "compensate": ""}
FOLLOWER = {"then": "http://a.example/"}


@pytest.mark.parametrize(
    ("steps", "orders", "found"),
    [
        ([CHECK, STEP, FINAL], None, []),
        ([STEP, FINAL, FOLLOWER], None, []),
        ([FINAL, STEP, CHECK], None, [(0, 1)]),
        ([STEP, FINAL, FINAL], None, [(1, 2)]),
        ([STEP, STEP, FINAL], {}, [(2, 0)]),
        ([STEP, STEP, FINAL], {2: (1,)}, [(2, 0)]),
        ([STEP, STEP, FINAL], {2: (0, 1)}, []),
        ([STEP, STEP, FINAL], {1: (0,), 2: (1,)}, []),
    ],
)
def test_what_would_stay_done(steps, orders, found) -> None:
    """`orders`: of a concurrent saga. `found`: a step, and the first one that may refuse after it."""
    options = Options(concurrent=orders is not None, orders=orders or {})
    warnings = late_refusals(Fields({"trans_type": "saga", "steps": steps}, ""), options)
    numbers = [tuple(map(int, re.findall(r"steps\[(\d+)\]", warning))) for warning in warnings]
    assert numbers == found


def test_results_that_nobody_fills_in() -> None:
    payloads = ['{"id": {"$result": "01/id"}}', '{"text": "$result"}']
    branches = [Branch(f"0{number}", {}, payload) for number, payload in enumerate(payloads, 2)]
    saga = Transaction("g", "saga", Status.SUBMITTED, 0, 0, branches=branches)
    (warning,) = literal_results(saga)
    assert "step 02" in warning
    saga.options = Options(passes_results=True)
    assert not literal_results(saga)
