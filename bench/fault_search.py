#!/usr/bin/env python3
"""Measure how long a case of the search for faults takes, for each of the default faults.

    python bench/fault_search.py

It searches a small test on three nodes: a client takes a lock with a TTL of two seconds, and reads and writes
a key. A case's time includes emptying the store, and pytest's setup and teardown.
"""

from __future__ import annotations

import argparse
import statistics
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path
from unittest.mock import patch

if __name__ == "__main__":
    sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import pytest

from bench import runner
from bench.runner import Result
from quorumlog_cli.testing.search.cases import DEFAULT_KINDS, Case
from quorumlog_cli.testing.search.pytest_runs import PytestRuns

TEST = """
from contextlib import suppress
import pytest
from kvstore.client import LeaseLost

@pytest.mark.quorumlog_everywhere(budget_s=600)
def test_counter(quorumlog_cluster):
    client = quorumlog_cluster.client(timeout_s=30)
    with suppress(LeaseLost), client.lock("lock", ttl_s=2):
        assert client.get("counter") is None
        client.put("counter", "1")
"""


def measure() -> dict[str, list[float]]:
    """Return the seconds of each case, by its kind."""
    times: dict[str, list[float]] = defaultdict(list)
    run = PytestRuns._run

    def timed(runs: PytestRuns, case: Case | None, stalls_s: Sequence[float]) -> object:
        began_s = time.monotonic()
        result = run(runs, case, stalls_s)
        if case is not None:
            times[case.kind].append(time.monotonic() - began_s)
        return result

    with tempfile.TemporaryDirectory() as directory, patch.object(PytestRuns, "_run", timed):
        test = Path(directory, "test_counter.py")
        test.write_text(TEST)
        options = ["-p", "quorumlog_cli.pytest_plugin", "-p", "no:asyncio", "--assert=plain"]
        if status := pytest.main(["-q", *options, f"--basetemp={directory}/nodes", str(test)]):
            sys.exit(status)
    return times


def main(argv: Sequence[str] | None = None) -> int:
    parser = runner.new_parser(__doc__, has_directory=False, has_json=False)
    return runner.run(_benchmark, parser.parse_args(argv))


def _benchmark(arguments: argparse.Namespace) -> Result:
    times = measure()
    lines = [f"\n{'fault':<16} {'cases':>5} {'median s':>9} {'max s':>6}"]
    for kind in DEFAULT_KINDS:
        each = times[kind]
        lines.append(f"{kind:<16} {len(each):>5} {statistics.median(each):>9.2f} {max(each):>6.2f}")
    return Result("\n".join(lines))


if __name__ == "__main__":
    sys.exit(main())
