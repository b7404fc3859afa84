"""Runs a benchmark program on a small store, and returns its JSON report."""

import json
import subprocess
import sys
from pathlib import Path
from typing import Any

from bench import ROOT
from tests.support.bench_fields import undocumented


def measured(module: str, directory: Path, *arguments: str) -> dict[str, Any]:
    command = [sys.executable, "-m", module, "--keys=1000", f"--directory={directory}", *arguments, "--json"]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    whole: dict[str, Any] = json.loads(done.stdout)
    assert not undocumented(whole)
    return whole
