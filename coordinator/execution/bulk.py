"""Batches many small, independent writes, such as the removals of old transactions.

A busy coordinator makes a thousand such writes per second, on top of its other work. They are therefore
combined into groups, each written as one store transaction (txn), and the groups are written concurrently.
"""

import asyncio
from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from coordinator.execution.membership import Epoch
from coordinator.storage.keys import REGISTRY
from coordinator.storage.kv import KV, KVUnavailable, Write, combined

OPERATIONS_MAX: Final = 64
"""The size limit of a group. The store is fastest with txns up to this size, and etcd accepts 128
operations."""
VALUES_BYTES_MAX: Final = 64 << 10
"""The maximum total size of the values in a group, which is well below the store's request size limit. A
write that exceeds it is sent in a txn of its own."""


async def write_all(writes: Iterable[Write], kv: KV, epoch: Epoch | None) -> list[Write]:
    """Apply each write whose conditions hold. No write is applied if the executor of `epoch` has been fenced.

    Returns the writes that the store rejected even though it was available, such as oversized ones. A
    rejected write does not prevent the others from being applied.
    """
    rejected = await asyncio.gather(*(_write(group, kv, epoch) for group in groups(writes)))
    return [write for group_rejected in rejected for write in group_rejected]


async def try_write(writes: Iterable[Write], kv: KV, epoch: Epoch | None) -> bool | None:
    """Apply writes in one txn, and return whether their conditions held. Return None if the store is
    available but rejected the txn."""
    fence = Write({REGISTRY: epoch.revision} if epoch else {})
    try:
        return await kv.write(combined([fence, *writes])) is not None
    except KVUnavailable as error:
        if error.may_be_applied:
            raise
        await kv.catch_up()  # raises during an outage
        return None


async def _write(group: Sequence[Write], kv: KV, epoch: Epoch | None) -> Sequence[Write]:
    is_applied = await try_write(group, kv, epoch)
    if is_applied or len(group) == 1:
        return group if is_applied is None else ()
    return [rejected for write in group for rejected in await _write([write], kv, epoch)]


def groups(writes: Iterable[Write]) -> Iterator[Sequence[Write]]:
    """Split writes, in order, into groups that are small enough to be combined."""
    group: list[Write] = []
    operations = size = 0
    for write in (write for write in writes if write.operations):
        own_size = sum(map(len, write.puts.values()))
        own_operations = max(write.operations, len(write.conditions))  # etcd limits both
        if group and (operations + own_operations > OPERATIONS_MAX or size + own_size > VALUES_BYTES_MAX):
            yield group
            group, operations, size = [], 0, 0
        group.append(write)
        operations += own_operations
        size += own_size
    if group:
        yield group
