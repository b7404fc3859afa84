"""Batches many small, independent writes, such as the removals of old transactions.

A busy coordinator has a thousand of them a second, on top of its other work. So they are combined into
groups, and several groups are in flight at a time.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from coordinator.execution.calls import Epoch
from coordinator.storage.keys import REGISTRY
from coordinator.storage.kv import KV, Write, together

OPERATIONS_MAX: Final = 64
"""The size limit of a group. The store is fastest with txns up to this size, and etcd accepts 128
operations."""


async def write_all(writes: Iterable[Write], kv: KV, epoch: Epoch) -> None:
    """Apply each write whose conditions hold. None is applied if this executor has been fenced."""
    await asyncio.gather(*(_write(group, kv, epoch) for group in _groups(writes)))


async def _write(group: Sequence[Write], kv: KV, epoch: Epoch) -> None:
    condition = Write({REGISTRY: epoch.revision})
    if await kv.write(together([condition, *group])) is None and len(group) > 1:
        for write in group:  # one failed condition must not block the other writes
            await _write([write], kv, epoch)


def _groups(writes: Iterable[Write]) -> Iterator[Sequence[Write]]:
    group: list[Write] = []
    size = 0
    for write in writes:
        if group and size + write.operations > OPERATIONS_MAX:
            yield group
            group, size = [], 0
        group.append(write)
        size += write.operations
    if group:
        yield group
