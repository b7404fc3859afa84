"""Converts users and roles between etcd's buckets and the store's auth record. bcrypt hashes work in both.

etcd accepts some entries that the auth record must not hold. Entries that grant nothing are dropped, and
unsupported entries are rejected, so a conversion never grants additional access.
"""

from collections.abc import Callable, Container, Iterable, Iterator

import bcrypt

from kvstore.auth.commands import NAME_BYTES_MAX, RECORD_BYTES_MAX
from kvstore.auth.passwords import is_valid_hash
from kvstore.auth.state import FIRST_REVISION, ROOT
from kvstore.mvcc.keys import request_span
from kvstore.pb import auth_pb2
from kvstore.pb.auth_pb2 import Permission
from kvstore.pb.auth_state_pb2 import AuthState, Role, User
from kvstore.snapshots.backup import SnapshotDamaged, SnapshotUnusable
from kvstore.snapshots.etcd import schema
from kvstore.snapshots.etcd.bolt import Entry
from kvstore.snapshots.progress import OnProgress

type Warn = Callable[[str], None]


def from_etcd(
    settings: dict[bytes, Entry], users: Iterable[Entry], roles: Iterable[Entry], warn: Warn
) -> AuthState:
    """Build the auth state from etcd's three auth buckets. Raises SnapshotUnusable."""
    enabled = settings.get(schema.AUTH_ENABLED)
    if enabled and enabled.value not in (b"\x00", b"\x01"):
        raise SnapshotDamaged(enabled.offset, "the authEnabled setting is invalid")
    state = AuthState(
        enabled=enabled is not None and enabled.value == b"\x01",
        revision=max(schema.parse_number(settings.get(schema.AUTH_REVISION)), FIRST_REVISION),
    )
    state.roles.extend(_convert_role(entry, warn) for entry in _limit_size(roles))
    known = {ROOT, *(role.name for role in state.roles)}
    state.users.extend(_convert_user(entry, known, state.revision, warn) for entry in _limit_size(users))
    _check_size(state.ByteSize())
    return state


def to_etcd(state: AuthState, on_progress: OnProgress) -> dict[bytes, list[tuple[bytes, bytes]]]:
    """Return the sorted entries of etcd's three buckets."""
    users = []
    for number, user in enumerate(state.users):
        on_progress("users", number / len(state.users))
        users.append(_etcd_user(user))
    roles = [auth_pb2.Role(name=role.name.encode(), keyPermission=role.permissions) for role in state.roles]
    return {
        schema.AUTH: [
            (schema.AUTH_ENABLED, bytes([state.enabled])),
            (schema.AUTH_REVISION, schema.NUMBER.pack(state.revision)),
        ],
        schema.USERS: [(user.name, user.SerializeToString()) for user in users],
        schema.ROLES: [(role.name, role.SerializeToString()) for role in roles],
    }


def _etcd_user(user: User) -> auth_pb2.User:
    """Convert a user for etcd. The record may hold the hash of an empty password, with which etcd would let
    anyone log in."""
    has_password = bool(user.password_hash) and not bcrypt.checkpw(b"", user.password_hash)
    return auth_pb2.User(
        name=user.name.encode(),
        password=user.password_hash if has_password else b"",
        roles=user.roles,
        options=auth_pb2.UserAddOptions(no_password=not has_password),
    )


def _convert_user(entry: Entry, known_roles: Container[str], revision: int, warn: Warn) -> User:
    user = schema.parse(auth_pb2.User, entry.value, entry.offset)
    schema.check_fields(user.options, entry.offset)
    name = _decode_name(entry, user.name)
    password_hash = b"" if user.options.no_password else user.password
    if password_hash and not is_valid_hash(password_hash):
        raise SnapshotUnusable(
            f"the password of user {name!r} is not a bcrypt hash with a cost of 4 to 14. Lower etcd's "
            "--bcrypt-cost, set the password again, and save a new snapshot"
        )
    roles = sorted({role for role in user.roles if role in known_roles})
    if len(roles) < len(set(user.roles)):
        warn(f"the user {name!r} has a role that does not exist, which is left out")
    return User(name=name, password_hash=password_hash, password_revision=revision, roles=roles)


def _convert_role(entry: Entry, warn: Warn) -> Role:
    """Convert a role from etcd. etcd may have several permissions for the same keys, and grants their
    union."""
    role = schema.parse(auth_pb2.Role, entry.value, entry.offset)
    for perm in role.keyPermission:
        schema.check_fields(perm, entry.offset)
    name = _decode_name(entry, role.name)
    effective = list(filter(_is_effective, role.keyPermission))
    if len(effective) < len(role.keyPermission):
        warn(f"the role {name!r} has a permission that grants nothing, which is left out")
    granted: dict[tuple[bytes, bytes], Permission.Type] = {}
    for perm in effective:
        if granted.setdefault((perm.key, perm.range_end), perm.permType) != perm.permType:
            granted[perm.key, perm.range_end] = Permission.READWRITE
    permissions = [
        Permission(permType=access, key=key, range_end=end) for (key, end), access in sorted(granted.items())
    ]
    return Role(name=name, permissions=permissions)


def _is_effective(permission: Permission) -> bool:
    """Whether a permission covers any key. In etcd, an empty key sorts above all others."""
    has_keys = bool(permission.key) and not request_span(permission.key, permission.range_end).is_empty
    return has_keys and permission.permType in Permission.Type.values()


def _decode_name(entry: Entry, name: bytes) -> str:
    if name != entry.key:
        raise SnapshotDamaged(entry.offset, "a user or role is stored under another name")
    text = name.decode(errors="replace")
    if text.encode() != name or len(name) > NAME_BYTES_MAX:
        raise SnapshotUnusable(
            f"the name of the user or role {text[:40]!r} is not UTF-8 of at most {NAME_BYTES_MAX} bytes. "
            "Replace it in etcd, and save a new snapshot"
        )
    return text


def _limit_size(entries: Iterable[Entry]) -> Iterator[Entry]:
    """Yield `entries`, failing early if the bucket is far too large. etcd's encoding is slightly longer."""
    size_bytes = 0
    for entry in entries:
        size_bytes += len(entry.value)
        _check_size(size_bytes // 2)
        yield entry


def _check_size(size_bytes: int) -> None:
    if size_bytes > RECORD_BYTES_MAX:
        raise SnapshotUnusable(
            "its users, roles and permissions exceed 1 MiB. Delete some in etcd, and save a new snapshot"
        )
