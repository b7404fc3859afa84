"""Stores the steps and results of workflows that are run by DTM's clients.

Those clients send no heartbeats and hold no claims. A write only requires that the workflow is still
`prepared`.
"""

from collections.abc import Awaitable, Callable, Sequence

from coordinator.dependencies import Dependencies
from coordinator.errors import AlreadyDecided, Conflict, Denied
from coordinator.scope import UNBOUND, Scope
from coordinator.storage import encoding, keys, workflows
from coordinator.storage.kv import Write, Writer
from coordinator.storage.records import Stored
from coordinator.storage.workflows import Outcome, Step
from coordinator.transaction import CallKey, Status, Transaction


class NotDtmWorkflow(Conflict, Denied):
    """The id belongs to another model, or to a worker's workflow. Nothing more is revealed."""


class DtmRequests:
    """Handles the requests of DTM's workflow clients. Raises CoordinatorError."""

    def __init__(
        self,
        deps: Dependencies,
        *,
        write: Writer,
        read_transaction: Callable[[str], Awaitable[Stored]],
    ) -> None:
        self._deps = deps
        self._write = write
        self._read_transaction = read_transaction

    async def progress(self, transaction: Transaction) -> tuple[str, Sequence[Step]]:
        """Return a workflow's result, if it has one, and its recorded steps."""
        kv, gid = self._deps.kv, transaction.gid
        stored = await self._read_transaction(gid)
        return await workflows.result(kv, stored), await workflows.steps(kv, gid)

    async def record_outcome(self, gid: str, key: CallKey, outcome: Outcome, scope: Scope = UNBOUND) -> None:
        """Store a step's outcome, unless it is already stored. Raises Conflict."""
        outcome_key = workflows.outcome_key(gid, key)
        while True:
            stored = await self._workflow(gid, scope)
            _check_prepared(stored.transaction)
            state = {keys.state_key(gid): stored.revision}
            puts = await workflows.outcome_puts(self._deps.kv, gid, key, outcome)
            if await self._write(Write({**state, outcome_key: 0}, puts)) is not None:
                return
            for step in await workflows.steps(self._deps.kv, gid):
                if step.key == key:
                    if (step.outcome.status, step.outcome.data) == (outcome.status, outcome.data):
                        return
                    raise Conflict(f"{key} of workflow {gid} already has a different outcome")

    async def submit(self, gid: str, status: Status, text: str, scope: Scope = UNBOUND) -> None:
        """Store a workflow's outcome. `text` is its result or failure reason. Raises Conflict."""
        while True:
            stored = await self._workflow(gid, scope)
            transaction = stored.transaction
            if transaction.status is status:
                return
            _check_prepared(transaction)
            transaction.status = status
            transaction.updated_unix_ms = self._deps.unix_ms()
            self._deps.finish(transaction)
            if status is Status.SUCCEED:
                transaction.results[encoding.WORKFLOW] = text
            else:
                transaction.rollback_reason = text
            if await self._write(stored.update()) is not None:
                self._deps.metrics.end(transaction)
                return

    async def _workflow(self, gid: str, scope: Scope) -> Stored:
        """Return a workflow that one of DTM's clients runs or has run."""
        stored = await self._read_transaction(gid)
        transaction = stored.transaction
        scope.check(transaction)
        # A tombstone does not record who ran the workflow, but a worker's workflow always has a service.
        has_worker = (
            transaction.service not in ("", scope.service)
            if stored.was_removed
            else workflows.call_of(transaction)
        )
        if transaction.model != "workflow" or has_worker:
            raise NotDtmWorkflow(f"transaction {gid} is not a DTM client workflow")
        return stored


def _check_prepared(workflow: Transaction) -> None:
    if workflow.status is not Status.PREPARED:
        raise AlreadyDecided(
            f"transaction {workflow.gid} is a workflow with the status {workflow.status}",
            workflow.outcome(),
        )
