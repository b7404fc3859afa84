"""The interface to a key-value store that the coordinator needs: five methods.

`store_kv.py` implements it on the store of this process, and the package `etcd` on an etcd cluster.

**The feed comes first.** When a call returns, the followers have received every change up to the revision
that it has seen: that of a write, of the change that made a condition fail, of a value that was read, or of
whatever `catch_up` waited for. Reads are not behind the feed either. The coordinator mixes what it reads with
what it has learned from the feed. If the feed lagged, it would deny a workflow that it has just created, or
take its own registration for lost. The only exception is a feed that has reported lost changes.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple, Protocol, TypeAlias


class Item(NamedTuple):
    """A key with its newest value."""

    key: str
    value: bytes
    revision: int
    """The revision of the write that set this value."""


class Change(NamedTuple):
    """A change of a key by a write."""

    key: str
    value: bytes | None
    """None if the key was deleted."""
    revision: int


@dataclass(slots=True)  # `frozen` would take three times as long to make one
class Write:
    """An atomic, conditional batch of changes."""

    conditions: Mapping[str, int] = field(default_factory=dict)
    """The expected revision of the current value of each key; 0 if the key must not exist."""
    puts: Mapping[str, bytes] = field(default_factory=dict)
    deletes: Sequence[str] = ()
    deleted_ranges: Sequence[tuple[str, str]] = ()
    """All keys in [start, end)."""
    is_periodic: bool = False
    """A hint for batching: a timer causes this write, so its caller will not write again right after it."""
    needs_own_revision: bool = False
    """Whether its revision must order it among all writes. Otherwise it may share one with concurrent writes,
    if none changes a key that another compares or changes."""

    @property
    def operations(self) -> int:
        """The number of changes, which etcd limits."""
        return len(self.puts) + len(self.deletes) + len(self.deleted_ranges)


def combined(writes: Iterable[Write]) -> Write:
    """Combine writes that concern different keys."""
    conditions: dict[str, int] = {}
    puts: dict[str, bytes] = {}
    deletes: list[str] = []
    deleted_ranges: list[tuple[str, str]] = []
    needs_own_revision = False
    for write in writes:
        conditions.update(write.conditions)
        puts.update(write.puts)
        deletes += write.deletes
        deleted_ranges += write.deleted_ranges
        needs_own_revision |= write.needs_own_revision
    return Write(conditions, puts, deletes, deleted_ranges, needs_own_revision=needs_own_revision)


class KVUnavailable(Exception):
    """The store did not answer in time: there is no majority, or an election took too long."""

    def __init__(self, text: str, *, may_be_applied: bool) -> None:
        super().__init__(text)
        self.may_be_applied = may_be_applied
        """Whether the failed write may have been applied, or may still be."""


Receiver: TypeAlias = Callable[[Sequence[Change] | None], None]
"""Receives changes in their order. None means that some were lost: read the state again."""

Writer: TypeAlias = Callable[[Write], Awaitable[int | None]]
"""Applies a write, and returns its revision; None if a condition did not hold."""

DeleteRange: TypeAlias = Callable[[str, str], Awaitable[None]]
"""Deletes the keys in [start, end) unconditionally, even in a store that is too full for any `Write`. Raises
KVUnavailable."""


class KV(Protocol):
    """A replicated key-value store. All methods may raise KVUnavailable."""

    async def catch_up(self) -> None:
        """Wait until this node has everything that any node acknowledged before the call."""
        ...

    async def get(self, key: str) -> Item | None:
        """Return a key as this node has it. Call `catch_up` first if an older value would be wrong."""
        ...

    async def range(self, start: str, end: str, *, limit: int = 0, backwards: bool = False) -> list[Item]:
        """Return the keys in [start, end) in order, as this node has them, and at most `limit` if given.

        `backwards`: begin with the last one.
        """
        ...

    async def write(self, write: Write) -> int | None:
        """Carry out a write and return its revision; None if a condition did not hold."""
        ...

    def follow(self, prefix: str, receive: Receiver, ignored: Sequence[str] = ()) -> Callable[[], None]:
        """Report every change below `prefix` to `receive`, as soon as this node has it. Those below
        the prefixes `ignored` may be left out. Call the returned function to stop."""
        ...


def prefix_end(prefix: str) -> str:
    """Return the end of the range of all keys with this prefix."""
    return prefix[:-1] + chr(ord(prefix[-1]) + 1)
