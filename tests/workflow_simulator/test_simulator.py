"""The simulator is deterministic and finds each planted bug. Programs with which it found bugs now pass."""

import os
import re
import subprocess
import sys
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest

from tests.support.last_hits import last_hit_first, note_hit
from tests.workflow_simulator import checks
from tests.workflow_simulator.__main__ import main
from tests.workflow_simulator.history import History, Record
from tests.workflow_simulator.plants import NEED_ACTIONS, PLANTS
from tests.workflow_simulator.programs import Child, Race, Sleep, Step, Together, Try, WaitFor
from tests.workflow_simulator.simulation import Simulation, simulate

SEEDS_MAX = 5_000
"""A test stops at the first finding, and skips the seeds that lack what its bug needs."""

SUSPENDS = "suspend_after_s"
OUTBOX = "'outbox': True"
SYMPTOMS = {
    "unordered-replay": ("replay", "Race"),
    "unrecorded-closures": ("replay effects", "Race"),
    "no-begun-entry": ("effects", "(has_undo=True.*){8}"),
    "cancel-takes-over": ("lease",),
    "cancel-abandons-threads": ("effects overdue",),
    "cancel-spares-children": ("children", "Child"),
    "unconditional-writes": ("replay effects event outcome journal lease",),
    "slots-from-index": ("limit", "(limited.*){2}"),
    "catchable-stop": ("stop", "Try"),
    "steps-after-loss": ("lost", "failures=2"),
    "event-lost-after-timeout": ("event hangs", r"timeouts_s=\([\d.]+, None"),
    "late-event-in-time": ("event", r"timeouts_s=\(\d"),
    "outage-expires-leases": ("lease",),
    "client-gets-claim": ("functions",),
    "functions-ignored": ("functions", "special"),
    "attempts-start-over": ("attempts", r"(attempts=1.*){2}"),
    "failed-step-not-undone": ("effects journal", r"attempts=\d"),
    "undo-overtakes-thread": ("overdue effects", "'thread', has_undo=True[^)]*timeout_s=0.02"),
    "undo-overtakes-executor": ("overdue effects", "'executor', has_undo=True[^)]*timeout_s=0.02"),
    "moved-steps-unnoticed": ("replay arguments", "Each"),
    "undo-gets-other-arguments": ("arguments", r"Each\(steps=[^)]*has_undo=True"),
    "child-result-lost": ("children", "how='inside', has_undo=True"),
    "calls-unrecorded": ("replay", "WaitFor.*how='function'"),
    "cancel-after-pivot": ("outcome error", "Pivot"),
    "message-ids-forgotten": ("message", "Receive"),
    "continuing-drops-messages": ("message hangs", "Continue.*Drain"),
    "progress-dropped": ("progress", "Progress"),
    "always-patched": ("replay error", "Patched"),
    "suspended-despite-news": ("hangs", SUSPENDS, r"timeouts_s=\(None"),
    "parents-not-woken": ("hangs", SUSPENDS, "how='step'"),
    "suspension-frees-slot": ("limit", SUSPENDS, "(limited.*){2}"),
    "foreign-timers-ignored": ("hangs", SUSPENDS, "never"),
    "unlocked-before-undo": ("lock", "(Lock.*){2}"),
    "newest-waiter-first": ("order", "(Lock.*){3}"),
    "constant-token": ("token", "(Lock.*){2}"),
    "lock-waiters-not-woken": ("hangs", "(Lock.*){2}"),
    "deadlocks-unreported": ("hangs", "Lock.*Child.*Lock"),
    "outbox-without-keys": ("overtaken", OUTBOX, "Receive"),
    "outbox-commits-early": ("outbox", OUTBOX),
    "unanswered-start-dropped": ("outbox", OUTBOX),
    "dry-run-sends": ("event rejected", r"Event\(name='e"),
    "completion-does-not-wait": ("journal", "failures=[12]"),
    "child-undone-twice": ("children", "how='step', has_undo=True"),
    "restored-rollback-not-held": ("restore", "refuses=True"),
    "rerun-reuses-barrier": ("rerun", "'post', has_undo=True"),
    "rerun-without-undo": ("effects", "(has_undo=True.*){4}"),
}
"""For each bug: the kinds of violations that show it, and patterns for the programs and settings it needs."""


def _seeds_with(patterns):
    for seed in last_hit_first(range(SEEDS_MAX)):
        simulation = Simulation(seed, None)
        text = repr(
            (simulation.history.programs, simulation.settings, {"outbox": bool(simulation.outbox.gids)})
        )
        if all(re.search(pattern, text) for pattern in patterns):
            yield seed


@pytest.mark.slow
@pytest.mark.parametrize("name", PLANTS)
def test_a_planted_bug_is_found(name):
    kinds, *patterns = SYMPTOMS[name]
    run = partial(simulate, with_actions=name in NEED_ACTIONS)
    with PLANTS[name]():
        violations = ((seed, run(seed).violation) for seed in _seeds_with(patterns))
        seed = next((seed for seed, found in violations if found and found.kind in kinds.split()), None)
    assert seed is not None
    assert run(seed).violation is None
    note_hit(seed)


@pytest.mark.slow
def test_the_actions_of_an_operator_break_no_invariant():
    results = [simulate(seed, with_actions=True) for seed in range(45)]
    assert [(seed, each.violation) for seed, each in enumerate(results) if each.violation] == []
    for action in ("send", "done", "rerun"):
        assert any(each.counts[f"{action} accepted"] for each in results)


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


def test_a_run_does_not_depend_on_earlier_ones():
    first, other, again = (simulate(seed).trace for seed in (1, 2, 1))
    assert first == again != other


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
