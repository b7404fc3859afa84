"""Hosts with unusable directories return under faults, and the simulator notices rules that are broken."""

from collections import Counter

import pytest

from raft.runtime.membership import rejoining
from raft.runtime.membership.join_rules import Decision, Step
from raft.testing.checkers.invariants import Violation
from tests.raft_simulator.hosts.rejoins import RejoinSimulation

pytestmark = pytest.mark.slow


def test_hosts_return_and_there_is_one_cluster() -> None:
    counts: Counter[str] = Counter()
    for seed in range(200):
        counts += RejoinSimulation(seed).run()
        if seed >= 10 and counts.keys() >= {"damage", "volume returns", "rejoined", "removed", "stalled"}:
            return
    pytest.fail(f"too little has happened: {counts}")


def test_a_member_that_takes_its_replacement_for_a_removal_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    def gives_up(old_id, peer_urls, clusters, is_removed):
        return Decision(Step.REFUSE_NOT_ADDED) if any(old_id in each.removed for each in clusters) else None

    monkeypatch.setattr(rejoining, "_decide_if_unlisted", gives_up)
    with pytest.raises(Violation, match="all_hosts_return"):
        for seed in range(200):
            RejoinSimulation(seed).run()
