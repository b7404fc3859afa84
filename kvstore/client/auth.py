"""User and role management, and enabling or disabling authentication. See `login` for logging in."""

from typing import Any, Final, Literal, NamedTuple, get_args

from kvstore.client.arguments import build
from kvstore.client.connection import Method, OnFailover
from kvstore.client.failover import Failover
from kvstore.client.results import Header, header_from
from kvstore.pb import auth_pb2, rpc_pb2

Access = Literal["read", "write", "readwrite"]
ACCESSES: Final[tuple[Access, ...]] = get_args(Access)
"""Ordered by their enum values in etcd's API."""


class Permission(NamedTuple):
    """Access to `key`, or to the keys from `key` up to but excluding `range_end`."""

    access: Access
    key: bytes
    range_end: bytes = b""


class AuthStatus(NamedTuple):
    """Whether authentication is on."""

    header: Header
    is_enabled: bool
    revision: int
    """Incremented by each change to users or roles."""


class Names(NamedTuple):
    """A list of user or role names."""

    header: Header
    names: tuple[str, ...]


class Role(NamedTuple):
    """The permissions of a role."""

    header: Header
    permissions: tuple[Permission, ...]


class Auth:
    """User and role management (`Client.auth`). With authentication on, changes require the root role.

    A change that may have been applied is not retried: it raises OutcomeUnknown.
    """

    def __init__(self, calls: Failover, timeout_s: float | None = None) -> None:
        self._calls = calls
        self._timeout_s = timeout_s

    async def enable(self) -> Header:
        """Turn authentication on. The root user must exist and have the root role."""
        return await self._change("AuthEnable")

    async def disable(self) -> Header:
        """Turn authentication off. The users and roles are kept."""
        return await self._change("AuthDisable")

    async def status(self) -> AuthStatus:
        """Return whether authentication is on."""
        response = await self._read("AuthStatus")
        return AuthStatus(header_from(response.header), response.enabled, response.authRevision)

    async def user_add(self, user: str, password: str | None) -> Header:
        """Add a user. A user without a password authenticates only by a client certificate's common name."""
        options = auth_pb2.UserAddOptions(no_password=password is None)
        return await self._change("UserAdd", name=user, password=password or "", options=options)

    async def user_change_password(self, user: str, password: str) -> Header:
        """Change the password of a user."""
        return await self._change("UserChangePassword", name=user, password=password)

    async def user_delete(self, user: str) -> Header:
        """Delete a user."""
        return await self._change("UserDelete", name=user)

    async def user_get(self, user: str) -> Names:
        """Return the roles of a user."""
        response = await self._read("UserGet", name=user)
        return Names(header_from(response.header), tuple(response.roles))

    async def user_list(self) -> Names:
        """Return the names of all users."""
        response = await self._read("UserList")
        return Names(header_from(response.header), tuple(response.users))

    async def user_grant_role(self, user: str, role: str) -> Header:
        """Grant a role to a user."""
        return await self._change("UserGrantRole", user=user, role=role)

    async def user_revoke_role(self, user: str, role: str) -> Header:
        """Revoke a role from a user."""
        return await self._change("UserRevokeRole", name=user, role=role)

    async def role_add(self, role: str) -> Header:
        """Add a role without permissions."""
        return await self._change("RoleAdd", name=role)

    async def role_delete(self, role: str) -> Header:
        """Delete a role and revoke it from all users."""
        return await self._change("RoleDelete", role=role)

    async def role_get(self, role: str) -> Role:
        """Return the permissions of a role."""
        response = await self._read("RoleGet", role=role)
        permissions = (Permission(ACCESSES[p.permType], p.key, p.range_end) for p in response.perm)
        return Role(header_from(response.header), tuple(permissions))

    async def role_list(self) -> Names:
        """Return the names of all roles."""
        response = await self._read("RoleList")
        return Names(header_from(response.header), tuple(response.roles))

    async def role_grant_permission(self, role: str, permission: Permission) -> Header:
        """Grant a permission, replacing any existing permission for exactly the same keys."""
        access, key, range_end = permission
        perm = build(auth_pb2.Permission, permType=access.upper(), key=key, range_end=range_end)
        return await self._change("RoleGrantPermission", name=role, perm=perm)

    async def role_revoke_permission(self, role: str, key: bytes, range_end: bytes = b"") -> Header:
        """Revoke the permission that was granted for exactly these keys."""
        return await self._change("RoleRevokePermission", role=role, key=key, range_end=range_end)

    async def _read(self, method: str, /, **fields: Any) -> Any:
        return await self._calls.read(*_call(method, fields, is_write=False), self._timeout_s)

    async def _change(self, method: str, /, **fields: Any) -> Header:
        response, _ = await self._calls.write(*_call(method, fields, is_write=True), self._timeout_s)
        return header_from(response.header)


def _call(name: str, fields: dict[str, Any], *, is_write: bool) -> tuple[Method[Any], Any]:
    """Return a method and its request. Message names are derived: UserAdd uses AuthUserAddRequest."""
    stem = f"Auth{name.removeprefix('Auth')}"
    on_failover = OnFailover.WAIT if is_write else OnFailover.HEDGE
    method = Method(f"/etcdserverpb.Auth/{name}", getattr(rpc_pb2, f"{stem}Response"), is_write, on_failover)
    return method, build(getattr(rpc_pb2, f"{stem}Request"), **fields)
