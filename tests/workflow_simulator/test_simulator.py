"""The simulator is deterministic, and its seeds pass. Programs with which it found bugs now pass."""

import os
import subprocess
import sys
from collections import Counter
from pathlib import Path
from types import SimpleNamespace

import pytest

from quorumlog._protocol.holds import UNCHECKED
from tests.support.seeds import SEEDS_MAX, seeds_of_this_release
from tests.workflow_simulator import checks
from tests.workflow_simulator.__main__ import main
from tests.workflow_simulator.history import History, Record
from tests.workflow_simulator.programs import (
    CHANGES,
    MISTAKES,
    Child,
    Race,
    Sleep,
    Step,
    Together,
    Try,
    WaitFor,
    loop,
)
from tests.workflow_simulator.simulation import simulate


@pytest.mark.slow
@pytest.mark.parametrize("seeds", [range(100), seeds_of_this_release(500)], ids=["fixed", "new"])
def test_no_seed_fails(seeds):
    assert main(["--seeds", f"{seeds.start}:{seeds.stop}"]) == 0


@pytest.mark.slow
def test_the_actions_of_an_operator_break_no_invariant():
    results = [simulate(seed, with_actions=True) for seed in range(45)]
    assert [(seed, each.violation) for seed, each in enumerate(results) if each.violation] == []
    for action in ("send", "done", "rerun"):
        assert any(each.counts[f"{action} accepted"] for each in results)


def test_no_undo_runs_for_a_step_that_its_database_has_lost():
    body = [Step("s1", "transaction", has_undo=True), Step("s2", "post", has_undo=True), Sleep(1.0)]
    answers = Counter()
    for seed in range(SEEDS_MAX):
        result = simulate(seed, body, faults=("lose_commit",) * 3 + ("crash",), cancels=(0,))
        assert result.violation is None, seed
        answers += result.counts
        if answers["answered run"] and answers["answered skip"]:
            return
    pytest.fail("the operator has not given both answers")


@pytest.mark.slow
def test_any_program_survives_lost_commits():
    faults = ("lose_commit",) * 4 + ("crash", "upgrade", "crash_node")
    results = [simulate(seed, faults=faults) for seed in range(60)]
    assert [(seed, each.violation) for seed, each in enumerate(results) if each.violation] == []
    assert any(each.counts["answered skip"] for each in results)


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["snapshots", "late writes", "lost writes", "restore"])
def test_workflows_meet_each_fault_of_the_store(fault):
    assert any(simulate(seed).counts[fault] for seed in range(SEEDS_MAX))


@pytest.mark.slow
def test_a_seed_gives_the_same_run_in_every_process():
    def trace(hash_seed):
        command = [sys.executable, "-m", "tests.workflow_simulator", "--seeds", "0:20", "--trace"]
        environment = os.environ | {"PYTHONHASHSEED": hash_seed}
        done = subprocess.run(
            command, cwd=Path(__file__).parents[2], env=environment, capture_output=True, check=True
        )
        return done.stdout.splitlines()[:-1]  # the last line has the duration

    assert trace("1") == trace("2")


@pytest.mark.slow
def test_a_run_does_not_depend_on_earlier_ones():
    first, other, again = (simulate(seed).trace for seed in (1, 2, 1))
    assert first == again != other


@pytest.mark.slow
def test_a_failing_seed_is_printed_with_its_program_and_its_trace(capsys):
    assert main(["--seeds", "0:3", "--plant", "client-gets-claim"]) == 1
    out = capsys.readouterr().out
    for expected in ("Program gid=w0", "VIOLATION functions", "--plant client-gets-claim", "FAILED"):
        assert expected in out


@pytest.mark.parametrize(("lag_s", "is_late"), [(0.025, False), (0.005, True)])
def test_an_event_is_late_only_by_the_clocks_of_all_nodes(lag_s, is_late):
    history = History({"w": SimpleNamespace(events=["e"])})
    record = Record("succeed", entries=[{"kind": "wait", "name": "e", "timer": "01"}], deadlines={"01": 1.0})
    history.sent["w", "e"], history.clock_lag_s = 1.02, lag_s
    history.waits.add(("w", "e", 0, True))
    assert any(checks._events(history, "w", record)) == is_late


@pytest.mark.slow
def test_a_restore_is_followed_by_resent_starts_and_by_checks_of_barriers():
    body = [Step("s1", "transaction", has_undo=True), Sleep(1.0), Step("s2", "transaction")]
    for seed in range(SEEDS_MAX):
        result = simulate(seed, body, faults=("restore",), cancels=(0,))
        trace = "\n".join(result.lines())
        assert result.violation is None
        assert UNCHECKED not in trace
        if "delivers the start" in trace.partition("the backup is restored")[2]:
            return
    pytest.fail("no relay has sent a start again")


def _gather(*branches):
    return Together("run.gather", [*branches])


REFUSAL, LONG = Step("s1", "async", refuses=True), Sleep(1.0)
AFTERWARDS = Step("s2", "async", has_undo=True)
PROGRAMS = {
    "nested scopes close at one position": [AFTERWARDS, _gather([_gather([REFUSAL], [LONG])], [LONG])],
    "a step follows a closure at its position": [Try([_gather([REFUSAL], [LONG])], [AFTERWARDS], [])],
    "one timeout expires while the replay waits for another": [
        _gather(
            [WaitFor(1.0, [Sleep(5.0)]), AFTERWARDS],
            [Sleep(0.9), WaitFor(0.5, [Sleep(0.2), Sleep(0.1)]), Step("s3", "async")],
            [Sleep(0.9), WaitFor(0.5, [Sleep(0.2), Sleep(5.0)]), Step("s4", "async")],
        )
    ],
    "a race with a child follows a closure": [
        Race([[LONG], [Sleep(0.02)]], [[]]),
        Race([[AFTERWARDS], [Child("w1", "function")]], [[]]),
    ],
    "a task group is in a closed scope": [
        AFTERWARDS,
        _gather([REFUSAL], [Together("TaskGroup", [[LONG], [Step("s3", "thread", True)]])]),
    ],
}


@pytest.mark.slow
@pytest.mark.parametrize("name", PROGRAMS)
def test_every_prefix_is_replayed_if(name):
    assert [simulate(seed, PROGRAMS[name]).violation for seed in range(3)] == [None] * 3


@pytest.mark.slow
def test_a_function_that_awaits_children_sees_neither_outages_nor_its_own_cancel_as_errors():
    body = [Child(f"w{number}", "function") for number in range(1, 6)]
    assert not any(simulate(seed, body).violation for seed in range(150))


@pytest.mark.slow
@pytest.mark.parametrize("change", [*CHANGES, *MISTAKES])
def test_a_loop_ends_rightly_or_halts(change):
    faults = ("crash", "change_code") if change in CHANGES else None
    results = [simulate(seed, loop(change, has_dates=seed % 2 == 1), faults=faults) for seed in range(20)]
    assert [(seed, each.violation) for seed, each in enumerate(results) if each.violation] == []
    assert any(each.counts["mistakes"] for each in results) == (change in MISTAKES)
