r"""The layout of the state in LevelDB: four families of records, distinguished by the first byte.

    c | key                      the current version: header, value. A deleted key has none.
    r | main | sub               the event at that revision: flags, key, header, value.
    k | escaped key | main | sub index of r by key: empty for a put, one byte for a tombstone.
    m | name                     metadata: applied position, format, sweep cursor, range tombstones, leases,
                                 alarms, users and roles, client sessions, the members' published attributes,
                                 the backup that the state was restored from.

`main` is the revision and `sub` numbers the changes within it. Both are 8 bytes, big endian, so records
sort by revision. A read at revision R seeks the key's last `k` record <= R, then gets its `r` record.

In a `k` record the revision follows the key, so the key is escaped to preserve byte order: 0x00 becomes
0x00 0xFF, and 0x00 0x01 terminates it. (Thus "a" < "a\x00" < "a\x01" still holds after escaping.)

A version's *payload* is its header followed by its value. Both `c` and `r` hold it, so the newest version is
read with one get, and history in one pass. Small values are therefore stored twice. In
FORMAT_WITH_VALUE_FILES, both records point to one copy of a large value (kvstore.mvcc.stubs).
"""

from struct import Struct
from typing import NamedTuple

LATEST = b"c"
LATEST_END = b"d"
EVENT = b"r"
EVENT_END = b"s"
INDEX = b"k"
INDEX_END = b"l"
META = b"m"
META_END = b"n"

META_FORMAT = META + b"format"
META_POSITION = META + b"position"
META_SWEPT = META + b"swept"
META_RANGE_TOMBSTONE = META + b"doom/"
META_MEMBER = META + b"member/"
META_BASE = META + b"base"
"""In a restored cluster, identifies the backup that the log builds on (`kvstore.snapshots.restore.Base`). It
is the same on every member. Without it, an empty state with a log from index 1 would look complete."""
META_ACK_LABELS = META + b"ack-labels"
"""A backup-only record like META_ACK_POLICY, with the labels of the members by name, as JSON."""
META_ACK_POLICY = META + b"ack-policy"
"""A backup-only record: the cluster id in hex, a space, and the ack policy as text. Releases up to
0.12 restore it into the state, and copy it into later backups, where the id shows that it is stale."""
META_ALARMS = META + b"alarms"
META_AUTH = META + b"auth"
META_LEASE_CLOCK = META + b"lease-clock"
META_LEASE = META + b"lease/"
META_LEASED = META + b"leased/"
"""The prefix of the index from leases to their attached keys; see kvstore.mvcc.leases."""
META_KEPT_DELETES = META_LEASED + bytes(8) + b"/"
"""The prefix of the compact revision's deletes; see kvstore.mvcc.kept_deletes."""
META_SESSIONS = META + b"session"
"""Common prefix of `META_SESSION_FLOOR` and `META_SESSION`; see kvstore.mvcc.sessions."""
META_SESSION_FLOOR = META_SESSIONS + b"-floor"
META_SESSION = META_SESSIONS + b"/"

INDEXED = (
    (LATEST, LATEST_END),
    (META + b"lease", META_KEPT_DELETES),
    (META_KEPT_DELETES[:-1] + b"0", META + b"leasf"),
)
"""The record ranges that kvstore.mvcc.known_keys holds in memory: keys and all lease records."""
INDEXED_PREFIXES = (LATEST, META + b"lease")

FORMAT = 2
"""The storage format (META_FORMAT) of a state that keeps all values in LevelDB, and of every new state."""
FORMAT_WITH_LEASES = 3
"""The format in a backup's header if the state uses `FORMAT` and has leases."""
FORMAT_WITH_AUTH = 4
"""The format in a backup's header if the state uses `FORMAT` and has users or roles."""
FORMAT_WITH_VALUE_FILES = 5
"""The storage format of a state that may keep large values in files outside LevelDB (ADR 0039)."""

INDEX_TERMINATOR = b"\x00\x01"
INDEX_TOMBSTONE = b"\x01"
INDEX_PUT = b""

REVISION = Struct(">QQ")
pack_revision = REVISION.pack
unpack_revision = REVISION.unpack_from
REVISION_BYTES = REVISION.size
SUB_MAX = 2**64 - 1

HEADER = Struct(">qqqq")
"""A version's header: create revision, mod revision, version and lease. The value follows it."""
pack_header = HEADER.pack
unpack_header = HEADER.unpack_from
HEADER_BYTES = HEADER.size


def split_stored(payload: bytes) -> tuple[int, bytes]:
    """Return the mod revision and the value from a version's payload."""
    return unpack_header(payload)[1], payload[HEADER_BYTES:]


EVENT_HEAD = Struct(">BI")
"""An event's first fields: flags and key length. Next come the key and, for a put, the payload."""
pack_event_head = EVENT_HEAD.pack
unpack_event_head = EVENT_HEAD.unpack_from
EVENT_HEAD_BYTES = EVENT_HEAD.size
EVENT_PUT = 0
EVENT_TOMBSTONE = 1

POSITION = Struct(">QQqq")
"""The value of META_POSITION, written with every batch: applied index, term, revision, compact revision."""

META_NUMBER = Struct(">Q")
LEASE_ID = Struct(">q")

NO_COMPACTION = -1
"""The compact revision before the first compaction, as etcd reports it."""


class Span(NamedTuple):
    """The keys that a request addresses: a single key, a half-open range, or an unbounded range."""

    key: bytes
    end: bytes | None
    """The exclusive upper bound. None selects only `key`, and b"" selects every key >= `key`."""

    def latest(self) -> tuple[bytes, bytes]:
        """Return the [start, stop) bounds of the span's `c` records."""
        start = LATEST + self.key
        if self.end is None:
            return start, start + b"\x00"
        return start, LATEST + self.end if self.end else LATEST_END

    @property
    def is_empty(self) -> bool:
        return self.end is not None and self.end != b"" and self.key >= self.end

    def overlaps(self, other: Span | None) -> bool:
        """Return whether the spans share a key. `other` must be a range with an upper bound, or None."""
        if other is None or self.is_empty:
            return False
        assert other.end
        if self.end is None:
            return other.key <= self.key < other.end
        return self.key < other.end and (not self.end or other.key < self.end)

    def without(self, other: Span | None) -> list[Span]:
        """Return the parts of this span outside `other`, which must have an upper bound or be None."""
        if other is None or not self.overlaps(other):
            return [self]
        assert other.end
        parts = [] if self.end is None else [Span(self.key, other.key), Span(other.end, self.end)]
        return [part for part in parts if not part.is_empty]


def request_span(key: bytes, range_end: bytes) -> Span:
    """Convert a request's (key, range_end) to a span.

    As in etcd, an empty range_end means one key, and a single zero byte means every key >= `key`. So a zero
    byte for both selects all keys, since keys cannot be empty.
    """
    if not range_end:
        return Span(key, None)
    return Span(key, b"" if range_end == b"\x00" else range_end)


def index_prefix(key: bytes) -> bytes:
    """Return the common prefix of all `k` records of `key`."""
    return INDEX + key.replace(b"\x00", b"\x00\xff") + INDEX_TERMINATOR


def index_prefix_end(prefix: bytes) -> bytes:
    """Return the exclusive upper bound of the records under an `index_prefix`."""
    return prefix[:-1] + b"\x02"


def index_key(prefix: bytes) -> bytes:
    """Return the key whose `k` records begin with `prefix`."""
    return prefix[1:-2].replace(b"\x00\xff", b"\x00")


def event_key_for(record: bytes) -> bytes:
    """Return the `r` key to which a `k` key points."""
    return EVENT + record[-REVISION_BYTES:]


def put_event(key: bytes, payload: bytes) -> bytes:
    """Return the `r` record of a put."""
    return pack_event_head(EVENT_PUT, len(key)) + key + payload


def tombstone_event(key: bytes) -> bytes:
    """Return the `r` record of a delete."""
    return pack_event_head(EVENT_TOMBSTONE, len(key)) + key


def key_of_event(event: bytes) -> bytes:
    _, length = unpack_event_head(event)
    return event[EVENT_HEAD_BYTES : EVENT_HEAD_BYTES + length]


def index_flag(event: bytes) -> bytes:
    """Return the value of the `k` record that points to an `r` record."""
    flags, _ = unpack_event_head(event)
    return INDEX_TOMBSTONE if flags == EVENT_TOMBSTONE else INDEX_PUT


def event_payload(event: bytes, key: bytes) -> bytes:
    return event[EVENT_HEAD_BYTES + len(key) :]


def member_meta(member_id: int) -> bytes:
    return META_MEMBER + META_NUMBER.pack(member_id)


def lease_meta(lease_id: int) -> bytes:
    return META_LEASE + LEASE_ID.pack(lease_id)


def leased_meta(lease_id: int, key: bytes = b"") -> bytes:
    """Return the index record that attaches `key` to a lease; without `key`, the prefix of all such records
    of the lease."""
    return META_LEASED + LEASE_ID.pack(lease_id) + b"/" + key


def is_cluster_specific(record: bytes) -> bool:
    """Return whether a record is specific to this cluster or its members, and so excluded from backups."""
    is_named = record in (META_FORMAT, META_POSITION, META_BASE, META_ALARMS)
    return is_named or record.startswith((META_MEMBER, META_SESSIONS))
