"""A client and a server do whatever comes to their minds, and their bytes arrive in pieces.

Whatever the order: each stream's messages arrive whole and in order, those of streams that nobody reset
arrive all, and at the end neither side counts anything as held or unsent.
"""

import pytest

from tests.ngrpc.random_walk import check_walk


@pytest.mark.sampled(cases=2)
@pytest.mark.parametrize("seed", range(40))
def test_whatever_both_sides_do(seed: int) -> None:
    check_walk(seed)
