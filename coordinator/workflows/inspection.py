"""Reads the operator's view of one workflow from the local copy of the store."""

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from typing import NamedTuple

from coordinator.errors import Unreadable
from coordinator.migrations.journals import mailbox
from coordinator.storage import encoding, failures, journals, keys, records, workflows
from coordinator.storage.kv import KV
from coordinator.store_errors import TRANSLATING_ERRORS
from coordinator.transaction import Transaction
from coordinator.workflows.history import History, Records, build_history
from coordinator.workflows.requests import Workflows
from quorumlog._protocol.entries import Entry
from quorumlog._protocol.payloads import as_text
from quorumlog._protocol.redaction import MASK
from quorumlog._protocol.rewinds import without_void
from quorumlog._protocol.state import Run


class Inspection(NamedTuple):
    """A workflow with its history. Values are as they are stored, and "" if there are none."""

    transaction: Transaction
    history: History
    function: str
    is_hidden: bool
    """Whether the workflow's service hides its values from operators."""
    arguments: str
    progress: str
    result: str
    parent: str
    generation: int | None
    """How many times the workflow has continued as new; None once it has ended."""
    run: Run | None
    """None once it has ended, and for the workflows of DTM's clients."""
    journal: Sequence[Entry]


async def inspect(flows: Workflows, transaction: Transaction) -> Inspection:
    """Read a workflow's records, and build its history. Raises CoordinatorError."""
    with TRANSLATING_ERRORS:
        return await _inspect(flows, transaction)


async def _inspect(flows: Workflows, transaction: Transaction) -> Inspection:
    kv, gid = flows.deps.kv, transaction.gid
    call = workflows.call_of(transaction)
    state = await kv.get(workflows.run_key(call.service, gid)) if call else None
    run, now = workflows.run(state.value) if state else Run(""), flows.now()
    deadlines = {timer: now.unix_ms + due - now.steady_ms for timer, due in run.timers.items()}
    latest_arguments = await _text(kv, journals.arguments_key(gid))
    is_first_run = not latest_arguments  # `continue_as_new` drops the journal, but not older records
    found = Records(
        await workflows.steps(kv, gid) if is_first_run else (),
        await mailbox(kv, call.service, gid) if call and is_first_run else (),
        without_void(await journals.read_all(kv, gid)),
        await failures.read(kv, gid),
    )
    result = transaction.results.get(encoding.WORKFLOW) or await _text(
        kv, keys.result_key(gid, encoding.WORKFLOW)
    )
    return Inspection(
        transaction,
        build_history(found, deadlines, now.unix_ms, has_ended=transaction.status.is_final),
        function=call.function if call else next(iter(transaction.tags), ""),
        is_hidden=await is_hidden(flows, transaction),
        arguments=latest_arguments or (call.arguments if call else _dtm_payload(transaction)),
        progress=await _text(kv, journals.progress_key(gid)),
        result=result,
        parent=run.parent or await _text(kv, journals.parent_key(gid)),
        generation=run.generation if state else None,
        run=run if state else None,
        journal=found.entries,
    )


async def peek(flows: Workflows, gid: str) -> Transaction | None:
    """Return a transaction without catching up; None if it is missing or corrupt."""
    with suppress(Unreadable), TRANSLATING_ERRORS:
        stored = await records.read(flows.deps.kv, gid)
        return stored.transaction if stored else None
    return None


async def is_hidden(flows: Workflows, transaction: Transaction) -> bool:
    with TRANSLATING_ERRORS:
        if call := workflows.call_of(transaction):
            return await workflows.is_hidden(flows.deps.kv, call.service, call.function)
        is_tombstone = transaction.model == "workflow" and not transaction.tags  # the function name is gone
        return is_tombstone and await workflows.is_hidden(flows.deps.kv, transaction.service, None)


async def hides_payloads(flows: Workflows, service: str) -> bool:
    """Return whether a service hides any values. Its sagas may then have been begun with them."""
    with TRANSLATING_ERRORS:
        return await workflows.is_hidden(flows.deps.kv, service, None)


def without_values(workflow: Transaction) -> Transaction:
    """Return a workflow with its arguments removed and its rollback reason masked."""
    return replace(workflow, custom_data="", rollback_reason=workflow.rollback_reason and MASK)


async def for_operators(flows: Workflows, transaction: Transaction) -> Transaction:
    """Return a transaction as operators may see it."""
    return without_values(transaction) if await is_hidden(flows, transaction) else transaction


def _dtm_payload(transaction: Transaction) -> str:
    return as_text(transaction.branches[0].payload) if transaction.branches else ""


async def _text(kv: KV, key: str) -> str:
    item = await kv.get(key)
    return "" if item is None else item.value.decode(errors="replace")
