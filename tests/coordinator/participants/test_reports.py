"""Merging the reports of several executors."""

from dataclasses import asdict
from itertools import permutations

import pytest

from coordinator.participants.admission import CONCURRENT_CALLS_MAX, Admission
from coordinator.participants.reports import Reports

PAY = "http://pay/in"


def executor(*, is_calling):
    """Return an executor that has called the participant, and may still have that call in flight."""
    admission = Admission(slots=512)
    slot = admission.admit_one("t", PAY)
    if not is_calling:
        slot.release()
    return admission


@pytest.mark.parametrize("calling", [0, 1, 2])
def test_idle_executors_add_nothing_to_the_concurrency_limit(calling):
    executors = [executor(is_calling=number < calling) for number in range(3)]
    for each in executors:
        each.receive_reports([[*other.participants()] for other in executors if other is not each])
    for order in permutations(executors):
        reports = Reports()
        for number, each in enumerate(order):
            reports.receive(number, map(asdict, each.participants()))
        [merged] = reports.combined()
        assert (merged.running, merged.limit) == (calling, CONCURRENT_CALLS_MAX)
