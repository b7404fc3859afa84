"""Random steps with dead leaders, hung disks and lost data: see helpers/chaos_failover.py."""

from __future__ import annotations

import pytest

from tests.raft.core.helpers.chaos_failover import (
    FAILOVER_WEIGHTS,
    MEMBER_FAILOVER_WEIGHTS,
    FailoverChaos,
    MemberFailoverChaos,
)
from tests.support.seeds import run_until_enough


@pytest.mark.parametrize("case", range(11))
def test_members_that_stay_and_lose_data(case: int) -> None:
    def run(seed):
        chaos = FailoverChaos(3 if case % 3 else 5, seed, pre_vote=case % 4 > 0, check_quorum=case % 8 > 1)
        counts = chaos.run_long(seed, FAILOVER_WEIGHTS)
        assert chaos.recoveries == chaos.losses
        return counts

    run_until_enough(run, case, commits=100, leaders=5)


@pytest.mark.parametrize("case", range(6))
def test_members_that_change(case: int) -> None:
    def run(seed):
        chaos = MemberFailoverChaos(7, seed, pre_vote=case % 4 > 0, check_quorum=case % 8 > 1)
        return {**chaos.run_long(seed, MEMBER_FAILOVER_WEIGHTS), "losses": chaos.losses}

    run_until_enough(run, case, commits=30, leaders=3, losses=1)
