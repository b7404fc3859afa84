"""Reads how the workflows have ended that another one waits for. `machine.py` appends that to its journal."""

from __future__ import annotations

from typing import Final

from coordinator.storage import records, workflows
from coordinator.storage.children import parent_of
from coordinator.storage.kv import KV
from coordinator.transaction import Status
from coordinator.workflows.index import Index
from coordinator.workflows.workflow import Workflow
from quorumlog._protocol.machine import ChildEnd

ENDS_BYTES_MAX: Final = 400_000
"""About how much one write appends. The owner learns of the other ends by itself."""


async def read_ends(kv: KV, index: Index, parent: Workflow) -> list[ChildEnd]:
    """Return the ends that steps of a workflow wait for. They are final, so no write depends on them."""
    ends: list[ChildEnd] = []
    size = 0
    for gid, step in parent.run.awaited.items():
        stored = await records.read(kv, gid) if step and not index.find(gid) else None
        if stored is None or not stored.transaction.status.is_final:
            continue
        child = stored.transaction
        if child.service != parent.service and await parent_of(kv, gid) != parent.gid:
            continue  # its result is not for this service to see
        has_succeeded = child.status is Status.SUCCEED
        text = await workflows.result(kv, stored) if has_succeeded else child.outcome().reported_reason
        size += len(text) + 200
        if child.model != "workflow" or (has_succeeded and not text) or (ends and size > ENDS_BYTES_MAX):
            continue
        ends.append(
            ChildEnd.of(
                child.finished_unix_ms,
                gid,
                child.status,
                text,
                is_stopped=child.is_stopped,
                may_be_committed=child.may_be_committed,
            )
        )
    return ends
