"""The job that the command gives a replayer, and the verdicts that it gets back."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Literal, NamedTuple, TypeAlias

Kind: TypeAlias = Literal["would_halt", "unchecked", "at_risk", "halted", "passed", "left_out"]
"""`at_risk` replays, but may halt further on. `halted` has halted before this deploy. `left_out` has ended
meanwhile, or is of a function that was not asked for."""


class Job(NamedTuple):
    """The workflows that a replayer is to check."""

    target: str
    """The `Workflows` or `SyncWorkflows`, as MODULE:NAME."""
    timeout_s: float
    functions: Sequence[str] = ()
    """The functions to check; all if this is empty."""
    after: str = ""
    """The id after which to begin."""
    abandoned: Sequence[str] = ()
    """The functions that have hung or crashed too often to try again."""
    share: int = 0
    shares: int = 0
    """Into how many shares the workflows are divided. With 0, the replayer decides by their number."""


class Place(NamedTuple):
    """A line of the service's code."""

    file: str = ""
    line: int = 0


class Verdict(NamedTuple):
    """What a worker with the code at hand would do with one workflow."""

    kind: Kind
    cause: str = ""
    file: str = ""
    line: int = 0


class CheckFailed(Exception):
    """The check cannot go on. `is_usage` says that the command or the service's set-up must be corrected."""

    def __init__(self, text: str, is_usage: bool = False) -> None:
        super().__init__(text)
        self.is_usage = is_usage
