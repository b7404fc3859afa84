"""Hosts find their own place under faults, and the simulator notices rules that are broken."""

from collections import Counter
from dataclasses import replace

import pytest

from raft.core.acks.types import AckSettings
from raft.runtime.membership import join_rules
from raft.runtime.membership.dead_voters import FailureDetector
from raft.runtime.membership.join_rules import (
    Decision,
    Step,
    admission,
    admission_with_target,
    decide,
    removal,
)
from raft.testing.checkers.invariants import Violation
from tests.raft_simulator.hosts.joins import JoinSimulation, ReplacementSimulation

pytestmark = pytest.mark.slow


def test_hosts_return_and_there_is_one_cluster() -> None:
    counts: Counter[str] = Counter()
    for seed in range(200):
        counts += JoinSimulation(seed).run()
        if seed >= 10 and counts.keys() >= {"joined", "lose", "policies", "removed", "recovered", "stalled"}:
            return
    pytest.fail(f"too little has happened: {counts}")


def founds_without_answers(own, answers):
    is_alone = own.may_found and not join_rules.described_clusters(answers)
    return Decision(Step.FOUND) if is_alone else decide(own, answers)


def drops_labels(*arguments):
    return replace(admission(*arguments), labels=())


def forgets_removals(request, current, *more):
    return admission(request, replace(current, removed=()), *more)


@pytest.mark.parametrize(
    ("rule", "bug"),
    [("decide", founds_without_answers), ("admission", drops_labels), ("admission", forgets_removals)],
)
def test_a_planted_bug_is_found(monkeypatch: pytest.MonkeyPatch, rule: str, bug) -> None:
    monkeypatch.setattr(join_rules, rule, bug)
    with pytest.raises(Violation):
        for seed in range(200):
            JoinSimulation(seed).run()


def test_dead_voters_make_way_and_no_others() -> None:
    counts: Counter[str] = Counter()
    for seed in range(200):
        counts += ReplacementSimulation(seed).run()
        if seed >= 10 and counts.keys() >= {
            "terminate",
            "launch",
            "split",
            "policies",
            "removed",
            "succeeded",
        }:
            return
    pytest.fail(f"too little has happened: {counts}")


def new_leader_takes_unheard_for_dead(detector, liveness=FailureDetector.liveness):
    found = liveness(detector)
    unheard = [peer.node_id for peer in detector._core.status().peers if peer.heard_ago_ticks is None]
    return found._replace(dead=(*found.dead, *found.suspected.intersection(unheard)))


def removes_without_a_newcomer(current, target, liveness):
    return removal(current, target - 1, liveness)


def never_removes(*_):
    return None


def ignores_the_policy(current, *more):
    change = removal(replace(current, ack=AckSettings()), *more)
    return change and replace(change, is_strict=False)


def inherits_any_labels(request, current, *more):
    change = admission_with_target(request, current, *more)
    inherited = [labels for node_id, labels in current.labels if node_id not in more[-1].answering]
    return replace(change, labels=tuple((change.details[0][0], labels) for labels in inherited[:1]))


@pytest.mark.parametrize(
    ("owner", "name", "bug", "broken"),
    [
        (FailureDetector, "liveness", new_leader_takes_unheard_for_dead, "only_dead_members_go"),
        (join_rules, "removal", removes_without_a_newcomer, "enough_voters"),
        (join_rules, "removal", never_removes, "dead_voters_make_way"),
        (join_rules, "removal", ignores_the_policy, "policy_stays"),
        (join_rules, "admission_with_target", inherits_any_labels, "policy_stays"),
    ],
)
def test_a_planted_bug_about_dead_voters_is_found(monkeypatch, owner, name, bug, broken) -> None:
    monkeypatch.setattr(owner, name, bug)
    with pytest.raises(Violation, match=broken):
        for seed in range(200):
            ReplacementSimulation(seed).run()
