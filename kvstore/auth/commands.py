"""Applies the commands that change users and roles. The result depends only on the record and the command.

A change that can revoke a permission must increment the auth revision: tokens.py and checked.py rely on that.
"""

from bisect import bisect_left
from collections.abc import Callable, MutableSequence
from typing import Any, Final

from kvstore.auth.state import ROOT, parse_state
from kvstore.errors import (
    INVALID_AUTH_MANAGEMENT,
    INVALID_COMMAND,
    PERMISSION_NOT_GIVEN,
    PERMISSION_NOT_GRANTED,
    ROLE_EMPTY,
    ROLE_EXISTS,
    ROLE_NOT_FOUND,
    ROLE_NOT_GRANTED,
    ROOT_ROLE_MISSING,
    ROOT_USER_MISSING,
    USER_EMPTY,
    USER_EXISTS,
    USER_NOT_FOUND,
    Code,
    Fault,
)
from kvstore.mvcc.keys import request_span
from kvstore.pb import rpc_pb2 as pb
from kvstore.pb.auth_pb2 import Permission
from kvstore.pb.auth_state_pb2 import AuthCommand, AuthState, Credentials, Enable, Role, User

RECORD_BYTES_MAX: Final = 1024 * 1024
"""Each change rewrites the whole record. This is enough for about 10,000 users. Not configurable: all members
must agree on it."""
NAME_BYTES_MAX: Final = 512
"""A user's name is part of its token, which must fit into an HTTP header."""

TOO_LARGE: Final = Fault(
    Code.FAILED_PRECONDITION, "etcdserver: users, roles and permissions would exceed 1 MiB; delete some first"
)
NAME_TOO_LONG: Final = Fault(Code.INVALID_ARGUMENT, f"etcdserver: name is longer than {NAME_BYTES_MAX} bytes")


def apply(record: bytes | None, command: AuthCommand) -> bytes:
    """Return the record after `command`. Raises ApiError."""
    kind = command.WhichOneof("command")
    if kind is None:
        raise INVALID_COMMAND.error()
    state = parse_state(record)
    _HANDLERS[kind](state, getattr(command, kind))
    changed = state.SerializeToString()
    if len(changed) > RECORD_BYTES_MAX and kind in _SIZE_LIMITED_COMMANDS:
        raise TOO_LARGE.error()
    return changed


def _enable(state: AuthState, request: Enable) -> None:
    if ROOT not in _get(state.users, ROOT, ROOT_USER_MISSING).roles:
        raise ROOT_ROLE_MISSING.error()
    state.enabled = True
    _init_token_key(state, request.token_key)


def _disable(state: AuthState, request: pb.AuthDisableRequest) -> None:
    if state.enabled:
        state.enabled = False
        state.token_key = b""  # invalidates every token
        state.revision += 1


def _init_token_key(state: AuthState, key: bytes) -> None:
    if state.enabled and not state.token_key:
        state.token_key = key


def _user_add(state: AuthState, request: Credentials) -> None:
    if not request.name:
        raise USER_EMPTY.error()
    _insert(state.users, User(name=request.name), USER_EXISTS)
    _user_change_password(state, request)


def _user_change_password(state: AuthState, request: Credentials) -> None:
    user = _get(state.users, request.name, USER_NOT_FOUND)
    state.revision += 1
    user.password_hash = request.password_hash
    user.password_revision = state.revision


def _user_delete(state: AuthState, request: pb.AuthUserDeleteRequest) -> None:
    if state.enabled and request.name == ROOT:
        raise INVALID_AUTH_MANAGEMENT.error()
    state.users.remove(_get(state.users, request.name, USER_NOT_FOUND))
    state.revision += 1


def _user_grant_role(state: AuthState, request: pb.AuthUserGrantRoleRequest) -> None:
    user = _get(state.users, request.user, USER_NOT_FOUND)
    if request.role != ROOT:  # the root role can be granted without being added
        _get(state.roles, request.role, ROLE_NOT_FOUND)
    if request.role not in user.roles:
        user.roles.insert(bisect_left(user.roles, request.role), request.role)
        state.revision += 1


def _user_revoke_role(state: AuthState, request: pb.AuthUserRevokeRoleRequest) -> None:
    if state.enabled and request.name == request.role == ROOT:
        raise INVALID_AUTH_MANAGEMENT.error()
    user = _get(state.users, request.name, USER_NOT_FOUND)
    if request.role not in user.roles:
        raise ROLE_NOT_GRANTED.error()
    user.roles.remove(request.role)
    state.revision += 1


def _role_add(state: AuthState, request: pb.AuthRoleAddRequest) -> None:
    if not request.name:
        raise ROLE_EMPTY.error()
    _insert(state.roles, Role(name=request.name), ROLE_EXISTS)
    state.revision += 1


def _role_delete(state: AuthState, request: pb.AuthRoleDeleteRequest) -> None:
    if state.enabled and request.role == ROOT:
        raise INVALID_AUTH_MANAGEMENT.error()
    state.roles.remove(_get(state.roles, request.role, ROLE_NOT_FOUND))
    for user in state.users:
        if request.role in user.roles:
            user.roles.remove(request.role)
    state.revision += 1


def _role_grant_permission(state: AuthState, request: pb.AuthRoleGrantPermissionRequest) -> None:
    """Grant a permission. It replaces an earlier one for exactly the same keys."""
    if not request.HasField("perm"):
        raise PERMISSION_NOT_GIVEN.error()
    key, range_end, access = request.perm.key, request.perm.range_end, request.perm.permType
    if not key or request_span(key, range_end).is_empty or access not in Permission.Type.values():
        raise INVALID_AUTH_MANAGEMENT.error()
    permissions = _get(state.roles, request.name, ROLE_NOT_FOUND).permissions
    index = bisect_left(permissions, (key, range_end), key=_key_range)
    if index == len(permissions) or _key_range(permissions[index]) != (key, range_end):
        permissions.insert(index, Permission(key=key, range_end=range_end))
    permissions[index].permType = access
    state.revision += 1


def _role_revoke_permission(state: AuthState, request: pb.AuthRoleRevokePermissionRequest) -> None:
    permissions = _get(state.roles, request.role, ROLE_NOT_FOUND).permissions
    keys = (request.key, request.range_end)
    index = bisect_left(permissions, keys, key=_key_range)
    if index == len(permissions) or _key_range(permissions[index]) != keys:
        raise PERMISSION_NOT_GRANTED.error()
    del permissions[index]
    state.revision += 1


_HANDLERS: Final[dict[str, Callable[[AuthState, Any], None]]] = {
    "enable": _enable,
    "disable": _disable,
    "token_key": _init_token_key,
    "user_add": _user_add,
    "user_change_password": _user_change_password,
    "user_delete": _user_delete,
    "user_grant_role": _user_grant_role,
    "user_revoke_role": _user_revoke_role,
    "role_add": _role_add,
    "role_delete": _role_delete,
    "role_grant_permission": _role_grant_permission,
    "role_revoke_permission": _role_revoke_permission,
}
_SIZE_LIMITED_COMMANDS: Final = ("user_add", "user_grant_role", "role_add", "role_grant_permission")
"""Commands subject to the size limit. All others must succeed even when the record is full."""


def _key_range(permission: Permission) -> tuple[bytes, bytes]:
    return permission.key, permission.range_end


def _position[Named: (User, Role)](items: MutableSequence[Named], name: str) -> tuple[int, bool]:
    """Return where `name` belongs in a sorted list of users or roles, and whether it is there."""
    index = bisect_left(items, name, key=lambda item: item.name)
    return index, index < len(items) and items[index].name == name


def _get[Named: (User, Role)](items: MutableSequence[Named], name: str, missing: Fault) -> Named:
    index, is_present = _position(items, name)
    if not is_present:
        raise missing.error()
    return items[index]


def _insert[Named: (User, Role)](items: MutableSequence[Named], item: Named, exists: Fault) -> None:
    if len(item.name.encode()) > NAME_BYTES_MAX:
        raise NAME_TOO_LONG.error()
    index, is_present = _position(items, item.name)
    if is_present:
        raise exists.error()
    items.insert(index, item)
