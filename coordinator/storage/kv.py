"""The five-method key-value interface that the coordinator needs.

`store_kv.py` implements it on the store of this process, and the package `etcd` on an etcd cluster.

Implementations must keep the change feed (`KV.follow`) and reads consistent. When a call returns, subscribers
have received every change up to the revision that the call observed: that of its write, of the change that
failed its condition, of the value it read, or the one `catch_up` waited for. Reads never lag the feed either.
The coordinator combines reads with state built from the feed, so a lagging feed would make it miss a workflow
that it just created, or conclude that its own registration was lost. The only exception is a feed that has
reported lost changes.
"""

from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple, Protocol


class Item(NamedTuple):
    key: str
    value: bytes
    revision: int
    """The revision of the write that set this value."""


class Change(NamedTuple):
    key: str
    value: bytes | None
    """None if the key was deleted."""
    revision: int


@dataclass(slots=True)  # `frozen` would make construction three times as slow
class Write:
    """An atomic, conditional batch of changes."""

    conditions: Mapping[str, int] = field(default_factory=dict)
    """The expected revision of the current value of each key; 0 if the key must not exist."""
    puts: Mapping[str, bytes] = field(default_factory=dict)
    deletes: Sequence[str] = ()
    deleted_ranges: Sequence[tuple[str, str]] = ()
    """All keys in [start, end)."""
    is_periodic: bool = False
    """A batching hint: the write is triggered by a timer, so no follow-up write is expected."""
    needs_own_revision: bool = False
    """Whether the write needs a unique revision. Otherwise it may share a revision with concurrent writes,
    provided that none changes a key that another compares or changes."""
    record_keys: Sequence[str] | None = None
    """If the write finishes a workflow: the keys that it may have, so that packing needs no range read."""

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
    """The store did not respond in time: there is no quorum, or an election took too long."""

    def __init__(self, text: str, *, may_be_applied: bool) -> None:
        super().__init__(text)
        self.may_be_applied = may_be_applied
        """Whether the failed write may have been applied, or may still be."""


type Receiver = Callable[[Sequence[Change] | None], None]
"""Receives changes in their order. None means that some were lost: read the state again."""

type Writer = Callable[[Write], Awaitable[int | None]]
"""Applies a write, and returns its revision; None if a condition did not hold."""

type DeleteRange = Callable[[str, str], Awaitable[None]]
"""Deletes the keys in [start, end) unconditionally, even in a store that is too full for any `Write`. Raises
KVUnavailable."""


class KV(Protocol):
    """A replicated key-value store. All methods may raise KVUnavailable."""

    async def catch_up(self) -> None:
        """Wait until this node has everything that any node acknowledged before the call."""
        ...

    async def get(self, key: str) -> Item | None:
        """Read a key from the local copy. Call `catch_up` first if a stale value is not acceptable."""
        ...

    async def range(self, start: str, end: str, *, limit: int = 0, backwards: bool = False) -> list[Item]:
        """Read the keys in [start, end) from the local copy, in order, or in reverse order if `backwards`. A
        nonzero `limit` caps their number.
        """
        ...

    async def write(self, write: Write) -> int | None:
        """Apply a write and return its revision; None if a condition did not hold."""
        ...

    def follow(self, prefix: str, receive: Receiver, ignored: Sequence[str] = ()) -> Callable[[], None]:
        """Pass every change under `prefix` to `receive` as soon as this node has it. Changes under the
        `ignored` prefixes may be omitted. Returns a function that unsubscribes."""
        ...


def prefix_end(prefix: str) -> str:
    """Return the end of the range of all keys with this prefix."""
    return prefix[:-1] + chr(ord(prefix[-1]) + 1)
