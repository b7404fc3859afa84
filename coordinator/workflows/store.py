"""Reads the state of a workflow, and writes a decision on condition that everything it read is unchanged."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final, NamedTuple
from weakref import WeakValueDictionary

from coordinator.dependencies import Dependencies
from coordinator.errors import CoordinatorError
from coordinator.migrations.journals import conversion
from coordinator.models.workflow import NEVER
from coordinator.operators import Operator
from coordinator.storage import encoding, workflows
from coordinator.storage.kv import Write, together
from coordinator.storage.records import Stored
from coordinator.store_errors import TRANSLATING_ERRORS
from coordinator.transaction import Status, Transaction
from coordinator.workflows.quotas import Quotas
from coordinator.workflows.slots import Slots
from coordinator.workflows.workflow import NotRunning, Workflow
from quorumlog._protocol.machine import Decision
from quorumlog._protocol.state import Run

NOTHING: Final = Write()


class Applied(NamedTuple):
    """A decision that holds."""

    before: Workflow
    decision: Decision
    revision: int
    """That of the write; 0 if nothing had to be written."""


def update_transaction(transaction: Transaction, decision: Decision) -> None:
    """Apply the part of a decision that operators and callers see."""
    transaction.has_calls = bool(decision.run.format)
    if decision.attention is not None:
        transaction.last_error = decision.attention
    if decision.status is not None:
        transaction.status = decision.status
        transaction.is_stopped |= decision.is_stopped
        if decision.status is Status.SUCCEED:
            transaction.results[encoding.WORKFLOW] = decision.text
        else:
            transaction.rollback_reason = transaction.rollback_reason or decision.text
        if decision.status is Status.FAILED:
            transaction.effects = transaction.effects or decision.effects


class WorkflowStore:
    """Its methods raise CoordinatorError."""

    def __init__(
        self,
        tools: Dependencies,
        write: Callable[[Write], Awaitable[int | None]],
        refusal: Callable[[], CoordinatorError | None],
        quotas: Quotas,
        slots: Slots,
    ) -> None:
        """`write` carries out a write. `refusal` says why there may be no new transactions."""
        self._tools = tools
        self._write = write
        self._refusal = refusal
        self._quotas = quotas
        self._slots = slots
        self._turns: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()

    async def create(
        self, transaction: Transaction, service: str, run: Run, also: Write = NOTHING
    ) -> int | None:
        """Store a new workflow together with another write, and return the revision.

        Returns None if the id is or was in use, or if a condition of `also` does not hold.
        """
        if refusal := self._refusal():
            raise refusal
        self._quotas.check_workflow(service, run.queue)
        tools = self._tools
        transaction.status, transaction.has_journal = Status.SUBMITTED, True
        run = run._replace(has_journal=True)
        transaction.began, transaction.due = tools.clock.now(), NEVER
        transaction.created_unix_ms = transaction.updated_unix_ms = tools.unix_ms()
        owner = Write(puts={workflows.run_key(service, transaction.gid): workflows.encode_run(run)})
        revision = await self._write(together([Stored(transaction).update(), owner, also]))
        if revision is not None:
            tools.counts.begun[transaction.model] += 1
        return revision

    async def catch_up(self) -> None:
        with TRANSLATING_ERRORS:
            await self._tools.kv.catch_up()

    async def read(self, service: str, gid: str) -> Workflow:
        """Read a workflow from this node's copy of the store, which may be behind. One without a journal
        gets one first. Raises NotRunning."""
        kv = self._tools.kv
        while item := await kv.get(workflows.run_key(service, gid)):
            workflow = Workflow(kv, service, gid, item, workflows.run(item.value))
            if workflow.run.has_journal:
                return workflow
            if await self._write(conversion(await workflow.stored(), item, self._tools.unix_ms())) is None:
                await self.catch_up()
        raise NotRunning(f"transaction {gid} is not an unfinished workflow of {service}")

    async def apply(
        self,
        service: str,
        gid: str,
        decide: Callable[[Workflow], Awaitable[Decision]],
        operator: Operator | None = None,
    ) -> Applied:
        """Decide on the state of a workflow and write the decision, until no other write comes between.

        A write proves that the state was current. An error, or a decision that changes nothing, counts only
        after this node has caught up. A decision that takes a slot may also raise NoSlot.

        This node's requests for one workflow take turns, since all but one of concurrent writes would fail.

        The same write records the action of an `operator`. A dry run writes nothing.
        """
        async with self._turns.setdefault(gid, asyncio.Lock()):
            return await self._apply(service, gid, decide, operator)

    async def _apply(
        self,
        service: str,
        gid: str,
        decide: Callable[[Workflow], Awaitable[Decision]],
        operator: Operator | None,
    ) -> Applied:
        is_current = False
        with TRANSLATING_ERRORS:
            while True:
                try:
                    workflow = await self.read(service, gid)
                    decision = await decide(workflow)
                    write, changed = await self._write_for(workflow, decision, operator)
                except CoordinatorError:
                    if is_current:
                        raise
                else:
                    if not write.operations or (operator and operator.is_dry_run):
                        if is_current:
                            return Applied(workflow, decision, 0)
                    elif revision := await self._store(workflow, write):
                        if changed is not None and changed.status.is_final:
                            self._tools.counts.end(changed)
                        return Applied(workflow, decision, revision)
                await self._tools.kv.catch_up()
                is_current = True

    def _store(self, workflow: Workflow, write: Write) -> Awaitable[int | None]:
        if workflow.limits is None:
            return self._write(write)
        return self._slots.take(workflow.service, workflow.gid, workflow.limits, write)

    async def _write_for(
        self, workflow: Workflow, decision: Decision, operator: Operator | None
    ) -> tuple[Write, Transaction | None]:
        """Return the whole write of a decision, and the transaction if that changes."""
        has_new_format = decision.run.format != workflow.run.format
        operator = operator if workflow.action else None
        if decision.status is None and decision.attention is None and not (has_new_format or operator):
            return workflow.write_for(decision), None
        stored = await workflow.stored()
        transaction = stored.transaction
        update_transaction(transaction, decision)
        transaction.updated_unix_ms = self._tools.unix_ms()
        if transaction.status.is_final:
            self._tools.finish(transaction)
        recorded = [operator.record(workflow.action, transaction, self._tools.node)] if operator else []
        return together([workflow.write_for(decision), stored.update(recorded)]), transaction
