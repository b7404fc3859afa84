"""etcdserverpb.Auth: login, and user and role management. The rules are in kvstore.auth."""

import logging
import secrets
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Final

from google.protobuf.message import Message

from kvstore.auth.passwords import Logins, Passwords, decode_hash, is_empty
from kvstore.auth.state import ROOT
from kvstore.auth.tokens import KEY_BYTES
from kvstore.commands import CommandKind
from kvstore.errors import (
    AUTH_FAILED,
    AUTH_NOT_ENABLED,
    NO_LEADER,
    PERMISSION_DENIED,
    ROLE_NOT_FOUND,
    UNHEALTHY,
    USER_NOT_FOUND,
    ApiError,
    Code,
    Fault,
)
from kvstore.key_ranges import EVERY_KEY_FROM
from kvstore.pb import rpc_pb2 as pb
from kvstore.pb.auth_pb2 import Permission
from kvstore.pb.auth_state_pb2 import AuthCommand, Credentials, Enable, User
from kvstore.replica import propose_internal
from kvstore.results import revision_of
from kvstore.server.requests.access_rules import ROOT_WRITE
from kvstore.server.requests.calls import Call, Method
from kvstore.server.requests.command_kinds import started_members
from kvstore.server.requests.context import ApiContext, logged_if_applied
from kvstore.server.requests.version import learner_refusal
from kvstore.server.services.propagation import wait_propagated
from raft import RaftError

logger = logging.getLogger(__name__)

_PLAIN_CHANGES: Final = {
    "UserDelete": "user_delete",
    "UserGrantRole": "user_grant_role",
    "UserRevokeRole": "user_revoke_role",
    "RoleAdd": "role_add",
    "RoleDelete": "role_delete",
    "RoleGrantPermission": "role_grant_permission",
    "RoleRevokePermission": "role_revoke_permission",
}
"""The methods whose requests are proposed unchanged, mapped to their AuthCommand field."""

ROOT_PASSWORD_EMPTY: Final = Fault(
    Code.INVALID_ARGUMENT, "etcdserver: the new password is empty, which would lock out the root user"
)


class AuthService:
    def __init__(self, context: ApiContext) -> None:
        self._context = context
        self._passwords = Passwords()
        self._logins = Logins()

    def methods(self) -> list[Method]:
        path = "/etcdserverpb.Auth/"
        return [
            Method(path + "Authenticate", pb.AuthenticateRequest, self.authenticate, is_always_served=True),
            Method(path + "AuthStatus", pb.AuthStatusRequest, self.status),
            Method(path + "AuthEnable", pb.AuthEnableRequest, self.enable),
            Method(path + "AuthDisable", pb.AuthDisableRequest, self.disable),
            Method(path + "UserAdd", pb.AuthUserAddRequest, self.user_add),
            Method(path + "UserChangePassword", pb.AuthUserChangePasswordRequest, self.user_change_password),
            Method(path + "UserGet", pb.AuthUserGetRequest, self.user_get),
            Method(path + "UserList", pb.AuthUserListRequest, self.user_list),
            Method(path + "RoleGet", pb.AuthRoleGetRequest, self.role_get),
            Method(path + "RoleList", pb.AuthRoleListRequest, self.role_list),
            *(
                Method(path + name, getattr(pb, f"Auth{name}Request"), self._plain_change(name, field))
                for name, field in _PLAIN_CHANGES.items()
            ),
        ]

    # -- logging in -----------------------------------------------------------------------------------------

    async def authenticate(self, request: pb.AuthenticateRequest, call: Call) -> pb.AuthenticateResponse:
        """Exchange a password for a token. This also works on a learner and without a majority: if the
        password was changed meanwhile, members that applied the change reject the token.

        etcd's Go client logs in before resuming a watch. If the login fails, it abandons the watch unless the
        error is UNAVAILABLE with an unrecognized message, so all temporary failures are reported that way.
        """
        context = self._context
        if context.replica.is_learner and not context.store.auth.is_enabled:
            raise learner_refusal(call)
        is_current = await context.access.catch_up()
        try:
            return await self._log_in(request, call)
        except ApiError as error:
            if error.retryable:
                reason = error.message
            elif call.metadata("hasleader") == "true" and not is_current:  # local users may be stale
                reason = "this member is behind" if context.replica.leader else NO_LEADER.message
            else:
                raise
        raise ApiError(Code.UNAVAILABLE, f"{reason}; retry the login", retryable=True)

    async def _log_in(self, request: pb.AuthenticateRequest, call: Call) -> pb.AuthenticateResponse:
        context, store = self._context, self._context.store
        if not store.auth.is_enabled:
            raise AUTH_NOT_ENABLED.error()
        user = store.auth.users.get(request.name, User())
        if not await self._logins.verify(request.name, request.password, user.password_hash):
            raise AUTH_FAILED.error()
        token = context.access.tokens.issue(store.auth.token_key or await self._new_token_key(call), user)
        return context.with_header(pb.AuthenticateResponse(token=token), store.revision)

    async def _new_token_key(self, call: Call) -> bytes:
        """Generate the token signing key, on the first login after a restore from backup."""
        context = self._context
        await context.allow(CommandKind.AUTH, call)
        command = AuthCommand(token_key=secrets.token_bytes(KEY_BYTES))
        try:
            await propose_internal(
                context.replica, CommandKind.AUTH, command, timeout_s=context.timeout_s(call)
            )
        except RaftError as error:
            raise context.api_error(error) from error
        if not context.store.auth.token_key:
            raise AUTH_NOT_ENABLED.error()
        return context.store.auth.token_key

    async def status(self, request: pb.AuthStatusRequest, call: Call) -> pb.AuthStatusResponse:
        context, store = self._context, self._context.store
        context.admit(call)
        await context.access.catch_up()
        response = pb.AuthStatusResponse(enabled=store.auth.is_enabled, authRevision=store.auth.revision)
        return context.with_header(response, store.revision)

    # -- changes --------------------------------------------------------------------------------------------

    async def enable(self, request: pb.AuthEnableRequest, call: Call) -> Message:
        context = self._context
        context.admit(call)
        started = started_members(context)
        unreached = [node_id for node_id in context.replica.status().unreached if node_id in started]
        if unreached and not context.store.auth.is_enabled:
            published = context.store.published_members()
            names = (
                published[node_id].name if node_id in published else f"{node_id:x}" for node_id in unreached
            )
            raise ApiError(
                Code.FAILED_PRECONDITION,
                f"{UNHEALTHY.message}: every member must learn that authentication is enabled. Start or "
                f"remove {', '.join(names)} first",
            )
        await context.read_barrier(call)
        command = AuthCommand(enable=Enable(token_key=secrets.token_bytes(KEY_BYTES)))
        response = await self._change(command, pb.AuthEnableResponse(), call)
        await wait_propagated(context, call, "authentication is enabled")
        return response

    async def disable(self, request: pb.AuthDisableRequest, call: Call) -> Message:
        context = self._context
        context.admit(call)
        await context.read_barrier(call)
        if not context.store.auth.is_enabled:
            return context.with_header(pb.AuthDisableResponse(), context.store.revision)
        return await self._change(AuthCommand(disable=request), pb.AuthDisableResponse(), call)

    async def user_add(self, request: pb.AuthUserAddRequest, call: Call) -> Message:
        self._context.admit(call)
        has_password = not request.options.no_password
        credentials = await self._credentials(request) if has_password else Credentials(name=request.name)
        return await self._change(AuthCommand(user_add=credentials), pb.AuthUserAddResponse(), call)

    async def user_change_password(self, request: pb.AuthUserChangePasswordRequest, call: Call) -> Message:
        self._context.admit(call)
        credentials = await self._credentials(request)
        if credentials.name == ROOT and not credentials.password_hash:
            raise ROOT_PASSWORD_EMPTY.error()
        command = AuthCommand(user_change_password=credentials)
        return await self._change(command, pb.AuthUserChangePasswordResponse(), call)

    async def _credentials(
        self, request: pb.AuthUserAddRequest | pb.AuthUserChangePasswordRequest
    ) -> Credentials:
        """Build the credentials for a request. An empty password leaves the user without one."""
        if request.hashedPassword:
            return Credentials(name=request.name, password_hash=decode_hash(request.hashedPassword))
        if is_empty(request.password):
            return Credentials(name=request.name)
        return Credentials(name=request.name, password_hash=await self._passwords.hash(request.password))

    def _plain_change(self, name: str, field: str) -> Callable[[Any, Call], Awaitable[Message]]:
        async def handler(request: Any, call: Call) -> Message:
            self._context.admit(call)
            response = getattr(pb, f"Auth{name}Response")()
            return await self._change(AuthCommand(**{field: request}), response, call)

        return handler

    async def _change(self, command: AuthCommand, response: Any, call: Call) -> Message:
        """Propose `command`, and return `response` once it is applied."""
        context = self._context
        await context.allow(CommandKind.AUTH, call)
        # Check even if authentication looks disabled locally: these commands could create a root user.
        await context.access.authorize(call, ROOT_WRITE, may_have_expired=True)
        caller = context.access.describe_caller(call)
        with logged_if_applied(partial(logger.info, "auth: %s by %s", _describe(command), caller)):
            data = command.SerializeToString()
            revision = revision_of(await context.propose(CommandKind.AUTH, call, command, data=data))
        context.fill_header(response.header, revision)
        return response  # type: ignore[no-any-return]

    # -- reads ----------------------------------------------------------------------------------------------

    async def user_get(self, request: pb.AuthUserGetRequest, call: Call) -> pb.AuthUserGetResponse:
        context, store = self._context, self._context.store
        caller = await self._caller_unless_root(call)
        if caller is not None and caller.name != request.name:
            raise PERMISSION_DENIED.error()
        if request.name not in store.auth.users:
            raise USER_NOT_FOUND.error()
        response = pb.AuthUserGetResponse(roles=store.auth.users[request.name].roles)
        return context.with_header(response, store.revision)

    async def role_get(self, request: pb.AuthRoleGetRequest, call: Call) -> pb.AuthRoleGetResponse:
        context, store = self._context, self._context.store
        caller = await self._caller_unless_root(call)
        if caller is not None and request.role not in caller.roles:
            raise PERMISSION_DENIED.error()
        if request.role not in store.auth.roles:
            raise ROLE_NOT_FOUND.error()
        everything = [Permission(permType=Permission.READWRITE, range_end=EVERY_KEY_FROM)]
        granted = everything if request.role == ROOT else store.auth.roles[request.role].permissions
        return context.with_header(pb.AuthRoleGetResponse(perm=granted), store.revision)

    async def user_list(self, request: pb.AuthUserListRequest, call: Call) -> pb.AuthUserListResponse:
        context, store = self._context, self._context.store
        context.admit(call)
        await context.read_barrier(call)
        return context.with_header(pb.AuthUserListResponse(users=store.auth.users), store.revision)

    async def role_list(self, request: pb.AuthRoleListRequest, call: Call) -> pb.AuthRoleListResponse:
        context, store = self._context, self._context.store
        context.admit(call)
        await context.read_barrier(call)
        return context.with_header(pb.AuthRoleListResponse(roles=store.auth.roles), store.revision)

    async def _caller_unless_root(self, call: Call) -> User | None:
        """Admit a read and wait at the read barrier. Return the caller, who may see only their own user and
        roles, or None if the caller may see everything."""
        context = self._context
        context.admit(call)
        await context.read_barrier(call)
        if context.access.permissions(call, may_have_expired=True).is_root:
            return None
        return context.store.auth.users[context.access.user(call, may_have_expired=True)]


def _describe(command: AuthCommand) -> str:
    """Describe a command by its kind, user and role, for logging."""
    [(field, request)] = command.ListFields()
    names = (repr(value) for _, value in request.ListFields() if isinstance(value, str))
    has_no_password = isinstance(request, Credentials) and not request.password_hash
    return " ".join((field.name.replace("_", " "), *names)) + (" (no password)" if has_no_password else "")
