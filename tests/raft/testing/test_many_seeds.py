"""More seeds of the simulator than `./tests/run` has time for."""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.slow


def simulate(*arguments: str) -> int:
    return subprocess.call([sys.executable, "-m", "tests.raft_simulator", "--jobs", "1", *arguments])


@pytest.mark.parametrize("first", range(0, 200, 25))
def test_seeds_pass(first: int) -> None:
    assert simulate("--seeds", f"{first}:{first + 25}") == 0
