import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from quorumlog_cli.testing.search.cases import CALL_KINDS, DEFAULT_KINDS, KINDS_BY_NAME
from tests.support import ROOT

pytestmark = [pytest.mark.slow, pytest.mark.ours]

PROGRAMS = Path(__file__).with_name("programs")


@pytest.fixture
def run(tmp_path):
    """Return a function that runs pytest on a program, as in a user's project, and returns its output."""
    (tmp_path / "pytest.ini").write_text("[pytest]\nasyncio_default_fixture_loop_scope = function\n")

    def run(program, *arguments):
        shutil.copy(PROGRAMS / program, tmp_path)
        command = [sys.executable, "-m", "pytest", "-p", "quorumlog_cli.pytest_plugin", "--basetemp=tmp"]
        command += ["-q", "-rA", "--tb=short", program, *arguments]
        return subprocess.run(command, cwd=tmp_path, capture_output=True, text=True).stdout

    return run


def outcomes(output):
    found = re.findall(r"^(PASSED|FAILED|ERROR|XFAIL) \S+::test_(\w+)", output, re.MULTILINE)
    return {name: outcome for outcome, name in found}


def summary(output, test):
    return re.search(rf"::test_{test}\S*\n((?:  .*\n)+)", output.rpartition("= quorumlog fault search =")[2])[
        1
    ]


@pytest.mark.parametrize(
    ("program", "fault"),
    [
        ("wallet.py", 'lost response at txn "balance"'),
        ("counter.py", 'late request at txn "counter"'),
        ("jobs.py", 'lost response at delete_range "jobs/1"'),
    ],
)
def test_a_bug_is_found_and_its_case_can_be_run_alone(run, program, fault):
    output = run(program, "-k", "faulty")
    found = re.search(rf"^  {fault}.*: assert .* only this case: (\S+)$", output, re.MULTILINE)
    assert found and "1 failed" in output, output
    output = run(program, found[1])
    assert "1 failed, 1 passed" in output and output.count("1 case ran") == 2, output


@pytest.mark.parametrize("program", ["wallet.py", "counter.py", "jobs.py"])
def test_the_corrected_program_passes(run, program):
    output = run(program, "-k", "corrected", "--quorumlog-strict")
    assert "1 passed" in output and "cases ran" in output, output


def test_a_late_request_arrives_although_its_client_has_given_up(run):
    output = run("holders.py", "--quorumlog-case=put:1:late-request", "--quorumlog-strict")
    assert "3 passed" in output, output


def test_the_habits_of_other_tests_also_under_xdist(run, tmp_path):
    output = run("habits.py", "-n", "1")
    passed = ["store_and_fixtures", "watch", "subprocess", "new_nodes_after_the_coordinator", "may_raise"]
    assert outcomes(output) == {
        **dict.fromkeys([*passed, "no_request"], "PASSED"),
        **dict.fromkeys(["raises", "not_repeatable", "hangs", "awaits_forever"], "FAILED"),
        **dict.fromkeys(["no_cluster", "wrong_argument"], "ERROR"),
        "known_bug": "XFAIL",
    }, output
    for test, text in [
        ("store_and_fixtures", "2 cases ran"),
        ("watch", "4 cases ran"),
        ("subprocess", "2 cases ran"),
        ("raises", "without_faults"),
        ("may_raise", "2 ended early with OutcomeUnknown"),
        ("not_repeatable", "fails without a fault"),
        ("hangs", "did not finish within timeout_s=10"),
        ("awaits_forever", "did not finish within timeout_s=10"),
    ]:
        assert text in summary(output, test), output
    assert "FaultNotInjected: quorumlog: the search injected no fault" in output
    assert (tmp_path / "wide is torn down").exists()


def test_warnings_fail_no_test_even_where_all_warnings_are_errors(run):
    output = run("silence.py", "-W", "error")
    assert "5 passed, 2 warnings" in output, output
    assert re.search(r"silence.py:\d+: FaultNotInjected: .* use `key` and `operation`", output)
    assert re.search(r'silence.py:\d+: StaleRead: .*\n.*serializable read "stock"', output)


def test_one_option_makes_them_failures(run):
    output = run("silence.py", "--quorumlog-strict")
    assert "2 failed, 3 passed in" in output, output
    assert outcomes(output)["missed"] == outcomes(output)["stale"] == "FAILED"


@pytest.mark.parametrize("kind", sorted({*KINDS_BY_NAME.values()} - {*DEFAULT_KINDS, *CALL_KINDS}))
def test_each_further_fault_finds_a_bug_and_passes_its_fix(run, kind):
    output = run("kinds.py", "-k", kind.replace(" ", "_"), "--quorumlog-strict")
    assert re.search(rf"\[faulty\]\n  {kind} at .*: assert", output) and "1 failed, 1 passed" in output, (
        output
    )
    assert re.search(rf" s  FAULT +{kind} at ", output), output


@pytest.mark.parametrize("recipe", ["lock", "election", "watch", "registration"])
def test_our_own_client_passes_all_faults(run, recipe):
    output = run("recipes.py", "-k", f"test_{recipe}")
    assert "1 passed" in output and "cases ran" in output, output


def test_our_own_lock_withstands_a_partition_of_its_holders_node(run, monkeypatch):
    monkeypatch.setenv("NODES", "3")
    output = run("recipes.py", "-k", "test_lock", "--quorumlog-case=lease_keep_alive:1:partition-of-n1")
    assert "1 passed" in output and "1 case ran" in output, output


def test_the_shop_of_the_readme_withstands_an_action_after_its_compensation(run, tmp_path):
    shutil.copy(ROOT / "examples" / "shop.py", tmp_path)
    output = run("readme_shop.py", "-k", "refused", "--quorumlog-case=call:01/action/take:1:late-action")
    assert "1 passed" in output and "1 case ran" in output and "never compensated" not in output, output


@pytest.mark.parametrize("bug", ["overtaken", "overlap"])
def test_a_slow_call_finds_a_bug_and_passes_its_fix(run, bug):
    output = run("messages.py", "-k", bug, "--quorumlog-strict")
    assert re.search(r"\[faulty\]\n  slow call at .*: assert", output), output
    assert "1 failed, 1 passed" in output, output


def test_a_slow_call_fails_no_test_whose_waits_are_shorter_than_a_backoff(run):
    output = run("messages.py", "-k", "short_wait")
    assert "1 passed" in output and "the delay alone fails the test" in output, output


def test_one_option_lists_all_failures_with_their_timelines(run):
    output = run("habits.py", "-k", "test_raises", "--quorumlog-keep-going")
    cases = re.findall(r"--quorumlog-case=(\S+)", summary(output, "raises"))
    assert cases == ["put:a:1:lost-response", "put:a:1:lost-request"], output
    assert len(re.findall(r'store +revision \d+: put "a"\n.*NOT RECEIVED', output)) == 1, output


def test_without_faults_neither_hides_a_worker_in_silence_nor_gets_a_fault_blamed(run):
    output = run("blocks.py")
    assert "3 passed, 2 warnings" in output and 'hid writes from the search: put "payment".' in output, output
    assert "blocked the event loop" in summary(output, "with"), output
    assert "1 case ran" in summary(output, "async_with"), output


def test_each_run_has_a_new_timer_of_pytest_timeout_with_time_for_its_fault(run, tmp_path):
    output = run("timed.py", "-p", "no:timeout", "-p", "timed")
    assert (tmp_path / "timers").read_text().split() == ["5", "65", "65", "65"], output
