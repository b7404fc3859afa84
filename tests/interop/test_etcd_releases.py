"""The tests that need a real etcd, run again with etcd 3.6 and 3.7 in place of 3.5.1.

Their fixtures share one etcd for a whole session, so each release needs a pytest of its own.
"""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.cluster.cluster import ETCD_VARIABLE
from tests.support.servers.process import find

pytestmark = pytest.mark.slow

TESTS = Path(__file__).parents[1]
RUN_S_MAX = 800
FILES = {
    "answers": """kvstore/*/test_*beside_etcd.py kvstore/server/test_alarms.py
        kvstore/server/test_gateway.py""",
    "client": "kvstore/client/test_*.py",
    "commands": "cli/test_export.py cli/test_history_and_undo.py process/test_etcdctl.py",
    "flags": "server/test_etcd_settings.py",
    "migration": "process/test_migration.py",
}
"""Patterns of paths in tests/, by topic."""


def must_pass(release: str, directory: Path, *tests: str | Path) -> None:
    """Run `tests` with that release of etcd. With CI=true, a skipped test fails the run."""
    etcd = find(release) or pytest.skip(f"needs tests/install-servers {release}")
    environment = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")}
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", f"--basetemp={directory}", *tests],
        env=environment | {ETCD_VARIABLE: etcd, "CI": "true"},
        cwd=TESTS.parent,
        timeout=RUN_S_MAX,
    )
    assert done.returncode == 0


@pytest.mark.parametrize("topic", FILES)
@pytest.mark.parametrize("release", ["etcd-3.6", "etcd-3.7"])
def test_the_tests_with_etcd_pass(release: str, topic: str, tmp_path: Path) -> None:
    matches = [sorted(TESTS.glob(pattern)) for pattern in FILES[topic].split()]
    assert all(matches)
    must_pass(release, tmp_path, *(file for files in matches for file in files))


def test_the_coordinator_runs_its_bank_on_etcd(tmp_path: Path) -> None:
    file = TESTS / "soak/test_short_runs_of_transactions.py"
    must_pass("etcd-3.7", tmp_path, f"{file}::test_no_money_is_lost_with_the_coordinator_on_etcd")
