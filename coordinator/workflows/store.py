"""Updates workflows with optimistic concurrency control.

An update reads a workflow, asks the state machine for a `Decision`, and stores it in a write that is
conditional on every key that was read. If any of those keys has changed, the update starts over.
"""

import asyncio
import sys
from collections.abc import Awaitable, Callable
from typing import Final, NamedTuple
from weakref import WeakValueDictionary

from coordinator.clashes import Clash
from coordinator.dependencies import Dependencies
from coordinator.errors import Conflict, CoordinatorError, NotFound
from coordinator.migrations.journals import conversion
from coordinator.models.workflow import NEVER
from coordinator.stages import Stage, Trouble
from coordinator.storage import encoding, failures, journals, keys, records, workflows
from coordinator.storage.journals import parent_of, refusal_of
from coordinator.storage.kv import KV, Item, Write, Writer, combined
from coordinator.storage.records import Stored
from coordinator.store_errors import TRANSLATING_ERRORS
from coordinator.transaction import Attempt, Effects, Operator, Status, Transaction
from coordinator.workflows.history import Records, build_history
from coordinator.workflows.index import Index
from coordinator.workflows.quotas import Quotas
from coordinator.workflows.slots import Slots
from quorumlog._protocol.entries import FORMAT_SHAPES, Entry
from quorumlog._protocol.machine import ChildEnd, Decision
from quorumlog._protocol.state import Run
from quorumlog._protocol.stored_text import activate

EMPTY_WRITE: Final = Write()

OUTCOMES_BYTES_MAX: Final = 400_000
"""The approximate limit on the child outcomes that one write appends. The owner fetches the rest itself."""
NOTES_MAX: Final = 20
"""The most clashes that one write adds to the timeline. Each may take two of etcd's 128 operations."""
NAMED_ENTRIES_MAX: Final = 32
"""For a longer journal, one range read is faster than a read for each position."""


class NotRunning(NotFound):
    """The service has no unfinished workflow with this id."""


class Workflow:
    """A snapshot of an unfinished workflow. It tracks the revision of each key read through it, so that the
    write of a decision can be conditional on all of them."""

    def __init__(self, kv: KV, service: str, gid: str, item: Item, run: Run) -> None:
        self._kv = kv
        self.service = service
        self.gid = gid
        self.run = run
        self.revision = item.revision
        self.puts: dict[str, bytes] = {}
        """Further keys to write with the decision."""
        self.deletes: list[str] = []
        self.limits: Run | None = None
        """Set if the decision takes a slot: the workflow's state before the decision, with the applicable
        limits."""
        self.action = ""
        """The timeline's name for the action, if an operator requested the decision."""
        self._item = item
        self._conditions = {item.key: item.revision}
        self._stored: Stored | None = None

    async def get(self, key: str) -> Item | None:
        """Read a key, and make the decision's write conditional on its revision."""
        item = await self._kv.get(key)
        self._conditions[key] = item.revision if item else 0
        return item

    async def stored(self) -> Stored:
        """Read the workflow's transaction, which most decisions do not need. Raises NotRunning."""
        if self._stored is None:
            stored = await records.read(self._kv, self.gid)
            if stored is None or stored.transaction.status.is_final:
                raise NotRunning(f"workflow {self.gid} has ended")
            self._stored, self._conditions[keys.state_key(self.gid)] = stored, stored.revision
        return self._stored

    async def journal(self) -> list[Entry]:
        """Read the journal as of this snapshot. Raises Conflict if the journal has since been replaced."""
        first, length = self.run.first, self.run.length
        entries, _ = await journals.read(self._kv, self.gid, first, first + length, sys.maxsize)
        if len(entries) < length:
            raise Conflict("its journal has just been replaced. Try again")
        return [*map(Entry.from_json, entries)]

    async def record_keys(self) -> list[str] | None:
        """Return the keys that a short, ordinary workflow may have, apart from its state. For any other,
        only a range read can tell, which makes the store flush its delayed writes."""
        run, gid = self.run, self.gid
        if run.length > NAMED_ENTRIES_MAX or run.first or run.events or run.messages or run.generation:
            return None
        if (await self.stored()).transaction.attempts or await self._kv.get(failures.count_key(gid)):
            return None
        chunks = (journals.chunk_key(gid, position) for position in range(run.length))
        return [keys.request_key(gid), journals.progress_key(gid), journals.arguments_key(gid), *chunks]

    def write_for(self, decision: Decision) -> Write:
        """Return the write that stores a decision's state and journal entries. It is empty if nothing has
        changed."""
        run, puts, deletes = decision.run, dict(self.puts), [*self.deletes]
        locks, deleted_ranges = run.locks, []
        if decision.status is not None and decision.status.is_final:
            deletes.append(self._item.key)
            locks = ()
            if run.parent:
                puts[journals.parent_key(self.gid)] = run.parent.encode()
        elif run != self.run:
            puts[self._item.key] = workflows.encode_run(run)
        if decision.entries:
            first = run.first + run.length - len(decision.entries)
            puts[journals.chunk_key(self.gid, first)] = encoding.encode(
                [*map(Entry.to_json, decision.entries)]
            )
        if locks != self.run.locks:  # locks are requested and released all at once
            puts |= {workflows.ticket_key(self.service, key, self.gid): b"" for key in locks}
            deletes += (workflows.ticket_key(self.service, key, self.gid) for key in self.run.locks)
        if run.generation != self.run.generation:
            puts[journals.arguments_key(self.gid)] = decision.text.encode()
            deleted_ranges = [failures.key_range(self.gid)]
            if run.first != self.run.first:
                deleted_ranges.append(
                    (journals.chunk_key(self.gid, self.run.first), journals.chunk_key(self.gid, run.first))
                )
        elif decision.is_rewound:  # reset the failures, since steps will run again
            deleted_ranges = [failures.key_range(self.gid)]
            puts = {key: value for key, value in puts.items() if not key.startswith(deleted_ranges[0][0])}
        has_tickets = bool(locks) and locks != self.run.locks  # the write's revision is the fencing token
        return Write(self._conditions, puts, deletes, deleted_ranges, needs_own_revision=has_tickets)


class Applied(NamedTuple):
    """The result of an update: the workflow as read, and the stored decision."""

    before: Workflow
    decision: Decision
    revision: int
    """The revision of the write; 0 if nothing had to be written."""


def update_transaction(transaction: Transaction, decision: Decision) -> None:
    """Copy the status, the result and the reasons of a decision into the workflow's transaction."""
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
    """Creates, reads and updates workflows. Errors are raised as CoordinatorError."""

    def __init__(
        self,
        deps: Dependencies,
        write: Writer,
        refusal: Callable[[], CoordinatorError | None],
        quotas: Quotas,
        slots: Slots,
    ) -> None:
        """New workflows are rejected while `refusal` returns an error."""
        self._deps = deps
        self._write = write
        self._refusal = refusal
        self._quotas = quotas
        self._slots = slots
        self._locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()

    async def create(
        self, transaction: Transaction, service: str, run: Run, extra: Write = EMPTY_WRITE
    ) -> int | None:
        """Store a new workflow together with another write, and return the revision.

        Returns None if the id is or was in use, or if a condition of `extra` does not hold.
        """
        if refusal := self._refusal():
            raise refusal
        self._quotas.check_workflow(service, run.queue)
        deps = self._deps
        transaction.status, transaction.has_journal = Status.SUBMITTED, True
        run = run._replace(has_journal=True)
        transaction.began, transaction.due = deps.clock.now(), NEVER
        transaction.created_unix_ms = transaction.updated_unix_ms = deps.unix_ms()
        owner = Write(puts={workflows.run_key(service, transaction.gid): workflows.encode_run(run)})
        revision = await self._write(combined([Stored(transaction).update(), owner, extra]))
        if revision is not None:
            deps.metrics.begun[transaction.model] += 1
        return revision

    async def catch_up(self) -> None:
        with TRANSLATING_ERRORS:
            await self._deps.kv.catch_up()

    async def read(self, service: str, gid: str) -> Workflow:
        """Read a workflow from the local, possibly stale, copy of the store. A legacy workflow without a
        journal is converted first. Raises NotRunning."""
        kv = self._deps.kv
        while item := await kv.get(workflows.run_key(service, gid)):
            workflow = Workflow(kv, service, gid, item, workflows.run(item.value))
            if workflow.run.has_journal:
                return workflow
            if await self._write(conversion(await workflow.stored(), item, self._deps.unix_ms())) is None:
                await self.catch_up()
        raise NotRunning(f"transaction {gid} is not an unfinished workflow of {service}")

    async def apply(
        self,
        service: str,
        gid: str,
        decide: Callable[[Workflow], Awaitable[Decision]],
        operator: Operator | None = None,
    ) -> Applied:
        """Read a workflow, call `decide`, and write the decision. Retry after a conflicting write.

        The local copy may be stale, and only a successful write validates it. After an error or a no-op
        decision, the node therefore catches up and decides again. A decision that takes a slot may also raise
        NoSlot.

        A lock serializes this node's updates of one workflow, since concurrent writes would conflict. The
        same write records the action of an `operator`. A dry run writes nothing.
        """
        async with self._locks.setdefault(gid, asyncio.Lock()):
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
                    write, changed = await self._build_write(workflow, decision, operator)
                except CoordinatorError:
                    if is_current:
                        raise
                else:
                    if not write.operations or (operator and operator.is_dry_run):
                        if is_current:
                            return Applied(workflow, decision, 0)
                    elif revision := await self._store(workflow, write):
                        if changed is not None and changed.status.is_final:
                            self._deps.metrics.end(changed)
                        return Applied(workflow, decision, revision)
                await self._deps.kv.catch_up()
                is_current = True

    def _store(self, workflow: Workflow, write: Write) -> Awaitable[int | None]:
        if workflow.limits is None:
            return self._write(write)
        return self._slots.take(workflow.service, workflow.gid, workflow.limits, write)

    async def _build_write(
        self, workflow: Workflow, decision: Decision, operator: Operator | None
    ) -> tuple[Write, Transaction | None]:
        """Return the complete write for a decision, and the updated transaction (None if it is unchanged)."""
        operator = operator if workflow.action else None
        if decision.status is None and decision.attention is None and not (operator or decision.is_rewound):
            return workflow.write_for(decision), None
        stored = await workflow.stored()
        transaction = stored.transaction
        if operator and operator.if_stage:
            seen = Stage.parse(operator.if_stage)
            trouble = Trouble.ATTENTION if transaction.attention() else Trouble(0)
            seen.check(workflow.gid, Stage.of(transaction, trouble, workflow.run))
            seen.check_journal(workflow.gid, workflow.run, await workflow.journal())
        update_transaction(transaction, decision)
        transaction.updated_unix_ms = self._deps.unix_ms()
        recorded = await self._keep_clashes(workflow, decision, transaction) if transaction.attempts else []
        if transaction.status.is_final:
            self._deps.finish(transaction)
        recorded += [operator.record(workflow.action, transaction, self._deps.node)] if operator else []
        write = combined([workflow.write_for(decision), stored.update(recorded)])
        if transaction.status.is_final:
            write.record_keys = await workflow.record_keys()
        return write, transaction

    async def _keep_clashes(
        self, workflow: Workflow, decision: Decision, transaction: Transaction
    ) -> list[Attempt]:
        """Return entries for the timeline with the clashes of steps that were done by hand, if the decision
        drops the journal that shows them. Such work may remain after a rollback."""
        is_dropped = decision.is_rewound or decision.run.generation != workflow.run.generation
        if not (is_dropped or decision.status is Status.FAILED):
            return []
        found = Records(
            entries=[
                *await workflow.journal(),
                *(each for each in decision.entries if each.kind != "rewound"),
            ],
            failures=await failures.read(self._deps.kv, workflow.gid),
        )
        steps = build_history(found, {}, 0, has_ended=True).steps
        clashes = {step.clash for step in steps if step.clash and step.key.op == "action"}
        if clashes - {Clash.POSSIBLE}:
            transaction.effects = Effects.UNEXPECTED
        elif clashes and transaction.effects is Effects.NONE:
            transaction.effects = Effects.POSSIBLE
        notes = [step.clash.note(step.key) for step in steps if step.clash and is_dropped]
        return [
            Operator("the coordinator").record(note, transaction, self._deps.node)
            for note in notes[-NOTES_MAX:]
        ]


async def read_child_outcomes(kv: KV, index: Index, parent: Workflow) -> list[ChildEnd]:
    """Return the outcomes of the finished children that `parent` awaits. An outcome never changes, so the
    parent's write needs no condition on these reads."""
    outcomes: list[ChildEnd] = []
    size = 0
    for gid, step in parent.run.awaited.items():
        stored = await records.read(kv, gid) if step and not index.find(gid) else None
        if stored is None or not stored.transaction.status.is_final:
            continue
        child = stored.transaction
        if child.service != parent.service and await parent_of(kv, gid) != parent.gid:
            continue  # this service may not see the result
        has_succeeded = child.status is Status.SUCCEED
        text = await workflows.result(kv, stored) if has_succeeded else child.outcome().reported_reason
        if (
            has_succeeded
            and index.service(parent.service).oldest_format(parent.run.function) >= FORMAT_SHAPES
        ):
            # This raises the journal's format, which would keep it from a worker in another language.
            text = activate(text)
        refusal = await refusal_of(kv, child) if child.service == parent.service else ""
        size += len(text) + len(refusal) + 200
        if (
            child.model != "workflow"
            or (has_succeeded and not text)
            or (outcomes and size > OUTCOMES_BYTES_MAX)
        ):
            continue
        outcomes.append(
            ChildEnd.of(
                child.finished_unix_ms,
                gid,
                child.status,
                text,
                is_stopped=child.is_stopped,
                may_be_committed=child.may_be_committed,
            )._replace(refusal=refusal)
        )
    return outcomes
