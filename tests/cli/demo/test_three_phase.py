"""Two-phase and three-phase commit under every crash and cut of one node, and how `demo 3pc` shows it."""

import pytest

from quorumlog_cli.demo.commit_protocols import (
    THREE_PHASE,
    TIMEOUTS_ONLY,
    TWO_PHASE,
    Fault,
    Protocol,
    Run,
    faults,
    play,
)
from quorumlog_cli.demo.run import run


def found(protocol: Protocol) -> dict[Fault, Run]:
    return {fault: play(protocol, fault) for fault in faults(protocol)}


def diverged(protocol: Protocol, kind: str) -> list[Fault]:
    return [fault for fault, run in found(protocol).items() if run.has_diverged and fault.kind == kind]


@pytest.mark.parametrize("protocol", [TWO_PHASE, THREE_PHASE, TIMEOUTS_ONLY])
def test_all_have_decided_when_the_fault_is_over(protocol: Protocol) -> None:
    runs = found(protocol)
    assert {state for run in runs.values() for state in run.steps[-1].states} == {"commit", "abort"}
    last = max(fault.after for fault in runs)
    assert all(runs[Fault("crash", node, last)].steps[-2].states.count("commit") == 2 for node in "CAB")
    assert play(protocol, Fault("cut", "A", last)) == play(protocol, Fault("cut", "A", last + 1)), (
        "no more messages"
    )


def test_two_phase_commit_blocks_but_never_diverges() -> None:
    assert not diverged(TWO_PHASE, "crash") and not diverged(TWO_PHASE, "cut")
    crash = play(TWO_PHASE, Fault("crash", "C", 2))
    assert crash.blocked == ("A", "B")
    assert crash.steps[-1].states == ("abort", "abort", "abort")


def test_three_phase_commit_never_blocks_but_diverges_when_the_network_is_cut() -> None:
    assert not any(run.blocked for run in found(THREE_PHASE).values())
    assert not diverged(THREE_PHASE, "crash")
    first = diverged(THREE_PHASE, "cut")[0]
    assert first == Fault("cut", "A", 5)
    assert [step.states for step in play(THREE_PHASE, first).steps[2:]] == [
        ("waiting", "pre-commit", "ready"),
        ("waiting", "pre-commit", "ready"),  # the cut: the answer of A is lost
        ("waiting", "pre-commit", "pre-commit"),
        ("abort", "pre-commit", "pre-commit"),
        ("abort", "pre-commit", "abort"),
        ("abort", "commit", "abort"),
        ("abort", "commit", "abort"),
    ]


def test_without_the_termination_protocol_a_crash_is_enough() -> None:
    assert Fault("crash", "C", 5) in diverged(TIMEOUTS_ONLY, "crash")


def test_the_demonstration_says_first_that_it_is_a_model(capsys: pytest.CaptureFixture[str]) -> None:
    assert run("3pc", None, is_short=False) == 0
    lines = capsys.readouterr().out.split("\n")
    assert lines[1] == "Three-phase commit: a teaching model, which quorumlog does not use"
    rows = [line.split("  ")[2].strip() for line in lines if line.startswith("    ")]
    assert rows.count("C crashes") == 2 and rows.count("A is cut off") == 1
    assert [line.split()[-3:] for line in lines if line.startswith("    two-phase commit, ")] == [
        ["21", "3", "0"],
        ["21", "11", "0"],
    ]
