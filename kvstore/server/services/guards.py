"""Wraps method handlers so that they run only for callers that meet the rules in access_rules.py.

A stream is checked when it opens, and again after each change to users or roles. It stays open when its
token expires. A watch stream stays open even if it fails the first check (`RefusedWatches`).

A client that cannot renew its lease loses its locks while it may still be working. Renewals therefore accept
more credentials than other requests do, always within the user's current permissions. An expired token can
renew any lease. A token issued for an old password can renew the leases that its stream has renewed before.
"""

import asyncio
import logging
import math
import time
from collections import OrderedDict
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing, suppress
from typing import Any, Final

from kvstore.auth.checked import was_skipped
from kvstore.auth.state import Account
from kvstore.errors import PERMISSION_DENIED, ApiError
from kvstore.pb.rpc_pb2 import LeaseKeepAliveResponse, TxnRequest, WatchRequest
from kvstore.server.requests.access import Access, OptimisticCall, get_token, reconnect_error
from kvstore.server.requests.access_rules import ANONYMOUS, LEASE_RENEWAL, RULES, USER_READ, Required, Rule
from kvstore.server.requests.calls import AnyMethod, BidiMethod, Call, Method, Reply, StreamMethod
from kvstore.server.requests.context import ApiContext
from kvstore.server.services.watch import format_cancel_reason, refusal
from kvstore.store import Store
from kvstore.validation import check_txn

logger = logging.getLogger(__name__)

HINT_INTERVAL_S: Final = 600.0
"""The interval between log hints about allowing an anonymous request. Such clients retry forever."""

IDLE_STREAMS_MAX: Final = 10_000
"""The maximum number of idle, unauthenticated watch streams, which anyone can open. At the limit, a new
stream evicts the longest-idle stream, so that it always gets its response."""


class Guards:
    """Adds authentication and authorization to the handlers of unary and streaming methods."""

    def __init__(self, context: ApiContext) -> None:
        self._store = context.store
        self._access = context.access
        self._open_paths = {ANONYMOUS[kind] for kind in context.settings.auth_allow_anonymous}
        self._max_txn_ops = context.settings.max_txn_ops
        self._refused_watches = RefusedWatches(context)
        self._last_hint_s: dict[str, float] = {}

    def guard(self, method: AnyMethod) -> AnyMethod:
        """Return `method` with its rule enforced. `Method.fast_path` must do its own checks."""
        entry = RULES[method.path]
        if entry is None or method.path in self._open_paths:
            return method
        rule: Rule = (lambda request: entry) if isinstance(entry, Required) else entry
        if isinstance(method, Method):
            return self._guard_unary(method, rule)
        if isinstance(method, StreamMethod):
            return self._guard_stream(method, rule)
        if method.path == ANONYMOUS[LEASE_RENEWAL]:
            return self._guard_renewals(method, rule)
        return self._guard_watches(method, rule)

    def _guard_unary(self, method: Method, rule: Rule) -> Method:
        access = self._access

        async def handler(request: Any, call: Call) -> Reply:
            auth = self._store.auth
            if not access.is_open:
                await self._authenticate(method, call)
                if isinstance(request, TxnRequest):  # the rule's cost grows with the operations
                    check_txn(request, self._max_txn_ops)
                required = rule(request)
                if precondition := await access.check_optimistically(call, required):
                    try:
                        return await method.handler(request, OptimisticCall(call, precondition))
                    except ApiError as error:
                        if not was_skipped(error):
                            raise
                await access.authorize_unary(call, required, may_have_expired=True)
            reply = await method.handler(request, call)
            if self._store.auth is not auth and not (required := rule(request)).is_write:
                await access.check(call, required, may_have_expired=True)
            return reply

        return method._replace(handler=handler)

    def _guard_stream(self, method: StreamMethod, rule: Rule) -> StreamMethod:
        access = self._access

        async def handler(request: Any, call: Call) -> AsyncGenerator[Reply]:
            auth, required = self._store.auth, rule(request)
            await access.authorize(call, required)
            async with aclosing(method.handler(request, call)) as replies:
                async for reply in replies:
                    if self._store.auth is not auth:
                        auth = self._store.auth
                        try:
                            await access.check(call, required, may_have_expired=True)
                        except ApiError as error:
                            raise reconnect_error(error) from None
                    yield reply

        return method._replace(handler=handler)

    def _guard_watches(self, method: BidiMethod, rule: Rule) -> BidiMethod:
        access = self._access

        async def checked(requests: AsyncIterator[Any], call: Call) -> AsyncGenerator[Any]:
            async for request in requests:
                if not access.is_open:
                    try:
                        await access.authorize(call, rule(request), may_have_expired=True)
                    except ApiError as error:
                        raise reconnect_error(error) from None
                yield request

        guarded = method._replace(
            handler=lambda requests, call: method.handler(checked(requests, call), call)
        )

        async def handler(requests: AsyncIterator[Any], call: Call) -> AsyncGenerator[Reply]:
            try:
                await self._authenticate(method, call)
                replies = guarded.handler(requests, call)
            except ApiError as error:
                replies = self._refused_watches.serve(guarded, requests, call, error)
            async with aclosing(replies):
                async for reply in replies:
                    yield reply

        return method._replace(handler=handler)

    def _guard_renewals(self, method: BidiMethod, rule: Rule) -> BidiMethod:
        async def checked(requests: AsyncIterator[Any], renewer: _Renewer) -> AsyncGenerator[Any]:
            async for request in requests:
                if not self._access.is_open:
                    await renewer.authorize(request.ID, rule(request))
                yield request

        async def handler(requests: AsyncIterator[Any], call: Call) -> AsyncGenerator[Reply]:
            await self._authenticate(method, call, may_have_expired=True)
            renewer = _Renewer(self._store, self._access, call)
            async with aclosing(method.handler(checked(requests, renewer), call)) as replies:
                async for reply in replies:
                    assert isinstance(reply, LeaseKeepAliveResponse)
                    renewer.record(reply)
                    yield reply

        return method._replace(handler=handler)

    async def _authenticate(self, method: AnyMethod, call: Call, *, may_have_expired: bool = False) -> None:
        """Raise ApiError unless the caller is a valid user."""
        authorize = self._access.authorize_unary if isinstance(method, Method) else self._access.authorize
        try:
            await authorize(call, USER_READ, may_have_expired=may_have_expired)
        except ApiError:
            if not get_token(call):
                self._log_hint(method.path)
            raise

    def _log_hint(self, path: str) -> None:
        now_s = time.monotonic()
        for kind, allowed_path in ANONYMOUS.items():
            if path == allowed_path and now_s - self._last_hint_s.get(kind, -math.inf) >= HINT_INTERVAL_S:
                self._last_hint_s[kind] = now_s
                logger.warning(
                    "auth: refused a %s request without a login. To allow it, as etcd did before 3.5.28, "
                    "start every member with --auth-allow-anonymous=%s",
                    kind.replace("-", " "),
                    kind,
                )


class _Renewer:
    """The authorization state of one renewal stream."""

    def __init__(self, store: Store, access: Access, call: Call) -> None:
        self._store = store
        self._access = access
        self._call = call
        self._account: Account | None = None
        """The caller's account when its credentials were last accepted."""
        self._renewed: set[int] = set()

    async def authorize(self, lease_id: int, required: Required) -> None:
        with suppress(ApiError):
            return await self._check(lease_id, required)
        await self._access.catch_up()
        return await self._check(lease_id, required)

    async def _check(self, lease_id: int, required: Required) -> None:
        auth = self._store.auth
        if not auth.is_enabled:
            return
        try:
            self._account = auth.account(self._access.user(self._call, may_have_expired=True))
        except ApiError:
            if self._account is None or not auth.has(self._account) or lease_id not in self._renewed:
                raise
        if not await self._access.meets(auth.permissions(self._account.name), required):
            raise PERMISSION_DENIED.error()

    def record(self, response: LeaseKeepAliveResponse) -> None:
        """Record a renewed lease. Clients do not report abandoned leases, so ended leases are pruned once
        they make up the majority."""
        leases = self._store.leases
        if response.TTL and self._account is not None:
            self._renewed.add(response.ID)
        if len(self._renewed) > 2 * len(leases):
            self._renewed = {lease_id for lease_id in self._renewed if leases.get(lease_id) is not None}


class RefusedWatches:
    """Serves the watch streams of unauthenticated callers.

    As in etcd, the stream stays open, and each create request gets a response that is both `created` and
    `canceled`, with the error as its reason. jetcd logs in again only after such a response; it treats the
    status UNAUTHENTICATED as final. It then half-closes the stream, and resumes the watch on a new stream
    after half a second. A half-closed stream must therefore end immediately. Otherwise jetcd would mistake
    the end for a failure of the resumed watch, resume it again, and get each event twice.

    A JSON client can send nothing more, so its stream ends with the error after the first rejection.
    """

    def __init__(self, context: ApiContext) -> None:
        self._context = context
        self._idle: OrderedDict[asyncio.Timeout, None] = OrderedDict()
        """The timeout of each stream that is waiting for a request, oldest first."""

    async def serve(
        self, method: BidiMethod, requests: AsyncIterator[WatchRequest], call: Call, error: ApiError
    ) -> AsyncGenerator[Reply]:
        """Reject the watches of a call that failed authentication with `error`. If authentication succeeds
        on a later create request, as after `auth disable`, `method` serves the rest of the call."""
        while True:
            request = await self._next_create(requests, error)
            try:
                await self._context.access.check(call, USER_READ)
                break
            except ApiError as latest:
                error = latest
            response = refusal(format_cancel_reason(error))
            self._context.fill_header(response.header, self._context.store.revision)
            yield response
            if getattr(call, "is_json", False):
                raise error
        async with aclosing(method.handler(_prepend(request, requests), call)) as replies:
            async for reply in replies:
                yield reply

    async def _next_create(self, requests: AsyncIterator[WatchRequest], error: ApiError) -> WatchRequest:
        """Wait for a create request. Raises ApiError after a half-close, or if too many streams wait."""
        if len(self._idle) >= IDLE_STREAMS_MAX:
            oldest, _ = self._idle.popitem(last=False)
            oldest.reschedule(asyncio.get_running_loop().time())
        timeout = asyncio.timeout(None)
        try:
            async with timeout:
                self._idle[timeout] = None
                async for request in requests:
                    if request.HasField("create_request"):
                        return request
        except TimeoutError:
            pass
        finally:
            self._idle.pop(timeout, None)
        raise reconnect_error(error)


async def _prepend(first: WatchRequest, others: AsyncIterator[WatchRequest]) -> AsyncIterator[WatchRequest]:
    yield first
    async for request in others:
        yield request
