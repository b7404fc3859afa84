"""Stores a workflow in the form that has no journal, as old stores have it."""

from coordinator.models.workflow import NEVER
from coordinator.storage import encoding, workflows
from coordinator.storage.kv import Write, combined
from coordinator.storage.records import Stored
from coordinator.transaction import CallKey, Transaction
from quorumlog._protocol.state import Run


async def store_without_journal(coordinator, new: Transaction, outcomes=None, **mailbox: str) -> None:
    """With `outcomes`, even with none, a worker that is gone has had it. `mailbox` has events as JSON."""
    gid = new.gid
    new.due, new.created_unix_ms = NEVER, coordinator.now_unix_ms()
    new.updated_unix_ms = new.created_unix_ms
    run = Run("", 0, function=workflows.call_of(new).function) if outcomes is None else Run("gone", 1)
    puts = {workflows.run_key(new.service, gid): workflows.encode_run(run)}
    for number, outcome in enumerate(outcomes or (), 1):
        puts |= await workflows.outcome_puts(coordinator.kv, gid, CallKey(f"{number:02}", "action"), outcome)
    for name, data in mailbox.items():
        puts[workflows.event_key(new.service, gid, name)] = encoding.encode({"data": data})
    await coordinator.kv.write(combined([Stored(new).update(), Write(puts=puts)]))
