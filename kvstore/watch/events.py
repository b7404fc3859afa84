"""Encodes changes as watch events, and splits a watch's events into replies.

An event goes to a thousand watches as the same bytes: a serialized `WatchResponse` with that event alone.
Concatenating several of these gives a valid larger response, because protobuf merges messages.
"""

from collections.abc import Callable
from typing import NamedTuple

from kvstore import accelerated
from kvstore.mvcc.keys import (
    EVENT,
    EVENT_HEAD_BYTES,
    EVENT_PUT,
    event_payload,
    key_of_event,
    unpack_header,
    unpack_revision,
)
from kvstore.mvcc.ranges import fill_kv
from kvstore.pb.kv_pb2 import Event as EventMessage
from kvstore.pb.rpc_pb2 import WatchResponse

PreviousLookup = Callable[[bytes, int], bytes | None]
"""Returns the stored header and value of a key just before a revision, or None."""


class Event:
    """A change of one key."""

    __slots__ = ("_plain", "_previous", "_record", "is_put", "key", "revision")

    def __init__(self, record: bytes, event: bytes, previous: bytes | None = None) -> None:
        """Parse the key and value of an `r` record (kvstore.mvcc.keys). `previous`: the key's previous
        version, if already loaded."""
        self._previous = previous
        self.revision: int = unpack_revision(record, len(EVENT))[0]
        self.is_put = event[0] == EVENT_PUT
        self.key = key_of_event(event)
        self._record = event
        self._plain = b""

    @property
    def has_previous(self) -> bool:
        return self._previous is not None

    def encoded(self, lookup_previous: PreviousLookup | None) -> bytes:
        """Return this event as a serialized `WatchResponse`. With `lookup_previous`, it includes the key's
        previous version, if there was one."""
        if lookup_previous is not None:
            return self._encode(lookup_previous)  # not cached: a small delete may have had a large value
        self._plain = self._plain or self._encode(None)
        return self._plain

    def _encode(self, lookup_previous: PreviousLookup | None) -> bytes:
        previous = None
        if lookup_previous is not None and not self._creates_key():
            previous = self._previous or lookup_previous(self.key, self.revision)
        # The compiled encoder avoids protobuf's extra copies of each value.
        if self.is_put and accelerated.routines is not None:
            return accelerated.routines.encode_put_event(self.key, self._record, previous)
        reply = WatchResponse()
        event = reply.events.add()
        if self.is_put:
            fill_kv(event.kv, self.key, event_payload(self._record, self.key))
        else:
            event.type = EventMessage.DELETE
            event.kv.key = self.key
            event.kv.mod_revision = self.revision
        if previous is not None:
            fill_kv(event.prev_kv, self.key, previous)
        return reply.SerializeToString()

    def _creates_key(self) -> bool:
        return self.is_put and unpack_header(self._record, EVENT_HEAD_BYTES + len(self.key))[2] == 1


class Part(NamedTuple):
    """The events of one reply."""

    revision: int
    """The revision of the last event."""
    events: bytes
    """The serialized events. All watches that get the same events share these bytes."""
    event_count: int
    is_fragment: bool
    """Whether more events of the same revision follow in the next reply."""


class ReplySplitter:
    """Splits encoded events into replies of about `bytes_max`.

    All events of one revision stay together. A larger revision is split into fragments only if the client can
    reassemble them (`allows_fragments`).
    """

    def __init__(self, bytes_max: int, *, allows_fragments: bool) -> None:
        self.size_bytes = 0
        """The size of all events so far."""
        self.revision = 0
        """The revision of the last event."""
        self._bytes_max = bytes_max
        self._allows_fragments = allows_fragments
        self._parts: list[Part] = []
        self._events = bytearray()
        self._count = 0

    def add(self, revision: int, event: bytes) -> None:
        is_full = self._count and len(self._events) + len(event) > self._bytes_max
        if is_full and (self._allows_fragments or revision != self.revision):
            self._end_part(is_fragment=revision == self.revision)
        self._events += event
        self._count += 1
        self.revision = revision
        self.size_bytes += len(event)

    def finish(self) -> list[Part]:
        if self._count:
            self._end_part(is_fragment=False)
        return self._parts

    def _end_part(self, *, is_fragment: bool) -> None:
        self._parts.append(Part(self.revision, bytes(self._events), self._count, is_fragment))
        self._events.clear()
        self._count = 0
