"""Background loops under gevent disturb neither the program nor each other."""

import subprocess
import sys

import pytest

from tests.library.greenlets import programs
from tests.support import ROOT


@pytest.mark.parametrize("name", [name for name in vars(programs) if name.startswith(("a_", "loops_"))])
def test_program(name: str) -> None:
    command = [sys.executable, "-W", "ignore", "-m", programs.__name__, name]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=120)
    assert (done.returncode, done.stderr) == (0, "")
