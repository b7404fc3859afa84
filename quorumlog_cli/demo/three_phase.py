"""`demo 3pc`: steps through a model in which two-phase commit blocks and three-phase commit diverges."""

from collections.abc import Iterator, Sequence
from typing import Final

from quorumlog_cli.console.format import columns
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
from quorumlog_cli.demo.screen import Screen

_STATE_LEGEND: Final = (
    ("ready", "has promised that it can do its part, and keeps its locks"),
    ("pre-commit", "the same, and knows that all are ready"),
)


def run_three_phase(screen: Screen) -> bool:
    """Run the demo. Return whether each protocol behaved as described."""
    screen.title("Three-phase commit: a teaching model, which quorumlog does not use")
    screen.say(
        "quorumlog's coordinator writes each decision into a log that a majority of its nodes keeps. If one "
        "node is lost, another one knows the decision. In the model, a single coordinator C decides. A and B "
        "take part, and both agree."
    )
    screen.show_lines(columns(_STATE_LEGEND))
    runs = {
        protocol: [(fault, play(protocol, fault)) for fault in faults(protocol)]
        for protocol in (TWO_PHASE, THREE_PHASE, TIMEOUTS_ONLY)
    }
    crash = next(fault for fault, run in runs[TWO_PHASE] if fault.kind == "crash" and len(run.blocked) == 2)
    cut = next(fault for fault, run in runs[THREE_PHASE] if run.has_diverged)
    scenes = (
        (TWO_PHASE, crash, "Two-phase commit blocks. C dies before it decides, so A and B keep their locks:"),
        (
            THREE_PHASE,
            Fault("crash", "C", cut.after),
            "Three-phase commit does not block. C dies, and A and B ask each other after a timeout:",
        ),
        (
            THREE_PHASE,
            cut,
            "But it relies on timeouts. If the network is cut, A commits and B aborts, and nobody notices:",
        ),
    )
    for protocol, fault, text in scenes:
        screen.say(text)
        screen.show_lines(columns(_steps(play(protocol, fault))))
    screen.say("The results of crashing or isolating each node at every step:")
    screen.show_lines(columns([("", "FAULTS", "BLOCKED", "DIVERGED"), *_counts(runs)]))
    return not any(run.has_diverged for _, run in runs[TWO_PHASE])


def _steps(run: Run) -> Iterator[Sequence[str]]:
    yield "", "C", "A", "B"
    for step in run.steps:
        yield step.event, *step.states


def _counts(runs: dict[Protocol, list[tuple[Fault, Run]]]) -> Iterator[Sequence[str]]:
    for protocol, played in runs.items():
        for kind in ("crash", "cut"):
            kind_runs = [run for fault, run in played if fault.kind == kind]
            blocked = sum(bool(run.blocked) for run in kind_runs)
            diverged = sum(run.has_diverged for run in kind_runs)
            yield f"{protocol.name}, {kind}", str(len(kind_runs)), str(blocked), str(diverged)
