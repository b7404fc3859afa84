"""Lists the actions that the API accepts for a transaction now, so that the page offers exactly those."""

from collections.abc import Iterator, Sequence
from contextlib import suppress

from coordinator.api.explanations import Situation, why_no_rollback
from coordinator.errors import Conflict
from coordinator.models.message import CHECK_BACK
from coordinator.reasons import Reason
from coordinator.transaction import CallKey
from coordinator.workflows.completions import failing_steps
from coordinator.workflows.inspection import Inspection
from quorumlog._protocol import holds
from quorumlog._protocol.entries import REQUESTED_KINDS
from quorumlog._protocol.rewinds import Rewind


def for_any_model(situation: Situation, repairable: Sequence[CallKey]) -> Iterator[str]:
    if situation.transaction.status.is_final:
        return
    yield "retry"
    if repairable:
        yield "done"
    idle = [key for key in repairable if not situation.transaction.call(key).is_running]
    if idle:
        yield "redirect"
    if any(key.op != CHECK_BACK.op for key in idle):
        yield "skip"
    if not why_no_rollback(situation):
        yield "rollback"
    yield "stop"


def for_workflow(inspection: Inspection) -> Iterator[str]:
    """Yield the actions that only the workflows of our own library have."""
    run, journal = inspection.run, inspection.journal
    if run is None:
        return
    if failing_steps(run, journal, inspection.history):
        yield "done"
    if not run.is_aborting:
        yield "send"
    # What forbids a rewind to the newest step also forbids one to an earlier step.
    steps = dict.fromkeys(entry.id for entry in journal if entry.kind in REQUESTED_KINDS)
    if steps and not (run.is_aborting or run.rewinds_to):
        with suppress(Conflict):
            Rewind(journal, next(reversed(steps))).check()
            yield "rerun"
    for name, lift in ("release", holds.release), ("accept", holds.accept):
        with suppress(Conflict):
            lift(run, Reason(inspection.transaction.last_error, run).phrase, 0)
            yield name
