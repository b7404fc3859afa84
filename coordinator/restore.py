"""Prepares the transactions in a backup for being resumed.

The original cluster went on after the backup, and may have made any call that was still to come. Making it
again is harmless. But a saga that is rolled back compensates only the steps that it knows to have begun, and
would leave the others done. So their actions are recorded as lost: they may have been made.

What the original cluster has decided is not known either. A participant's barrier rejects the opposite
decision, and the transaction then needs attention (`coordinator.execution.outcomes`).
"""

from __future__ import annotations

import asyncio
import logging
from typing import Final

from coordinator.errors import Unreadable
from coordinator.storage import encoding, keys, records
from coordinator.storage.kv import KV, Write, prefix_end, together
from coordinator.transaction import Call, CallKey, CallStatus, Result, Status

logger = logging.getLogger(__name__)

BATCH: Final = 64
"""How many transactions are written concurrently."""


async def record_possible_calls(kv: KV, format_revision: int) -> None:
    """Record the remaining actions of all running sagas as lost. This is idempotent, and changes nothing once
    the key `format` has another revision, which means that the transactions have been resumed."""
    first = keys.status_prefix(Status.SUBMITTED)
    end, is_paused = prefix_end(first), Write({keys.FORMAT: format_revision})
    while items := await kv.range(first, end, limit=BATCH):
        await asyncio.gather(*(_record(kv, keys.gid_of(item.key), is_paused) for item in items))
        first = items[-1].key + "\0"


async def _record(kv: KV, gid: str, condition: Write) -> None:
    try:
        stored = await records.read(kv, gid)
    except (encoding.UnknownVersion, Unreadable):
        logger.warning("transaction %s cannot be read: if it is rolled back, check its later steps", gid)
        return
    if stored is None or stored.transaction.model != "saga":
        return
    transaction = stored.transaction
    actions = [CallKey(each.branch_id, "action") for each in transaction.branches if "action" in each.urls]
    unmade = [key for key in actions if not (transaction.call(key).was_made or transaction.is_done(key))]
    for key in unmade:
        transaction.calls[key] = Call(CallStatus.PREPARED, attempts=1, last_result=Result.LOST)
    if unmade:
        await kv.write(together([condition, stored.update()]))
