"""Tells parts of this process what was applied, as it happens: in order, complete, each change once.

    store.feed.follow(prefix, receive)      the changes of keys that begin with `prefix`
    store.feed.follow_groups(receive)       everything, as the store wrote it: for watches (kvstore.watch)

Nobody has to report a change: whatever a command writes with `Overlay.change` is in the feed.

A follower is called on the loop's thread, right after a group of commands became the state, so whatever it
reads then is at least as new as what it was told. It must be quick and must not raise. While there is no
follower, a group costs one comparison.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import NamedTuple, TypeAlias

from kvstore.key_ranges import prefix_range
from kvstore.mvcc.keys import (
    EVENT,
    EVENT_HEAD_BYTES,
    EVENT_PUT,
    HEADER_BYTES,
    key_of_event,
    request_span,
    stored_of_event,
    unpack_revision,
)
from kvstore.mvcc.range_tombstones import RangeTombstone, overlapping
from kvstore.mvcc.txn import compiled


class KeyChange(NamedTuple):
    """What a command did to a key."""

    key: bytes
    value: bytes | None
    """None: it was deleted."""
    revision: int


class AppliedGroup(NamedTuple):
    """Commands that became part of the state together."""

    after: int
    """The revision before them."""
    revision: int
    """The revision of the last one."""
    records: Mapping[bytes, bytes | None]
    """What went to LevelDB (kvstore.mvcc.keys)."""
    size_bytes: int
    """The approximate size of the values in `records`."""
    range_tombstones: Sequence[RangeTombstone]
    """Large deletes. Their events are not among `records`: only history has them all."""

    def events(self) -> Iterator[tuple[bytes, bytes]]:
        """Yield the `r` records among `records`, in their order."""
        for record, event in self.records.items():
            if event is not None and record[:1] == EVENT:
                yield record, event


Receiver: TypeAlias = Callable[[Sequence[KeyChange] | None], None]
"""Takes changes in order. None stands for changes below the prefix that cannot be listed: a large delete, or
a switch to another state. The follower must read everything again."""

GroupReceiver: TypeAlias = Callable[[AppliedGroup | None], None]
"""Takes all groups in order. None: another state has taken the place of the one that was followed."""


class Feed:
    """The followers of one store."""

    def __init__(self) -> None:
        self.followers: list[GroupReceiver] = []

    def follow(self, prefix: bytes, receive: Receiver, ignored: tuple[bytes, ...] = ()) -> Callable[[], None]:
        """Tell `receive` of all changes of keys that begin with `prefix`, but with none of the prefixes
        `ignored`. Call the result to end that."""
        start, stop = request_span(*prefix_range(prefix)).latest()

        def select(group: AppliedGroup | None) -> None:
            if group is None or overlapping(group.range_tombstones, start, stop):
                receive(None)
                return
            if changes := _changes(group, prefix, ignored):
                receive(changes)

        return self.follow_groups(select)

    def follow_groups(self, receive: GroupReceiver) -> Callable[[], None]:
        """Tell `receive` of all groups. Call the result to end that."""
        self.followers.append(receive)
        return lambda: self.followers.remove(receive)

    def publish(self, group: AppliedGroup | None) -> None:
        """Report a group that was applied, or that another state has taken the place of this one."""
        for receive in tuple(self.followers):
            receive(group)


def _changes(group: AppliedGroup, prefix: bytes, ignored: tuple[bytes, ...]) -> list[KeyChange]:
    """Return the changes of keys that begin with `prefix`, but with none of the prefixes `ignored`.

    A busy coordinator makes many thousands a second, so compiled code finds them where it can.
    """
    if compiled is not None:
        return compiled.changes(group.records, prefix, ignored, KeyChange)  # type: ignore[no-any-return]
    return [
        _change(record, event)
        for record, event in group.events()
        if event.startswith(prefix, EVENT_HEAD_BYTES) and not event.startswith(ignored, EVENT_HEAD_BYTES)
    ]


def _change(record: bytes, event: bytes) -> KeyChange:
    key = key_of_event(event)
    value = stored_of_event(event, key)[HEADER_BYTES:] if event[0] == EVENT_PUT else None
    return KeyChange(key, value, unpack_revision(record, len(EVENT))[0])
