"""The results of workers' requests, and the location of a workflow."""

from collections.abc import Sequence
from typing import Literal, NamedTuple

from coordinator.storage.workflows import RunState
from coordinator.transaction import Transaction
from quorumlog._protocol.entries import Entry
from quorumlog._protocol.state import Run


class Claimed(NamedTuple):
    """The result of a successful claim: the worker owns the workflow."""

    run: Run
    transaction: Transaction
    revision: int
    """The revision of the stored `run`."""


class Appended(NamedTuple):
    """The result of a successful append: the worker still owns the workflow."""

    run: Run
    entries: Sequence[Entry]
    """The entries that this request has added at the end of the journal."""


class Ended(NamedTuple):
    transaction: Transaction
    result: str
    """The result as JSON; "" if the workflow was rolled back."""


class Busy(NamedTuple):
    """Another worker owns the workflow, or it is queued or halted."""

    reason: str = ""
    """Why this worker must not resume it; empty if it may."""
    needs_attention: bool = False


class Taken(NamedTuple):
    """The id belongs to a workflow of the same function whose serialized arguments differ."""

    arguments: str


class Hints(NamedTuple):
    """Hints for a worker, which must confirm each one with a request."""

    free: list[str]
    """Workflows that the worker can claim."""
    suspects: list[str]
    """Claimable workflows that may have crashed their earlier workers."""
    changed: list[str]
    """The worker's own workflows that have new entries, or that it no longer owns."""


class Location(NamedTuple):
    """Where an unfinished workflow runs, and what it is waiting for."""

    service: str
    process: str
    """The id of the worker that runs the workflow; "" if there is none."""
    waits_for: Literal["", "operator", "turn", "lock", "wait"] = ""
    """What blocks the workflow. "wait" is a suspended workflow's timer, message or child."""
    locks: Sequence[str] = ()
    """The lock keys that the workflow holds or awaits."""
    blocked_by: Sequence[str] = ()
    """The workflows that hold the awaited lock keys."""
    blocks: Sequence[str] = ()
    """The next few workflows that wait for one of its keys."""
    state: RunState = RunState.RUNNING
    host: str = ""
    """The worker's host, if it has reported one."""
    is_irreversible: bool = False
    """Whether the workflow is past its point of no return."""
