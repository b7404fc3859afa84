"""The schema of etcd's bbolt database. A snapshot is that database, followed by its SHA-256.

    bucket       key                                        value
    -----------  -----------------------------------------  ------------------------------------------------
    key          main revision, `_`, sub-revision, and `t`  mvccpb.KeyValue; only the key for a delete
                 for a delete
    meta         scheduledCompactRev, finishedCompactRev    a revision, in the same form
                 consistent_index, term                     the last applied entry of the log
                 confState                                  the members, as JSON
                 storageVersion (from 3.6 on)               text, such as 3.6.0
    lease        the id                                     leasepb.Lease
    auth         authEnabled, authRevision                  one byte; a number
    authUsers    the name                                   authpb.User
    authRoles    the name                                   authpb.Role
    alarm        etcdserverpb.AlarmMember                   nothing

Numbers have 8 bytes, big endian. The other buckets describe the members, which every restore replaces.

This is the complete schema of etcd 3.4 to 3.7. A snapshot that holds anything else is rejected, since the
conversion would drop that data.

The current revision is not stored. It is max(1, the last change's revision, the compact revision).
"""

import hashlib
from struct import Struct
from typing import BinaryIO, Final

from google.protobuf.message import DecodeError, Message
from google.protobuf.unknown_fields import UnknownFieldSet

from kvstore.snapshots.backup import SnapshotDamaged, SnapshotVersionUnknown
from kvstore.snapshots.etcd.bolt import Entry
from kvstore.snapshots.progress import OnProgress

NEWEST_MINOR: Final = 7
"""The schema is known to be valid up to etcd 3.7."""

KEY: Final = b"key"
META: Final = b"meta"
LEASE: Final = b"lease"
AUTH: Final = b"auth"
USERS: Final = b"authUsers"
ROLES: Final = b"authRoles"
ALARM: Final = b"alarm"
BUCKETS: Final = (KEY, META, LEASE, AUTH, USERS, ROLES, ALARM, b"cluster", b"members", b"members_removed")

SCHEDULED_COMPACTION: Final = b"scheduledCompactRev"
FINISHED_COMPACTION: Final = b"finishedCompactRev"
APPLIED_INDEX: Final = b"consistent_index"
APPLIED_TERM: Final = b"term"
STORAGE_VERSION: Final = b"storageVersion"
AUTH_ENABLED: Final = b"authEnabled"
AUTH_REVISION: Final = b"authRevision"
SETTINGS: Final = {
    META: (
        SCHEDULED_COMPACTION,
        FINISHED_COMPACTION,
        APPLIED_INDEX,
        APPLIED_TERM,
        STORAGE_VERSION,
        b"confState",
    ),
    AUTH: (AUTH_ENABLED, AUTH_REVISION),
}
"""Known keys of the two settings buckets."""

NUMBER: Final = Struct(">Q")
DELETE_MARK: Final = b"t"

_REVISION: Final = Struct(">QcQ")
_NUMBER_LIMIT: Final = 2**62
"""No real counter gets this high, and a value near the int64 limit would overflow in the new cluster."""
_BLOCK_BYTES: Final = 1024 * 1024


def pack_revision(main: int, sub: int = 0) -> bytes:
    return _REVISION.pack(main, b"_", sub)


def unpack_revision(data: bytes, offset: int) -> tuple[int, int]:
    """Return the main revision and the sub-revision. Raises SnapshotDamaged, with `offset`."""
    if len(data) >= _REVISION.size and data[_REVISION.size :] in (b"", DELETE_MARK):
        main, separator, sub = _REVISION.unpack_from(data)
        if separator == b"_" and max(main, sub) < _NUMBER_LIMIT:
            return main, sub
    raise SnapshotDamaged(offset, "a revision is invalid")


def is_delete(revision_key: bytes) -> bool:
    return len(revision_key) > _REVISION.size


def parse_number(entry: Entry | None) -> int:
    """Return the value of an entry as a number; 0 for a missing entry. Raises SnapshotDamaged."""
    if entry is None:
        return 0
    number = int.from_bytes(entry.value)
    if len(entry.value) != NUMBER.size or number >= _NUMBER_LIMIT:
        raise SnapshotDamaged(entry.offset, "a number is invalid")
    return number


def parse[M: Message](kind: type[M], data: bytes, offset: int) -> M:
    """Parse a protobuf message. Raises SnapshotDamaged and SnapshotVersionUnknown, with `offset`."""
    try:
        message = kind.FromString(data)
    except DecodeError:
        raise SnapshotDamaged(offset, f"a {kind.__name__} cannot be parsed") from None
    check_fields(message, offset)
    return message


def check_fields(message: Message, offset: int) -> None:
    """Raise SnapshotVersionUnknown if `message` has an unknown field. Nested messages are not checked."""
    if fields := UnknownFieldSet(message):
        raise unknown(f"field {fields[0].field_number} of the {type(message).__name__} at byte {offset}")


def unknown(what: str) -> SnapshotVersionUnknown:
    """Return the error for a snapshot with contents outside this schema."""
    return SnapshotVersionUnknown(
        f"it cannot be fully read: {what} is unknown to this program, which reads snapshots of etcd 3.4 to "
        f"3.{NEWEST_MINOR}. Use a newer quorumlog, or save the snapshot with one of these releases"
    )


def quoted(name: bytes) -> str:
    return repr(name[:40].decode(errors="replace"))


def sha256_of(file: BinaryIO, size_bytes: int, on_progress: OnProgress) -> bytes:
    """Return the hash of the first `size_bytes` of `file`, and leave it positioned after them."""
    digest = hashlib.sha256()
    file.seek(0)
    for offset in range(0, size_bytes, _BLOCK_BYTES):
        on_progress("hashing", offset / size_bytes)
        digest.update(file.read(min(_BLOCK_BYTES, size_bytes - offset)))
    return digest.digest()
