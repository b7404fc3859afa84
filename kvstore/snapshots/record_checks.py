"""Validates that the records of a received snapshot form a consistent state.

The records come from a member, over a checksummed channel, so these checks are not a defense against forgery.
They keep a bug in the sender from installing a state that fails later in unpredictable places, and cover
everything that the rest of the store relies on when it reads a record.
"""

from collections.abc import Sequence
from contextlib import suppress
from struct import error as struct_error
from typing import Final

from google.protobuf.message import DecodeError

from kvstore.auth.state import parse_state
from kvstore.mvcc.alarms import unpack_alarms
from kvstore.mvcc.compaction import swept_end_intact
from kvstore.mvcc.keys import (
    EVENT,
    EVENT_HEAD_BYTES,
    EVENT_PUT,
    EVENT_TOMBSTONE,
    FORMAT,
    FORMAT_WITH_VALUE_FILES,
    HEADER_BYTES,
    INDEX,
    INDEX_PUT,
    INDEX_TERMINATOR,
    INDEX_TOMBSTONE,
    LATEST,
    LATEST_END,
    LEASE_ID,
    META_ALARMS,
    META_AUTH,
    META_BASE,
    META_FORMAT,
    META_LEASE,
    META_LEASE_CLOCK,
    META_LEASED,
    META_MEMBER,
    META_NUMBER,
    META_POSITION,
    META_RANGE_TOMBSTONE,
    META_SESSIONS,
    META_SWEPT,
    POSITION,
    REVISION_BYTES,
    index_prefix,
    leased_meta,
    unpack_event_head,
    unpack_header,
    unpack_revision,
)
from kvstore.mvcc.leases import LEASE_BYTES
from kvstore.mvcc.range_tombstones import RangeTombstone, unpack_range_tombstone
from kvstore.mvcc.sessions import is_valid_record
from kvstore.pb.command_pb2 import PublishRequest

_INDEX_TAIL_BYTES: Final = len(INDEX_TERMINATOR) + REVISION_BYTES


class RecordChecks:
    """Validates all records of a state in key order, and finally the state as a whole."""

    def __init__(self) -> None:
        self.count = 0
        self.last = b""
        """Key of the last record."""
        self._events = 0
        self._index = 0
        self._revision_max = 0
        self._position: tuple[int, int, int, int] | None = None
        self._swept = b""
        self._written_through = b""
        """Packed revision after which a deferred delete's tombstones are missing; empty if none are."""
        self._has_format = False
        self._index_prefix = b""
        self._is_put = False
        """Whether the last version of the current key is a put."""
        self._key_hash_balance = 0
        """Sum of the hashes of keys with a `c` record, minus the hashes of keys whose history ends with a
        put."""

    def check(self, records: Sequence[tuple[bytes, bytes]]) -> None:
        """Check the next records. Raises ValueError for one that is invalid or out of order."""
        for key, value in records:
            if key <= self.last:
                raise ValueError("the records are not in order")
            self.last = key
            family = key[:1]
            if family == INDEX:
                self._index += 1
                revision = _index_revision(key, value)
                prefix = key[:-REVISION_BYTES]
                if prefix != self._index_prefix:
                    self._end_key(prefix)
                self._is_put = value == INDEX_PUT
            elif family == EVENT:
                self._events += 1
                revision = _event_revision(key, value)
            elif family == LATEST:
                revision = _latest_revision(key, value)
                self._key_hash_balance += hash(index_prefix(key[len(LATEST) :]))
            else:
                revision = self._meta_revision(key, value)
            if revision > self._revision_max:
                self._revision_max = revision
        self.count += len(records)

    def check_shared(self, records: Sequence[tuple[bytes, bytes]]) -> None:
        """Check the latest versions rebuilt by `unshare_values`, in any order. Raises ValueError."""
        for key, value in records:
            _latest_revision(key, value)
            self._key_hash_balance += hash(index_prefix(key[len(LATEST) :]))
        self.count += len(records)

    def _end_key(self, next_prefix: bytes) -> None:
        if self._is_put:
            self._key_hash_balance -= hash(self._index_prefix)
        self._index_prefix = next_prefix

    def _meta_revision(self, key: bytes, value: bytes) -> int:
        if key == META_FORMAT:
            if value not in map(META_NUMBER.pack, (FORMAT, FORMAT_WITH_VALUE_FILES)):
                raise ValueError("its record format is unsupported")
            self._has_format = True
        elif key == META_POSITION:
            if len(value) != POSITION.size:
                raise ValueError("its position is invalid")
            self._position = POSITION.unpack(value)
        elif key == META_SWEPT:
            if len(value) != REVISION_BYTES:
                raise ValueError("its sweep cursor is invalid")
            self._swept = value
        elif key.startswith(META_RANGE_TOMBSTONE):
            tombstone = _checked_range_tombstone(key, value)
            if tombstone.is_unwritten and not self._written_through:
                self._written_through = tombstone.written_through
            return tombstone.revision
        elif key.startswith(META_MEMBER):
            _check_member(key, value)
        elif key.startswith((META_LEASE, META_LEASED, META_LEASE_CLOCK)):
            _check_lease(key, value)
        elif key.startswith(META_SESSIONS):
            if not is_valid_record(key, value):
                raise ValueError("a session is invalid")
        elif key == META_ALARMS:
            unpack_alarms(value)
        elif key == META_AUTH:
            _check_auth(value)
        elif key != META_BASE:
            raise ValueError("a record has an unknown type")
        return 0

    @property
    def keys_match_history(self) -> bool:
        """Whether the latest versions and the history agree on which keys are live. They do not if a deletion
        was lost (kvstore.storage.migrations), and may not while a large delete is in progress."""
        return not self._key_hash_balance

    def end_backup(self, revision: int, compact_revision: int) -> None:
        """Like `end`, but for a backup. Its format and position are in its header, and it never contains an
        unfinished delete."""
        self._has_format, self._position = True, (0, 0, revision, compact_revision)
        self.end()
        if not self.keys_match_history:
            raise ValueError("its keys and their history disagree")

    def end(self) -> None:
        """Check the state as a whole. Raises ValueError if records are missing or contradict each other."""
        self._end_key(b"")
        if not self._has_format:
            raise ValueError("its format is missing")
        if self._events != self._index:
            raise ValueError(f"it has {self._events} events but {self._index} index entries")
        _, _, revision, compact_revision = self._position or (0, 0, 1, -1)
        if not -1 <= compact_revision <= revision or revision < 1:
            raise ValueError(f"revision {revision} with compact revision {compact_revision} is invalid")
        if self._revision_max > revision:
            raise ValueError(f"a record has revision {self._revision_max}, but the state is at {revision}")
        if self._swept > swept_end_intact(compact_revision):
            raise ValueError("its sweep cursor is past its compact revision")
        if self._written_through and self._swept > self._written_through:
            raise ValueError("its sweep cursor is past unwritten tombstones")


def _latest_revision(key: bytes, value: bytes) -> int:
    if len(key) > len(LATEST) and len(value) >= HEADER_BYTES:
        create, mod, version, _ = unpack_header(value)
        if 0 < create <= mod and version > 0:
            return int(mod)
    raise ValueError("the newest version of a key is invalid")


def _index_revision(key: bytes, value: bytes) -> int:
    escaped = key[len(INDEX) : -_INDEX_TAIL_BYTES]
    if (
        escaped
        and key[-_INDEX_TAIL_BYTES:-REVISION_BYTES] == INDEX_TERMINATOR
        and b"\x00" not in escaped.replace(b"\x00\xff", b"")
        and value in (INDEX_PUT, INDEX_TOMBSTONE)
    ):
        return int(unpack_revision(key, len(key) - REVISION_BYTES)[0])
    raise ValueError("an index entry is invalid")


def _event_revision(key: bytes, value: bytes) -> int:
    if len(key) == len(EVENT) + REVISION_BYTES and len(value) > EVENT_HEAD_BYTES:
        flags, key_bytes = unpack_event_head(value)
        rest_bytes = len(value) - EVENT_HEAD_BYTES - key_bytes
        if key_bytes and (
            (flags == EVENT_PUT and rest_bytes >= HEADER_BYTES)
            or (flags == EVENT_TOMBSTONE and not rest_bytes)
        ):
            return int(unpack_revision(key, len(EVENT))[0])
    raise ValueError("an event is invalid")


def _checked_range_tombstone(key: bytes, value: bytes) -> RangeTombstone:
    if len(key) == len(META_RANGE_TOMBSTONE) + REVISION_BYTES:
        with suppress(struct_error):
            tombstone = unpack_range_tombstone(key, value)
            round_trips = tombstone.to_record() == (key, value)
            # Format 1 may contain empty range tombstones.
            if round_trips and LATEST < tombstone.start <= tombstone.stop <= LATEST_END:
                if not tombstone.is_unwritten or tombstone.start <= tombstone.unwritten_from < tombstone.stop:
                    if not (tombstone.is_deferred and tombstone.sub):
                        return tombstone
    raise ValueError("a range tombstone is invalid")


def _check_member(key: bytes, value: bytes) -> None:
    try:
        PublishRequest.FromString(value)
    except DecodeError:
        raise ValueError("a member's published attributes cannot be parsed") from None
    if len(key) != len(META_MEMBER) + META_NUMBER.size:
        raise ValueError("a member's published attributes have no member id")


def _check_auth(value: bytes) -> None:
    try:
        parse_state(value)
    except DecodeError:
        raise ValueError("its users and roles cannot be parsed") from None


def _check_lease(key: bytes, value: bytes) -> None:
    if key.startswith(META_LEASED):
        is_valid = len(key) > len(leased_meta(0)) and key[len(leased_meta(0)) - 1 :][:1] == b"/" and not value
    elif key.startswith(META_LEASE):
        is_valid = len(key) == len(META_LEASE) + LEASE_ID.size and len(value) == LEASE_BYTES
    else:
        is_valid = key == META_LEASE_CLOCK and len(value) == META_NUMBER.size
    if not is_valid:
        raise ValueError("a lease is invalid")
