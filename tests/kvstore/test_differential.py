"""Several stores apply one random log, each at its own pace: see tests.kvstore.differential."""

from pathlib import Path

import pytest

from tests.kvstore.differential import run_history


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("seed", [9, 11, 30, 995119779])
def test_members_agree_whatever_their_pace(tmp_path: Path, seed: int) -> None:
    assert run_history(seed, tmp_path) > 20


@pytest.mark.slow
def test_members_agree_in_many_histories(tmp_path: Path) -> None:
    """`python -m tests.soak.differential` explores new seeds."""
    for seed in range(100, 160):
        run_history(seed, tmp_path / str(seed))
