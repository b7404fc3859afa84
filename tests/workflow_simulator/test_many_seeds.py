"""More seeds than `./tests/run` has time for."""

from __future__ import annotations

import subprocess
import sys

import pytest


@pytest.mark.slow
@pytest.mark.parametrize("first", range(0, 1000, 100))
def test_no_seed_fails(first: int) -> None:
    seeds = f"{first}:{first + 100}"
    assert subprocess.call([sys.executable, "-m", "tests.workflow_simulator", "--seeds", seeds]) == 0
