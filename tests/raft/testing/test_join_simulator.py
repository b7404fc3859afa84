"""Hosts find their own place under faults, and the simulator notices rules that are broken."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace

import pytest

from raft.runtime.membership import join_rules
from raft.runtime.membership.join_rules import Decision, Step, admission, decide
from raft.testing.checkers.invariants import Violation
from raft.testing.join_simulator import JoinSimulation

pytestmark = pytest.mark.slow


def test_hosts_return_and_there_is_one_cluster() -> None:
    counts: Counter[str] = Counter()
    for seed in range(200):
        counts += JoinSimulation(seed).run()
        if seed >= 10 and counts.keys() >= {"joined", "lose", "policies", "removed", "recovered", "stalled"}:
            return
    pytest.fail(f"too little has happened: {counts}")


def founds_without_answers(own, answers):
    is_alone = own.may_found and not join_rules.clusters_in(answers)
    return Decision(Step.FOUND) if is_alone else decide(own, answers)


def drops_labels(*arguments):
    return replace(admission(*arguments), labels=())


def forgets_removals(request, current, *more):
    return admission(request, replace(current, removed=()), *more)


@pytest.mark.parametrize(
    ("rule", "bug"),
    [("decide", founds_without_answers), ("admission", drops_labels), ("admission", forgets_removals)],
)
def test_a_broken_rule_is_found(monkeypatch: pytest.MonkeyPatch, rule: str, bug) -> None:
    monkeypatch.setattr(join_rules, rule, bug)
    with pytest.raises(Violation):
        for seed in range(200):
            JoinSimulation(seed).run()
