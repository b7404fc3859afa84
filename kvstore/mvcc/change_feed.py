"""Delivers applied changes to subscribers in this process: in order, without gaps, and exactly once.

    store.feed.follow(prefix, receive)      changes to the keys under `prefix`
    store.feed.follow_groups(receive)       all raw records, used by watches (kvstore.watch)

Every change that a command writes with `Overlay.change` appears in the feed automatically.

A subscriber is called on the loop's thread, right after a group of commands was applied, so anything it reads
then is at least as new as the changes it received. It must be quick and must not raise. Without subscribers,
the feed costs one comparison per group.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from types import MappingProxyType
from typing import Any, AnyStr, NamedTuple

from kvstore import accelerated
from kvstore.key_ranges import prefix_range
from kvstore.mvcc.keys import (
    EVENT,
    EVENT_HEAD_BYTES,
    EVENT_PUT,
    HEADER_BYTES,
    event_payload,
    key_of_event,
    request_span,
    unpack_revision,
)
from kvstore.mvcc.range_tombstones import RangeTombstone, overlapping


class KeyChange[AnyStr: (bytes, str)](NamedTuple):
    """One change to a key."""

    key: AnyStr
    value: bytes | None
    """None if the key was deleted."""
    revision: int


class AppliedGroup(NamedTuple):
    """A group of commands that were applied together."""

    after: int
    """The store's revision before the group."""
    revision: int
    """The store's revision after the group."""
    records: Mapping[bytes, bytes | None]
    """The group's events, among other records (kvstore.mvcc.keys). Use only the events: records also written
    by an earlier group in the same batch are missing."""
    size_bytes: int
    """The approximate size of the values in `records`."""
    range_tombstones: Sequence[RangeTombstone]
    """Large deletes. Their events are not in `records`, and must be read from history."""
    previous: Mapping[bytes, bytes] = MappingProxyType({})
    """Previous versions for some of the events, keyed by `r` record. History has all of them."""

    def events(self) -> Iterator[tuple[bytes, bytes]]:
        """Yield the `r` records among `records`, in their order."""
        for record, event in self.records.items():
            if event is not None and record[:1] == EVENT:
                yield record, event


type Receiver[AnyStr: (bytes, str)] = Callable[[Sequence[KeyChange[AnyStr]] | None], None]
"""Receives changes in order. None stands for changes under the prefix that cannot be listed: a large delete,
or an installed snapshot. The subscriber must then reread everything."""

type GroupReceiver = Callable[[AppliedGroup | None], None]
"""Receives all groups in order. None means that a snapshot has replaced the state."""


class Feed:
    """Publishes each applied group of commands to its subscribers."""

    def __init__(self) -> None:
        self.subscribers: list[GroupReceiver] = []
        self.previous_wanted = 0
        """The number of watches that need `AppliedGroup.previous`, which costs a read for each change."""

    def follow(
        self, prefix: AnyStr, receive: Receiver[AnyStr], ignored: Sequence[AnyStr] = ()
    ) -> Callable[[], None]:
        """Subscribe `receive` to changes to keys under `prefix`, except those under an `ignored` prefix.
        Return a function that unsubscribes.

        If `prefix` is a str, the keys are too, and non-ASCII keys are left out.
        """
        as_text, wanted, unwanted = isinstance(prefix, str), _bytes(prefix), tuple(map(_bytes, ignored))
        start, stop = request_span(*prefix_range(wanted)).latest()

        def select(group: AppliedGroup | None) -> None:
            if group is None or overlapping(group.range_tombstones, start, stop):
                receive(None)
                return
            if changes := _changes(group, wanted, unwanted, as_text=as_text):
                receive(changes)

        return self.follow_groups(select)

    def follow_groups(self, receive: GroupReceiver) -> Callable[[], None]:
        """Subscribe `receive` to all groups. Return a function that unsubscribes."""
        self.subscribers.append(receive)
        return lambda: self.subscribers.remove(receive)

    def publish(self, group: AppliedGroup | None) -> None:
        """Deliver an applied group to all subscribers, or None if a snapshot has replaced the state."""
        for receive in tuple(self.subscribers):
            receive(group)


def _bytes(key: str | bytes) -> bytes:
    return key.encode() if isinstance(key, str) else key


def _changes(
    group: AppliedGroup, prefix: bytes, ignored: tuple[bytes, ...], *, as_text: bool
) -> list[KeyChange[Any]]:
    """Return the changes to keys under `prefix`, except those under an `ignored` prefix.

    A busy coordinator makes thousands of changes a second, so compiled code is used if available.
    """
    if accelerated.routines is not None:
        return accelerated.routines.changes(group.records, prefix, ignored, KeyChange, as_text)
    changes = [
        _change(record, event)
        for record, event in group.events()
        if event.startswith(prefix, EVENT_HEAD_BYTES) and not event.startswith(ignored, EVENT_HEAD_BYTES)
    ]
    if as_text:
        return [KeyChange(key.decode(), value, revision) for key, value, revision in changes if key.isascii()]
    return changes


def _change(record: bytes, event: bytes) -> KeyChange[bytes]:
    key = key_of_event(event)
    value = event_payload(event, key)[HEADER_BYTES:] if event[0] == EVENT_PUT else None
    return KeyChange(key, value, unpack_revision(record, len(EVENT))[0])
