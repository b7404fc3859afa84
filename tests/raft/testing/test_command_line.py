"""`python -m tests.raft_simulator`: what it prints, its exit status, and commands that repeat a failure."""

import json
import re

import pytest

from raft.testing.simulator import Result, Simulation
from tests.raft_simulator.__main__ import main
from tests.raft_simulator.case import Case
from tests.raft_simulator.counters import REACHED
from tests.raft_simulator.planted_bugs.catalog import PLANTED_BUGS
from tests.raft_simulator.summary import COVERAGE_SEEDS_MIN, Summary, missing_coverage, never_reached
from tests.support.seeds import SEEDS_MAX, first_violation, run_seed


@pytest.mark.slow
def test_tracing_does_not_change_a_run(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["--seed", "5", "--steps", "500", "--trace"]) == 0
    out = capsys.readouterr().out
    assert f"trace hash {run_seed(5, steps=500).trace_hash:08x}" in out
    assert "is leader in term" in out


@pytest.mark.slow
def test_a_trace_of_nodes_that_start_one_after_the_other(capsys: pytest.CaptureFixture[str]) -> None:
    seeds = (seed for seed in range(SEEDS_MAX) if Simulation(seed).profile.older_disks)
    seed = next(seed for seed in seeds if run_seed(seed, steps=100).counts["late_starts"])
    main(["--seed", str(seed), "--steps", "100", "--trace"])
    assert "AttributeError" not in capsys.readouterr().out


@pytest.mark.slow
def test_clean_seeds_end_with_status_0(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["--seeds", "0:3", "--steps", "100", "--jobs", "1"]) == 0
    out = capsys.readouterr().out
    assert "3 seeds in" in out and "no violation" in out
    for name in REACHED:
        assert name in out


@pytest.mark.slow
def test_failures_end_with_status_1_and_a_line_that_reproduces_each(
    capsys: pytest.CaptureFixture[str],
) -> None:
    arguments = ["--plant", "reply-before-sync", "--steps", "500", "--jobs", "2"]
    assert main(["--seeds", "0:12", "--minimise", "0", *arguments]) == 1
    lines = [line for line in capsys.readouterr().out.splitlines() if line.startswith("REPRODUCE: ")]
    assert len(lines) > 1
    found = re.match(r"REPRODUCE: python -m tests.raft_simulator (--seed .*?)  # (.*)", lines[0])
    assert found is not None
    assert main([*found[1].split(), "--jobs", "1", "--minimise", "0"]) == 1
    assert lines[0] in capsys.readouterr().out


@pytest.mark.slow
def test_json(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["--seeds", "0:2", "--steps", "100", "--jobs", "1", "--json"]) == 0
    summary = json.loads(capsys.readouterr().out)
    assert summary["seeds"] == 2 and summary["failures"] == []
    assert set(summary["counts"]) == set(REACHED)


def test_planted_bugs_are_listed(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["--list-plants"]) == 0
    out = capsys.readouterr().out
    assert all(name in out for name in PLANTED_BUGS)


@pytest.mark.parametrize(
    "arguments",
    [
        ["--seeds", "5:5"],
        ["--seeds", "x"],
        ["--seed", "1", "--seeds", "0:2"],
        ["--trace"],
        ["--plant", "nonsense"],
        ["--indirect"],
        ["--jobs", "0"],
        ["--without", "nonsense"],
    ],
)
def test_bad_arguments_get_one_line(arguments: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as ended:
        main(arguments)
    assert ended.value.code == 2
    assert "error: " in capsys.readouterr().err.splitlines()[-1]


@pytest.mark.slow
def test_the_command_of_a_smaller_run_repeats_it(capsys: pytest.CaptureFixture[str]) -> None:
    seed = first_violation(lambda seed: Case(seed, steps=3000, bug="reply-before-sync").run()).seed
    command = ["--seed", str(seed), "--steps", "3000", "--plant", "reply-before-sync", "--jobs", "1"]
    assert main([*command, "--minimise", "1"]) == 1
    (line,) = [line for line in capsys.readouterr().out.splitlines() if line.startswith("MINIMISED: ")]
    arguments, detail = line.removeprefix("MINIMISED: python -m tests.raft_simulator ").split("  # ")
    assert main([*arguments.split(), "--jobs", "1", "--minimise", "0"]) == 1
    assert detail in capsys.readouterr().out


@pytest.mark.slow
def test_each_run_can_be_printed(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["--seeds", "0:2", "--steps", "100", "--jobs", "1", "--each"]) == 0
    runs = [json.loads(line) for line in capsys.readouterr().out.splitlines()]
    assert [run["seed"] for run in runs] == [0, 1]
    assert all(run["counts"]["ticks"] and run["invariant"] == "" for run in runs)


def test_counters_that_many_seeds_never_reach_are_reported() -> None:
    summary = Summary()
    counts = dict.fromkeys(REACHED, 1) | {"leaders_deposed": 0}
    result = Result(1)
    result.counts.update(counts)
    summary.add([result] * (COVERAGE_SEEDS_MIN - 1))
    assert never_reached(summary) == ["leaders_deposed"]
    assert missing_coverage(summary) is None
    summary.add([result])
    assert missing_coverage(summary) == "NEVER REACHED in 200 seeds: leaders_deposed"
    assert summary.reached_by["ticks"] == 200
