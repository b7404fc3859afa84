"""Carries out many small writes that have nothing to do with each other.

A busy coordinator has a thousand of them a second, beside all other work. So they travel in groups, and
several groups are under way at a time.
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
    """Carry out those whose conditions hold, as long as the epoch is not lost."""
    await asyncio.gather(*(_write(group, kv, epoch) for group in _groups(writes)))


async def _write(group: Sequence[Write], kv: KV, epoch: Epoch) -> None:
    condition = Write({REGISTRY: epoch.revision})
    if await kv.write(together([condition, *group])) is None and len(group) > 1:
        for write in group:  # a condition does not hold, which concerns only one of them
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
