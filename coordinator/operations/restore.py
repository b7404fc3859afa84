"""Prepares the transactions of a restored backup for resumption.

The original cluster kept running after the backup, and may have made any pending call. Repeating a call is
harmless, but a saga's rollback compensates only the steps known to have started. The remaining actions are
therefore recorded as lost, meaning that they may have run.

The original cluster's decisions are also unknown. A participant's barrier rejects the opposite decision, and
the transaction then needs attention (`coordinator.execution.outcomes`).

A rollback cannot undo later TCC or XA branches, a saga's follow-up calls, or a workflow's later steps. Such
transactions are marked as possibly committed, even if they roll back.

Only a workflow's worker can query its barriers, so workflows are put on hold (`quorumlog._protocol.holds`).
"""

import asyncio
import logging
from collections.abc import Sequence
from typing import Final

from coordinator.errors import Unreadable
from coordinator.storage import encoding, keys, records, workflows
from coordinator.storage.format_record import Restore
from coordinator.storage.kv import KV, Write, combined, prefix_end
from coordinator.transaction import TWO_PHASE, Call, CallKey, CallStatus, Effects, Result, Status, Transaction
from quorumlog._protocol import holds

logger = logging.getLogger(__name__)

REDELIVERY_S: Final = 8 * 86_400
"""For this long after a restore, a new transaction may repeat a lost one. With default retention, the lost id
would have expired by then."""
BATCH: Final = 64


async def prepare(kv: KV, format_revision: int) -> None:
    """Record the remaining actions of all running sagas as lost, and put all workflows on hold. This is
    idempotent, and has no effect once the `format` key's revision changes, which happens on resume."""
    still_paused = Write({keys.FORMAT: format_revision})
    for index in keys.UNFINISHED:
        first, end = index, prefix_end(index)
        while items := await kv.range(first, end, limit=BATCH):
            await asyncio.gather(*(_prepare(kv, keys.gid_of(item.key), still_paused) for item in items))
            first = items[-1].key + "\0"


async def describe(kv: KV, newest: Sequence[Transaction], previous: Restore, now_unix_ms: int) -> Restore:
    """Return the record of the restore that is being resumed. `newest` holds the backup's last transaction,
    if any.

    If the previous restore was recent, the period of lost writes is extended to cover it too, since an outbox
    relay may not have run between the two restores.
    """
    clock = await kv.get(keys.CLOCK_UNIX)
    times = [encoding.decode(clock.value) if clock else 0, *(each.created_unix_ms for each in newest)]
    now_s, lost_since_s = now_unix_ms // 1000, max(times) // 1000
    if previous.unix_s and previous.unix_s > now_s - REDELIVERY_S:
        lost_since_s = min(lost_since_s, previous.lost_since_unix_s)
    return Restore(max(now_s, previous.unix_s + 1, lost_since_s + 1), lost_since_s)


async def _prepare(kv: KV, gid: str, condition: Write) -> None:
    try:
        stored = await records.read(kv, gid)
        if stored is None:
            return
        transaction = stored.transaction
        if call := workflows.call_of(transaction):
            await _put_on_hold(kv, workflows.run_key(call.service, gid), transaction.status, condition)
        has_lost_calls = _record_possible_calls(transaction)
        if _may_have_unknown_work(transaction):
            transaction.effects = Effects.UNEXPECTED
        if has_lost_calls or transaction.effects:
            await kv.write(combined([condition, stored.update()]))
    except encoding.UnknownVersion, Unreadable:
        logger.warning("transaction %s cannot be read: if it is rolled back, check its later steps", gid)


async def _put_on_hold(kv: KV, key: str, status: Status, condition: Write) -> None:
    if item := await kv.get(key):
        held = holds.impose(workflows.run(item.value), is_aborting=status is Status.ABORTING)
        await kv.write(combined([condition, Write({key: item.revision}, {key: workflows.encode_run(held)})]))


def _record_possible_calls(transaction: Transaction) -> bool:
    """Record the remaining actions of a running saga as lost. Return whether there are any."""
    if transaction.model != "saga" or transaction.status is not Status.SUBMITTED:
        return False
    actions = [CallKey(each.branch_id, "action") for each in transaction.branches if "action" in each.urls]
    untried = [key for key in actions if not (transaction.call(key).was_made or transaction.is_done(key))]
    for key in untried:
        transaction.calls[key] = Call(CallStatus.PREPARED, attempts=1, last_result=Result.LOST)
    return bool(untried)


def _may_have_unknown_work(transaction: Transaction) -> bool:
    """Return whether the original cluster may have done work that a rollback would not compensate."""
    if transaction.model in TWO_PHASE:
        return transaction.status is Status.PREPARED
    has_follow_ups = any("then" in branch.urls for branch in transaction.branches)
    return transaction.status is Status.SUBMITTED and (transaction.model == "workflow" or has_follow_ups)
