"""Operator actions on a workflow, other than retry, rollback and stop.

Each action is one write, which appends a journal entry and records the operator in the timeline. The
workflow's owner then executes the action. See design/workflows.md.
"""

from collections.abc import Awaitable, Callable, Iterator, Sequence

from coordinator.errors import Clashed, Conflict, NotFound, check_question
from coordinator.reasons import Reason
from coordinator.storage import failures, journals, records, workflows
from coordinator.store_errors import TRANSLATING_ERRORS
from coordinator.transaction import CallKey, Operator, Transaction
from coordinator.workflows.completions import LISTED_STEPS_MAX, Completion
from coordinator.workflows.history import Records, build_history, open_steps
from coordinator.workflows.requests import Workflows
from coordinator.workflows.store import NotRunning, Workflow
from quorumlog._protocol import holds, machine, missing_records
from quorumlog._protocol.entries import FORMAT_ANSWERS, Entry
from quorumlog._protocol.machine import Decision
from quorumlog._protocol.missing_records import Question
from quorumlog._protocol.redaction import redact
from quorumlog._protocol.rewinds import Rewind, without_void
from quorumlog._protocol.state import Run


class Actions:
    """The actions of one operator on one workflow.

    Each method returns sentences that describe the action's effects, even in a dry run. Errors are raised as
    CoordinatorError.
    """

    def __init__(self, flows: Workflows, transaction: Transaction, operator: Operator) -> None:
        call = workflows.call_of(transaction)
        if call is None:
            why = "is not a worker-run workflow"
            is_removed = transaction.model == "workflow" and transaction.status.is_final
            raise Conflict(f"transaction {transaction.gid} {'has ended' if is_removed else why}")
        self._flows = flows
        self._gid = transaction.gid
        self._service = call.service
        self._operator = operator

    async def send_event(self, name: str, data: str) -> list[str]:
        is_new = await self._flows.send(self._gid, name, data, self._operator)
        return await self._describe_delivery("event", name, is_new=is_new)

    async def send_message(self, name: str, data: str, message_id: str) -> list[str]:
        known_id = await self._flows.send_message(
            self._service, self._gid, name, data, message_id, self._operator
        )
        return await self._describe_delivery("message", name, is_new=not known_id)

    async def _describe_delivery(self, kind: str, name: str, *, is_new: bool) -> list[str]:
        """Describe a delivery. To catch typos, a dry run warns if the workflow awaits a different name."""
        if not is_new:
            return [f"Nothing changes: it has already received the {kind} {name}."]
        effects = [f"It receives the {kind} {name}."]
        awaited = await self._awaited_deliveries() if self._operator.is_dry_run else []
        if awaited and (kind, name) not in awaited:
            others = ", ".join(f"the {type_} {label}" for type_, label in awaited[:LISTED_STEPS_MAX])
            effects.append(f"It is currently waiting for something else: {others}.")
        return effects

    async def _awaited_deliveries(self) -> list[tuple[str, str]]:
        """Return the kinds and names of the events and messages that the workflow waits for."""
        with TRANSLATING_ERRORS:
            records = Records(entries=await journals.read_all(self._flows.deps.kv, self._gid))
        steps = open_steps(build_history(records, {}, 0, has_ended=False).steps)
        return [(step.type, step.name) for step in steps if step.type in ("event", "message")]

    async def complete(self, step: CallKey, result: str) -> list[str]:
        """Complete a step or compensation with a result. The step may also be identified by name."""
        kv, name = self._flows.deps.kv, ""

        async def choose(run: Run | None, entries: list[Entry], attention: str) -> Entry | None:
            nonlocal name
            journal, timeline = without_void(entries), await records.timeline(kv, self._gid)
            found = Records(entries=journal, failures=await failures.read(kv, self._gid))
            history = build_history(found, {}, 0, has_ended=run is None)
            completion = Completion(step, result, self._operator, run, journal, history, timeline)
            entry, is_new = completion.decide(needs_attention=bool(attention))
            name = redact(entry.name)
            return entry if is_new else None

        async def decide(workflow: Workflow) -> Decision:
            attention = (await workflow.stored()).transaction.last_error
            if not (entry := await choose(workflow.run, await workflow.journal(), attention)):
                return Decision(workflow.run)
            workflow.action = f"done {entry.id}/{step.op}"
            return machine.complete(workflow.run, entry.id, step.op, name, result, self._flows.now())

        try:  # `Completion` uses the stage only to find the step, since the work is done in any stage
            await self._apply(decide, f"cannot complete {step}", self._operator._replace(if_stage=""))
        except NotRunning:
            try:
                with TRANSLATING_ERRORS:
                    await choose(None, await journals.read_all(kv, self._gid), "")
            except NotFound:
                raise Conflict(f"workflow {self._gid} has ended") from None
        label = "compensation" if step.op == "compensate" else "step"
        return [
            f"The {label} {name} is marked as done and will not be retried.",
            "If a running attempt succeeds, its result is used, and work done by hand is a duplicate.",
        ]

    async def rerun(self, step: str) -> list[str]:
        """Compensate a step and all later steps, then run them again. `step` is a step id or name."""
        effects: list[str] = []

        async def decide(workflow: Workflow) -> Decision:
            journal, now = await workflow.journal(), self._flows.now()
            rewind = Rewind(journal, step)
            effects[:] = _describe(rewind)
            decision = machine.begin_rewind(workflow.run, rewind, now)
            if decision.entries:
                workflow.action = f"rerun from {rewind.step.id}"
            return machine.end_rewind(decision, journal, now, is_compensated=False)

        try:
            await self._apply(decide, f"cannot run again from {step}")
        except NotRunning:
            raise Conflict(
                f"workflow {self._gid} has ended, and its callers may have seen the outcome. Its effects"
                " remain unless they were compensated, and a workflow with a new id would repeat them"
            ) from None
        return effects

    async def release(self) -> list[str]:
        """Lift a hold on a workflow that was restored from a backup, or may repeat a message."""
        return await self._lift_hold(holds.release, "release", "cannot be released")

    async def accept(self) -> list[str]:
        """Let a workflow continue although it diverges from its earlier run."""
        return await self._lift_hold(holds.accept, "accept", "was not changed")

    async def answer(self, question: Question, choice: str) -> None:
        """Answer a question of the barrier of a step's undo with "run" or "skip"."""
        entry = Entry("retry", question.step, missing_records.ENTRY_TYPE, question.id, data=choice)

        async def decide(workflow: Workflow) -> Decision:
            check_question((await workflow.stored()).transaction, question)
            if workflow.run.process:  # the owner read the journal without this entry, and would still halt
                raise Conflict("a worker still owns it. Try again once it has halted")
            workflow.action = question.describe(choice)
            return machine.append_operator_entry(workflow.run.with_format(FORMAT_ANSWERS), entry)

        try:
            await self._apply(decide, "was not changed")
        except NotRunning:
            raise Conflict(f"workflow {self._gid} has ended") from None

    async def _lift_hold(
        self, lift: Callable[[Run, str, int], tuple[Decision, str]], action: str, error_prefix: str
    ) -> list[str]:
        effect = ""

        async def decide(workflow: Workflow) -> Decision:
            nonlocal effect
            transaction = (await workflow.stored()).transaction
            before_unix_s = self._flows.list_before_unix_s(transaction, workflow.run)
            phrase = Reason(transaction.last_error, workflow.run).phrase
            decision, effect = lift(workflow.run, phrase, before_unix_s)
            workflow.action = action
            return decision

        try:
            await self._apply(decide, error_prefix)
        except NotRunning:
            raise Conflict(f"workflow {self._gid} has ended") from None
        return [effect]

    async def _apply(
        self,
        decide: Callable[[Workflow], Awaitable[Decision]],
        error_prefix: str,
        operator: Operator | None = None,
    ) -> None:
        async def decide_with_context(workflow: Workflow) -> Decision:
            try:
                return await decide(workflow)
            except NotRunning, Clashed:
                raise
            except (Conflict, NotFound) as error:
                raise type(error)(f"workflow {self._gid} {error_prefix}: {error}") from None

        await self._flows.store.apply(
            self._service, self._gid, decide_with_context, operator or self._operator
        )


def _describe(rewind: Rewind) -> Iterator[str]:
    yield f"It runs again from step {_list_steps([rewind.step])}."
    if to_undo := rewind.to_undo():
        yield f"These steps are undone first, in this order: {_list_steps(to_undo)}."
    if without_undo := rewind.without_undo():
        yield f"These steps have no undo, so their effects remain and may recur: {_list_steps(without_undo)}."
    if rewind.releases_lock:
        yield "It releases its lock and waits to reacquire it."


def _list_steps(steps: Sequence[Entry]) -> str:
    named = ", ".join(f"{step.id} ({redact(_name(step))})" for step in steps[:LISTED_STEPS_MAX])
    return named + (f", and {len(steps) - LISTED_STEPS_MAX} more" if len(steps) > LISTED_STEPS_MAX else "")


def _name(step: Entry) -> str:
    """Return the name of a step, or the type of a timer, whose recorded name is meaningless."""
    return step.type if step.kind == "timer" else step.name
