"""Authenticates and authorizes callers. guards.py applies the rules in access_rules.py to every call.

The member that receives a call checks it against its local state, which may lag behind the log. Even so, an
acknowledged change to users or roles applies to every later write and linearizable read, on every member:

* A write is checked optimistically: its command is skipped if users or roles have changed by the time it is
  applied. In that case, or if `check_optimistically` declines, the write is checked after a read barrier.
* A read is checked before it runs, and again before each response if users or roles have changed. So it is
  always checked against a state at least as new as the data it returns.
* A denied request is rechecked after a read barrier, since the permission may just have been granted.

Serializable reads, status requests, watches and lease renewals are authorized from local state alone. A
revocation affects them once this member applies it, which even the leader may do after acknowledging it.

ADR 0035 has the safety argument, and the one case in which a member is unaware that checks are required.
"""

from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final

from kvstore.auth.checked import Precondition
from kvstore.auth.permissions import ROOT_PERMISSIONS, KeySet, Permissions
from kvstore.auth.tokens import Tokens
from kvstore.commands import CommandKind
from kvstore.errors import INVALID_AUTH_TOKEN, PERMISSION_DENIED, USER_EMPTY, ApiError, Code
from kvstore.mvcc import leases
from kvstore.mvcc.keys import Span
from kvstore.mvcc.view import View
from kvstore.replica import Replica
from kvstore.server.requests.access_rules import Required
from kvstore.server.requests.ack_metadata import ACK_KEY
from kvstore.server.requests.calls import Call, DirectCall
from kvstore.server.requests.reserved import REPAIR_KEY, ReservedKeys
from kvstore.slices import Sliced
from kvstore.store import Store
from raft import RaftError

TOKEN_KEY: Final = "token"  # noqa: S105 # a metadata key

CATCH_UP_S: Final = 1.0
"""How long a member tries to catch up before falling back to its local state. Without a majority, an operator
must still be able to log in and query the status."""

_EMPTY_RANGE: Final = b"\0", b"\0"


class OptimisticCall:
    """A `Call` that was authorized against possibly stale users and roles."""

    def __init__(self, call: Call, precondition: Precondition) -> None:
        self._call = call
        self.precondition: Precondition | None = precondition
        """None once one of the call's writes has confirmed the precondition."""

    def __getattr__(self, name: str) -> Any:
        return getattr(self._call, name)


class Access:
    """Identifies callers and checks their permissions against the users and roles in the store."""

    def __init__(
        self,
        store: Store,
        replica: Replica,
        reserved: ReservedKeys,
        tokens: Tokens,
        before_write: Callable[[Call], Awaitable[None]],
    ) -> None:
        """The callback `before_write` admits a write and waits at the read barrier."""
        self._store = store
        self._replica = replica
        self._reserved = reserved
        self.tokens = tokens
        self._before_write = before_write
        self.has_caught_up = False
        """Whether the state includes everything that was committed before this process started. The first
        read barrier of a request sets it."""

    @property
    def is_open(self) -> bool:
        """Whether writes can skip authorization. Authentication must be disabled, and this member must have
        caught up: after a restart, its state may predate the command that enabled authentication."""
        return self.has_caught_up and not self._store.auth.is_enabled

    @property
    def is_optimistic(self) -> bool:
        """Whether writes may be checked without a read barrier, and proposed as CHECKED commands."""
        return (
            self.has_caught_up
            and self._store.auth.is_enabled
            and CommandKind.CHECKED in self._replica.command_kinds
        )

    async def check_optimistically(self, call: Call, required: Required) -> Precondition | None:
        """Authorize an authenticated write against the local state, and return what must still hold when it
        is applied. Return None if it is denied, or if a CHECKED command cannot verify it. Raises ApiError."""
        if not (required.is_write and self.is_optimistic) or required.root:
            return None
        if call.metadata(ACK_KEY) is not None:  # the write is acknowledged before it could be skipped
            return None
        revision, permissions = self._store.auth.revision, self.permissions(call, may_have_expired=True)
        if permissions.is_root:
            return Precondition(revision)
        lease_ids = set(required.written_leases)
        if (
            len(lease_ids) > 1
            or call.metadata(REPAIR_KEY) is not None
            or not self.allows(permissions, required)
        ):
            return None
        if not lease_ids:
            return Precondition(revision)
        [lease_id] = lease_ids
        # If the lease has no keys yet, concurrent writes will most likely attach keys near this write's key.
        keys = await self._store.read(partial(_key_bounds, lease_id)) or next(iter(required.writes), None)
        allowed = _EMPTY_RANGE if keys is None else permissions.writable.covering_range(keys)
        return None if allowed is None else Precondition(revision, lease_id, *allowed)

    def user(self, call: Call | DirectCall, *, may_have_expired: bool = False) -> str:
        """Return the name of the caller, from its token or else its client certificate. Raises ApiError.

        `may_have_expired` accepts an expired token, for a call that already passed a check.
        """
        auth = self._store.auth
        if (token := get_token(call)) is not None:
            return self.tokens.user_of(token, auth, may_have_expired=may_have_expired)
        name = call.common_name()
        if not name:
            raise USER_EMPTY.error()
        if name not in auth.users:
            raise PERMISSION_DENIED.error()
        return name

    def describe_caller(self, call: Call) -> str:
        """Describe the caller of an admitted call, for logging. Raises ApiError."""
        return repr(self.user(call, may_have_expired=True)) if self._store.auth.is_enabled else "a client"

    def permissions(self, call: Call | DirectCall, *, may_have_expired: bool = False) -> Permissions:
        """Return the caller's permissions, or root's if authentication is disabled. Raises ApiError."""
        auth = self._store.auth
        if not auth.is_enabled:
            return ROOT_PERMISSIONS
        return auth.permissions(self.user(call, may_have_expired=may_have_expired))

    def hidden_from(self, call: Call) -> Span | None:
        """Return the keys that the scans of an admitted call must skip. Raises ApiError."""
        return None if self.permissions(call, may_have_expired=True).is_root else self._reserved.span

    def allows(self, permissions: Permissions, required: Required) -> bool:
        """Return whether `permissions` meet `required`, except for the keys of leases."""
        if permissions.is_root:
            return True
        reserved = self._reserved.span
        return (
            not required.root
            and all(
                permissions.readable.covers(keys) and not keys.overlaps(reserved) for keys in required.reads
            )
            and all(permissions.readable.covers(keys) and keys.without(reserved) for keys in required.scans)
            and all(permissions.writable.covers(keys) and keys.without(reserved) for keys in required.writes)
        )

    def allows_key(self, permissions: Permissions, key: bytes, *, is_write: bool) -> bool:
        """Like `allows` for a plain get or put, but without building a rule."""
        allowed = permissions.writable if is_write else permissions.readable
        return permissions.is_root or (
            allowed.covers(Span(key, None)) and not key.startswith(self._reserved.prefixes)
        )

    async def authorize(self, call: Call, required: Required, *, may_have_expired: bool = False) -> None:
        if required.is_write:
            await self._before_write(call)
        else:
            with suppress(ApiError):
                return await self.check(call, required, may_have_expired=may_have_expired)
            await self.catch_up()
        return await self.check(call, required, may_have_expired=may_have_expired)

    async def authorize_unary(
        self, call: Call, required: Required, *, may_have_expired: bool = False
    ) -> None:
        """Like `authorize`, but if the caller requires a leader, only a member with the latest users and
        roles denies access. Other members report that they are unavailable, so that the caller fails over."""
        if required.is_write or call.metadata("hasleader") != "true":
            return await self.authorize(call, required, may_have_expired=may_have_expired)
        with suppress(ApiError):
            return await self.check(call, required, may_have_expired=may_have_expired)
        await self._before_write(call)
        return await self.check(call, required, may_have_expired=may_have_expired)

    async def catch_up(self) -> bool:
        """Wait briefly for the latest users and roles, if there is a leader to get them from. Return
        whether this member has them now."""
        if self._replica.leader:
            with suppress(RaftError):
                await self._replica.read_barrier(timeout_s=CATCH_UP_S)
                return True
        return False

    async def check(self, call: Call, required: Required, *, may_have_expired: bool = False) -> None:
        """Like `authorize`, but use only the local state."""
        permissions = self.permissions(call, may_have_expired=may_have_expired)
        if permissions.is_root:
            return
        if call.metadata(REPAIR_KEY) is not None or not await self.meets(permissions, required):
            raise PERMISSION_DENIED.error()

    async def meets(self, permissions: Permissions, required: Required) -> bool:
        """Return whether `permissions` meet `required`, including the keys of leases."""
        return permissions.is_root or (
            self.allows(permissions, required)
            and await self._covers_leases(permissions.readable, required.read_leases)
            and await self._covers_leases(permissions.writable, required.written_leases)
        )

    async def _covers_leases(self, allowed: KeySet, lease_ids: Sequence[int]) -> bool:
        return not lease_ids or await self._store.read(partial(_covers_lease_keys, allowed, set(lease_ids)))


def get_token(call: Call | DirectCall) -> str | None:
    token = call.metadata(TOKEN_KEY) or call.metadata("authorization")
    return token.removeprefix("Bearer ") if token else None


def reconnect_error(error: ApiError) -> ApiError:
    """Return the error that ends an open stream whose caller failed a check.

    If a new login may help, the code is UNAVAILABLE. Only then does etcd's Go client log in and resume.
    """
    if error.message in (USER_EMPTY.message, INVALID_AUTH_TOKEN.message):
        return ApiError(Code.UNAVAILABLE, error.message, retryable=True)
    return error


def _key_bounds(lease_id: int, view: View) -> Sliced[Span | None]:
    yield from ()
    return leases.key_bounds(view, lease_id)


def _covers_lease_keys(allowed: KeySet, lease_ids: set[int], view: View) -> Sliced[bool]:
    """Return whether `allowed` covers all keys attached to these leases."""
    for lease_id in lease_ids:
        bounds = leases.key_bounds(view, lease_id)
        if bounds is None or allowed.covers(bounds):  # the usual case, which needs no scan
            continue
        for checked, key in enumerate((yield from leases.keys_of(view, lease_id)), 1):
            if not allowed.covers(Span(key, None)):
                return False
            if checked % leases.SLICE_KEYS == 0:
                yield
    return True
