"""Random steps with dead leaders, hung disks and lost data: see helpers/chaos_failover.py."""

from __future__ import annotations

import random

import pytest

from tests.raft.core.helpers.chaos_failover import (
    FAILOVER_WEIGHTS,
    MEMBER_FAILOVER_WEIGHTS,
    FailoverChaos,
    MemberFailoverChaos,
)

SEEDS = [0, 1, 2, 3, 4, 5, 6, 7, 10, 121, 130]
"""The last seeds have found bugs."""


@pytest.mark.parametrize("seed", SEEDS)
def test_members_that_stay_and_lose_data(seed: int) -> None:
    source = random.Random(seed)
    chaos = FailoverChaos(3 if seed % 3 else 5, seed, pre_vote=seed % 4 > 0, check_quorum=seed % 8 > 1)
    weights = FAILOVER_WEIGHTS
    for operation in source.choices(list(weights), list(weights.values()), k=20_000):
        chaos.act(operation, source.randrange(2**20))
    chaos.calm()
    assert len(chaos.committed) > 100
    assert len(chaos.leaders) > 4
    assert chaos.recoveries == chaos.losses


@pytest.mark.parametrize("seed", range(6))
def test_members_that_change(seed: int) -> None:
    source = random.Random(seed)
    chaos = MemberFailoverChaos(7, seed, pre_vote=seed % 4 > 0, check_quorum=seed % 8 > 1)
    weights = MEMBER_FAILOVER_WEIGHTS
    for operation in source.choices(list(weights), list(weights.values()), k=20_000):
        chaos.act(operation, source.randrange(2**20))
    chaos.calm()
    assert len(chaos.committed) > 30
    assert len(chaos.leaders) > 2
    assert chaos.losses > 0
