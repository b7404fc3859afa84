"""Turns writes into txns that etcd accepts. Pure functions.

A txn puts the marker, and has a nested txn for each write, so that each has its own conditions.

etcd limits the *width* of a txn: the number of its conditions or its operations, whichever is larger. A
nested txn may be as wide as the ones around it leave room for. So a write with too many operations still
fits, and is still atomic, if they are nested once more.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Final

from coordinator.storage.keys import MARKER
from coordinator.storage.kv import Write
from kvstore.client import Compare, Delete, Operation, Put, Txn

WIDTH_MAX: Final = 128
"""The default of etcd's --max-txn-ops."""
GROUP_WRITES_MAX: Final = 31
"""With the marker, they leave 96 of the width for each write."""
GROUP_BYTES_MAX: Final = 256 << 10
"""Far below the 1.5 MiB of etcd's --max-request-bytes. A larger write is sent alone, so that etcd refuses
none but itself."""
CHUNK_OPERATIONS: Final = 24
"""How many operations of a very wide write are nested together. It leaves room for 102 such chunks, or
conditions."""

PUT_MARKER: Final = Put(MARKER)


@dataclass(slots=True)
class _Group:
    """Writes that share a txn, and so a revision. None changes a key that another compares or changes."""

    positions: list[int] = field(default_factory=list)
    compared: set[str] = field(default_factory=set)
    changed: set[str] = field(default_factory=set)
    size_bytes: int = 0


def groups(writes: Iterable[Write]) -> list[list[int]]:
    """Divide concurrent writes among txns. Return the positions of the writes of each."""
    alone: list[list[int]] = []
    shared: list[_Group] = []
    for position, write in enumerate(writes):
        if (
            write.needs_own_revision
            or write.deleted_ranges
            or _width(write) > WIDTH_MAX - GROUP_WRITES_MAX - 1
        ):
            alone.append([position])
            continue
        changed = {*write.puts, *write.deletes}
        size_bytes = sum(map(len, (*write.conditions, *changed, *write.puts.values())))
        if not (shared and _fits(shared[-1], write, changed, size_bytes)):
            shared.append(_Group())
        group = shared[-1]
        group.positions.append(position)
        group.compared.update(write.conditions)
        group.changed |= changed
        group.size_bytes += size_bytes
    return [group.positions for group in shared] + alone


def _fits(group: _Group, write: Write, changed: set[str], size_bytes: int) -> bool:
    return (
        len(group.positions) < GROUP_WRITES_MAX
        and group.size_bytes + size_bytes <= GROUP_BYTES_MAX
        and group.changed.isdisjoint(changed)
        and group.changed.isdisjoint(write.conditions)
        and group.compared.isdisjoint(changed)
    )


def _width(write: Write) -> int:
    return max(len(write.conditions), write.operations)


def txn_of(group: Sequence[Write]) -> Txn:
    """Return the txn of one group. Its first responses are those of the writes."""
    room = WIDTH_MAX - len(group) - 1
    return Txn(success=(*(_nested(write, room) for write in group), PUT_MARKER))


def _nested(write: Write, room: int) -> Txn:
    conditions = tuple(Compare("MOD", key, "=", revision) for key, revision in write.conditions.items())
    operations: tuple[Operation, ...] = (
        *(Put(key, value) for key, value in write.puts.items()),
        *(Delete(key) for key in write.deletes),
        *(Delete(start, end) for start, end in write.deleted_ranges),
    )
    if len(operations) > room:
        starts = range(0, len(operations), CHUNK_OPERATIONS)
        operations = tuple(Txn(success=operations[start : start + CHUNK_OPERATIONS]) for start in starts)
    return Txn(conditions, operations)
