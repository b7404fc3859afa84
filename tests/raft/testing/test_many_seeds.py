"""More seeds of the simulators than `./tests/run` has time for."""

from __future__ import annotations

import subprocess
import sys

import pytest

pytestmark = pytest.mark.slow


def simulate(*arguments: str) -> int:
    return subprocess.call([sys.executable, "-m", "raft.testing", "--jobs", "1", *arguments])


@pytest.mark.parametrize("first", range(0, 300, 50))
def test_the_core(first: int) -> None:
    assert simulate("--seeds", f"{first}:{first + 50}") == 0


@pytest.mark.parametrize("first", range(0, 60, 15))
def test_the_runtime(first: int) -> None:
    assert simulate("--runtime", "--seeds", f"{first}:{first + 15}") == 0
