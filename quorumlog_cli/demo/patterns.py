"""`demo patterns`: compares the state that each transaction pattern leaves behind after a fault."""

import json
from collections.abc import Iterator, Sequence
from itertools import product
from pathlib import Path
from typing import Final

from quorumlog_cli.console.format import columns
from quorumlog_cli.demo.commit_protocols import Fault, FaultKind
from quorumlog_cli.demo.outcomes import FAULT_TARGETS, PATTERNS, STEPS, Outcome, Parts
from quorumlog_cli.demo.patterns_page import ENDINGS, as_html, describe_fault, services_with
from quorumlog_cli.demo.screen import Screen
from quorumlog_cli.demo.shop import SERVICES

LESSONS: Final = {
    Fault(
        "cut", "stock", 2
    ): "Two-phase commit and XA keep a lock, which blocks other orders. TCC keeps only "
    "a reservation. All three cancel the order when stock does not answer in time. A saga and a message "
    "retry instead, and block nothing, but others see half an order until it is completed. "
    "That is eventual consistency (BASE).",
    Fault("crash", "coordinator", 3): "Two-phase commit blocks until its only coordinator is back. XA is the "
    "same protocol, but here the coordinator is replicated, so another node finishes the order.",
    Fault("cut", "order", 4): "Three-phase commit never blocks, because each side decides alone after a "
    "timeout. In a partition the sides can decide differently, and nothing repairs that.",
}
"""The faults that are shown unless the user chooses one, each with what sets the patterns apart."""


def show_patterns(screen: Screen, chosen: Fault | None, page: Path) -> None:
    """Show the effect of the chosen fault, or else the lessons. Write a page with all faults."""
    screen.title("One order, six patterns: what does each leave behind when something breaks?")
    screen.say(
        "A customer places an order with three services: order, stock and payment. XA, TCC, saga and message "
        "run on quorumlog's own coordinator, in this process and on simulated time. Textbook two-phase "
        "and three-phase commit, with a single coordinator, run in a model."
    )
    shown = [chosen] if chosen else list(LESSONS)
    for fault in shown:
        screen.say(f"{describe_fault(fault)}:")
        screen.show_lines(columns(_rows(run(fault))))
        if fault in LESSONS:
            screen.say(LESSONS[fault])
    kinds: tuple[FaultKind, ...] = ("crash", "cut")
    faults = [Fault(kind, node, step) for kind, node, step in product(kinds, FAULT_TARGETS, STEPS)]
    page.write_text(as_html({fault: run(fault) for fault in faults}, shown[0]), encoding="utf-8")
    screen.say(f"To choose what breaks, and when, open this file in a browser: {page}")


def run(fault: Fault) -> list[Outcome]:
    return [pattern.run(fault) for pattern in PATTERNS]


def _rows(outcomes: Sequence[Outcome]) -> Iterator[Sequence[str]]:
    yield "PATTERN", "DURING THE FAULT", "AFTERWARDS"
    for pattern, outcome in zip(PATTERNS, outcomes, strict=True):
        yield pattern.name, _during(outcome), _afterwards(outcome)


def _during(outcome: Outcome) -> str:
    parts, state = outcome.during, outcome.meanwhile
    if state == "locked":
        return f"blocked: {services_with(parts, state)} locked"
    if state == "reserved":
        return f"pending: {services_with(parts, state)} reserved"
    return f"half done: only {services_with(parts, 'done')}" if state == "half done" else ENDINGS[state]


def _afterwards(outcome: Outcome) -> str:
    detail = f": only {services_with(outcome.end, 'done')} done" if outcome.afterwards == "torn" else ""
    return ENDINGS[outcome.afterwards] + detail


def as_json(fault: Fault) -> str:
    """Run the order with this fault, and return the outcomes as JSON."""

    def plain(parts: Parts) -> dict[str, dict[str, str]]:
        return {name: part._asdict() for name, part in zip(SERVICES, parts, strict=True)}

    patterns = [
        {
            "name": pattern.name,
            "is_model": pattern.is_model,
            "when_broken": plain(outcome.at_fault),
            "later": plain(outcome.during),
            "end": plain(outcome.end),
            "verdict": outcome.verdict,
        }
        for pattern, outcome in zip(PATTERNS, run(fault), strict=True)
    ]
    return json.dumps({"fault": fault._asdict(), "patterns": patterns}, indent=2)
