"""The search for faults on the programs in examples/classic_bugs, as its README reports it."""

import re
import subprocess
import sys

import pytest

from tests.support import ROOT

FOLDER = ROOT / "examples" / "classic_bugs"

SYMPTOMS = {
    "test_cache_compaction.py": "the cache lacks a key",
    "test_cache_partition.py": "the cache is stale",
    "test_cache_reconnect.py": "the change never arrived",
    "test_election_campaign.py": "the winner had no lease",
    "test_election_step_down.py": "the former leader kept working",
    "test_lock_ack_policy.py": "nobody will release the lock",
    "test_lock_expiry.py": "the lock will never expire",
    "test_lock_fencing.py": "an update was lost",
    "test_lock_release.py": "the next holder's lock was deleted",
    "test_queue_dequeue.py": "the job was lost",
    "test_queue_enqueue.py": "the job was enqueued 2 times",
    "test_registry_heartbeat.py": "the service did not register again",
    "test_saga_duplicate.py": "the order was paid twice",
    "test_tcc_late_try.py": "the money stays blocked",
}


def search(program, version, directory):
    """Run pytest on one version of a program, and return its output."""
    command = [sys.executable, "-m", "pytest", "-p", "quorumlog_cli.pytest_plugin", "-p", "no:cacheprovider"]
    command += ["-q", "--tb=short", "--basetemp=tmp", "--quorumlog-strict", FOLDER / program, "-k", version]
    return subprocess.run(command, cwd=directory, stdout=subprocess.PIPE, text=True).stdout


def test_every_program_is_tested_and_listed():
    page = (FOLDER / "README.md").read_text("utf-8")
    listed = set(re.findall(r"\]\((\w+\.py)\)", page))
    assert {path.name for path in FOLDER.glob("test_*.py")} == set(SYMPTOMS) == listed


@pytest.mark.slow
@pytest.mark.parametrize("program", SYMPTOMS)
def test_the_bug_is_found(program, tmp_path):
    output = search(program, "buggy", tmp_path)
    # The search names a case only if the test passes without faults.
    assert re.search(rf"{SYMPTOMS[program]}.* --quorumlog-case=", output), output


@pytest.mark.slow
@pytest.mark.parametrize("program", SYMPTOMS)
def test_the_fix_passes(program, tmp_path):
    output = search(program, "fixed", tmp_path)
    assert "1 passed" in output and "cases ran" in output, output
