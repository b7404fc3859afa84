"""Converts a legacy workflow, which has no journal, and reads its existing records.

    quorumlog/tx/g/GID/outcome/BRANCH/OP         the outcome of a step, as in the workflows of DTM's clients
    quorumlog/tx/service/NAME/event/GID/EVENT    its mailbox: an event that was sent to it

These keys are left in place, and the journal's first entry, `converted`, refers to them. Only a worker can
turn them into entries (`quorumlog.workflows.migrations`). It fetches them with the `history` command.
"""

import json
from typing import Any, Final

from coordinator.storage import encoding, journals, keys, workflows
from coordinator.storage.kv import KV, Item, Write, combined, prefix_end
from coordinator.storage.records import Stored
from coordinator.transaction import Status, Transaction
from quorumlog._protocol.entries import Entry
from quorumlog._protocol.state import Run

RECEIVED: Final = b"{}"
"""Marks a mailbox event as consumed: the workflow received it, or timed out waiting for it."""


def conversion(stored: Stored, state: Item, unix_ms: int) -> Write:
    """Return the write that begins the journal of an unfinished workflow. `state` is its stored `Run`."""
    transaction = stored.transaction
    run, entries = converted(transaction, workflows.run(state.value), unix_ms)
    transaction.has_journal = True
    puts = {
        state.key: workflows.encode_run(run),
        journals.chunk_key(transaction.gid, 0): encoding.encode([*map(Entry.to_json, entries)]),
    }
    return combined([Write({state.key: state.revision}, puts), stored.update()])


def converted(transaction: Transaction, run: Run, unix_ms: int) -> tuple[Run, list[Entry]]:
    """Return the state of a workflow after its conversion, and the first entries of its journal."""
    call, is_aborting = workflows.call_of(transaction), transaction.status is Status.ABORTING
    entries = [Entry("converted", at=unix_ms, start=run.starts)]
    if is_aborting:
        entries.append(Entry("cancel", data=transaction.rollback_reason))
    function = run.function or (call.function if call else "")
    run = run._replace(has_journal=True, length=len(entries), is_aborting=is_aborting, function=function)
    return run, entries


async def history(kv: KV, service: str, gid: str) -> list[dict[str, Any]]:
    """Return a workflow's pre-conversion records for its worker: its steps, then its mailbox."""
    steps = [
        {
            "branch": key.branch_id,
            "op": key.op,
            "kind": outcome.kind,
            "name": outcome.name,
            "status": outcome.status.value,
            "data": outcome.data,
            "unsure": outcome.is_unsure,
            "undo": outcome.undo,
            "began": outcome.began_unix_ms,
            "ended": outcome.ended_unix_ms,
            "revision": revision,
        }
        for key, outcome, revision in await workflows.steps(kv, gid)
    ]
    events = await mailbox(kv, service, gid)
    return [*steps, *({"kind": "sent", "name": name, "data": data} for name, data in events)]


async def mailbox(kv: KV, service: str, gid: str) -> list[tuple[str, str]]:
    """Return the names and data of the events in a workflow's mailbox that it has not received, in order."""
    prefix = workflows.event_key(service, gid, "")
    return [
        (keys.unescape(item.key.removeprefix(prefix)), encoding.decode(item.value)["data"])
        for item in sorted(await kv.range(prefix, prefix_end(prefix)), key=lambda item: item.revision)
        if item.value != RECEIVED
    ]


async def digest_in_mailbox(kv: KV, service: str, gid: str, name: str) -> bytes | None:
    """Return the digest of an event that was sent to a workflow's mailbox; None if none was."""
    item = await kv.get(workflows.event_key(service, gid, name))
    if item is None:
        return None
    if item.value != RECEIVED:
        return journals.event_digest(encoding.decode(item.value)["data"])
    for _, outcome, _ in await workflows.steps(kv, gid):
        if (outcome.kind, outcome.name) == ("event", name) and outcome.data != "[]":
            return journals.event_digest(json.dumps(json.loads(outcome.data)[0]))
    return None
