"""The job that the command sends to a replayer, and the verdicts that the replayer returns."""

from collections.abc import Sequence
from typing import Literal, NamedTuple

Kind = Literal["would_halt", "unchecked", "at_risk", "halted", "passed", "left_out"]
"""The kind of a verdict. `at_risk`: replays, but may halt later or would be rolled back. `halted`: halted
before this deploy. `left_out`: finished during the check, or its function was not selected."""


class Job(NamedTuple):
    """The workflows that a replayer is to check."""

    target: str
    """The `Workflows` or `SyncWorkflows`, as MODULE:NAME."""
    timeout_s: float
    functions: Sequence[str] = ()
    """The functions to check; all if this is empty."""
    after: str = ""
    """The workflow id after which to resume."""
    abandoned: Sequence[str] = ()
    """The functions that have hung or crashed too often to try again."""
    shard: int = 0
    shards: int = 0
    """The number of shards. If 0, the replayer chooses it from the number of workflows."""


class Verdict(NamedTuple):
    """The predicted outcome of one workflow on a worker that runs the new code."""

    kind: Kind
    cause: str = ""
    file: str = ""
    line: int = 0


class CheckFailed(Exception):
    """The check cannot continue. `is_usage_error` marks a bad argument or service configuration."""

    def __init__(self, text: str, is_usage_error: bool = False) -> None:
        super().__init__(text)
        self.is_usage_error = is_usage_error
