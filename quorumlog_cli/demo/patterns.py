"""`demo patterns`: compares the state that each transaction pattern leaves behind after a fault."""

import json
from collections.abc import Iterator, Sequence
from itertools import product
from pathlib import Path

from quorumlog_cli.console.format import columns
from quorumlog_cli.demo.commit_protocols import Fault, FaultKind
from quorumlog_cli.demo.outcomes import FAULT_TARGETS, PATTERNS, STEPS, Outcome, Parts
from quorumlog_cli.demo.patterns_page import as_html, describe_fault
from quorumlog_cli.demo.screen import Screen
from quorumlog_cli.demo.shop import SERVICES


def show_patterns(screen: Screen, fault: Fault, page: Path) -> None:
    """Show the effect of `fault`, and write a page on which readers can select any other fault."""
    screen.title("One order, six patterns: what does each leave behind when something breaks?")
    screen.say(
        "A customer places an order with three services: order, stock and payment. XA, TCC, saga and message "
        "run on quorumlog's own coordinator, in this process and on simulated time. Textbook two-phase "
        "and three-phase commit, with a single coordinator, run in a model."
    )
    screen.say(f"{describe_fault(fault)}:")
    screen.show_lines(columns(_rows(run(fault))))
    kinds: tuple[FaultKind, ...] = ("crash", "cut")
    faults = [Fault(kind, node, step) for kind, node, step in product(kinds, FAULT_TARGETS, STEPS)]
    page.write_text(as_html({fault: run(fault) for fault in faults}, fault), encoding="utf-8")
    screen.say(f"To choose what breaks, and when, open this file in a browser: {page}")


def run(fault: Fault) -> list[Outcome]:
    return [pattern.run(fault) for pattern in PATTERNS]


def _rows(outcomes: Sequence[Outcome]) -> Iterator[Sequence[str]]:
    yield "ORDER, STOCK, PAYMENT:", "STILL BROKEN", "REPAIRED", "VERDICT"
    for pattern, outcome in zip(PATTERNS, outcomes, strict=True):
        yield (pattern.name, _describe_parts(outcome.during), _describe_parts(outcome.end), outcome.verdict)


def _describe_parts(parts: Parts) -> str:
    return ", ".join(f"{part.has} ({part.trouble})" if part.trouble else part.has for part in parts)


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
