"""What the coordinator answers to workers, and to questions about where a workflow runs."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Literal, NamedTuple

from coordinator.storage.workflows import Step
from coordinator.transaction import Transaction


class Claim(NamedTuple):
    """The right to run a workflow, and what it has done."""

    revision: int
    start: int
    transaction: Transaction
    steps: Sequence[Step]
    due: int = 0
    """As `Run.due`."""


class Ended(NamedTuple):
    transaction: Transaction
    result: str
    """As JSON; "" if it was rolled back."""


class Busy(NamedTuple):
    """Another process runs the workflow."""

    trouble: str = ""
    """Why none can go on, or only one with other code."""


class News(NamedTuple):
    """What a process wants to know."""

    free: list[str]
    """Workflows that it can take over."""
    events: list[tuple[str, str]]
    """Events for its own workflows: the id, and the name of the event."""
    ended: list[str]
    """Those that it waits for, and that have ended, or need a person; its own that another process has."""


class Whereabouts(NamedTuple):
    """Where a workflow runs."""

    service: str
    process: str
    """"" if no process runs it."""
    waits_for: Literal["", "operator", "turn"] = ""
    """What it needs before a process can run it."""
