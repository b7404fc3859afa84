"""Password login, and attaching the resulting token to every request.

The client logs in on its first request, at the member that receives it. Concurrent requests share one login.
All members accept the token, so it survives a failover.

A server rejects a token that is expired or predates a change to users or roles. This happens before the
request is executed, so the client logs in again and retries the request once, even if it is a write.
While authentication is off, requests carry no token; the first rejection shows that it was turned on.

An etcd token contains a log index, and etcd holds a request until it has applied that index. After a restore
from a snapshot, that may never happen, so a timeout also triggers a background login. The old token stays in
use until the login succeeds, which requires etcd to have a majority.
"""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from contextlib import aclosing
from typing import Any, Final

from google.protobuf.message import Message

from kvstore.client import connection as wire
from kvstore.client.arguments import to_bytes
from kvstore.client.connection import (
    MESSAGE_BYTES_MAX,
    REQUIRE_LEADER,
    Connection,
    Deadline,
    Metadata,
    Method,
)
from kvstore.client.errors import (
    PERMISSION_DENIED_TEXT,
    TOKEN_REJECTED_TEXTS,
    ClientError,
    RequestRefused,
    Unavailable,
)
from kvstore.pb import rpc_pb2

_AUTH_OFF_TEXT: Final = "etcdserver: authentication is not enabled"

_LOGIN_TIMEOUT_S_MIN: Final = 5.0
"""Checking a password is slow by design. A login continues after its request times out, so that the next
request can use the token."""
_REFRESH_INTERVAL_S: Final = 5.0
"""Timeouts start at most one login per interval, since the server may be overloaded."""


class Login:
    """A user's credentials and current token, shared by all of a client's connections."""

    def __init__(self, user: str, password: str) -> None:
        for name, value in (("user", user), ("password", password)):
            if not isinstance(value, str):
                raise TypeError(f"{name} must be str, not {type(value).__name__}")
            to_bytes(name, value)
        if not user:
            raise ValueError("a password needs a user")
        self.user = user
        self.password = password
        self.token: Metadata | None = None
        """The metadata that carries the token. Empty if authentication is off; None if a login is needed."""

    def discard(self, token: Metadata) -> None:
        """Forget a rejected token, unless another request already replaced it."""
        if self.token == token:
            self.token = None


class AuthenticatedConnection(Connection):
    """A connection that logs in when necessary and adds the token to each request."""

    def __init__(
        self,
        endpoint: str,
        connect_timeout_s: float,
        credentials: Any,
        login: Login,
        response_bytes_max: int = MESSAGE_BYTES_MAX,
    ) -> None:
        super().__init__(endpoint, connect_timeout_s, credentials, response_bytes_max)
        self._login = login
        self.probe_token = lambda: login.token or ()
        self._logins: dict[Metadata, asyncio.Task[Metadata | ClientError]] = {}
        """The latest login with and without the leader requirement, keyed by its metadata."""
        self._next_refresh = Deadline(0)

    @property
    def can_send_early(self) -> bool:
        """False until logged in: no password is sent before the port has responded in HTTP/2."""
        return self._login.token is not None and super().can_send_early

    async def call_with_trailers[Response: Message](
        self, method: Method[Response], request: Message, deadline: Deadline, metadata: Metadata = ()
    ) -> tuple[Response, dict[str, str]]:
        token = await self._token(deadline, metadata, method.is_write)
        try:
            return await super().call_with_trailers(method, request, deadline, (*metadata, *token))
        except RequestRefused as error:
            if error.message not in TOKEN_REJECTED_TEXTS:
                raise
        except ClientError as error:
            if token and error.code == "DEADLINE_EXCEEDED" and self._next_refresh.left_s <= 0:
                self._next_refresh = Deadline(_REFRESH_INTERVAL_S)
                self._start_login(deadline, metadata)
            raise
        self._login.discard(token)
        token = await self._token(deadline, metadata, method.is_write)
        return await super().call_with_trailers(method, request, deadline, (*metadata, *token))

    def stream[Response: Message](
        self, method: Method[Response], request: Message, silence_s: float, metadata: Metadata = ()
    ) -> AsyncGenerator[Response]:
        stream = super().stream
        return self._responses(
            lambda token: stream(method, request, silence_s, (*metadata, *token)),
            silence_s,
            metadata,
            asyncio.Event(),
        )

    def subscribe[Response: Message](
        self,
        method: Method[Response],
        request: Message,
        first_s: float,
        metadata: Metadata = (),
        more: AsyncIterator[Message] | None = None,
    ) -> AsyncGenerator[Response]:
        subscribe = super().subscribe
        accepted = asyncio.Event()

        def open_stream(token: Metadata) -> AsyncGenerator[Response]:
            # `more` can be iterated only once, so it is kept for the stream that the server accepts.
            deferred = None if more is None else _yield_once_set(accepted, more)
            return subscribe(method, request, first_s, (*metadata, *token), deferred)

        return self._responses(open_stream, first_s, metadata, accepted)

    async def _responses[Response: Message](
        self,
        open_stream: Callable[[Metadata], AsyncGenerator[Response]],
        login_s: float,
        metadata: Metadata,
        accepted: asyncio.Event,
    ) -> AsyncGenerator[Response]:
        """Call `open_stream` with a token and yield the responses, setting `accepted` on the first.

        If the token is rejected before the first response, reopen the stream once with a new token. If it is
        rejected later, raise Unavailable: only the caller knows where to resume.
        """
        for is_retry in (False, True):
            token = await self._token(Deadline(login_s), metadata)
            try:
                async with aclosing(open_stream(token)) as responses:
                    async for response in responses:
                        if (reason := _token_rejection(response)) and (accepted.is_set() or not is_retry):
                            break
                        accepted.set()
                        yield response
                    else:
                        return
            except RequestRefused as error:
                reason = error.message
                if reason not in TOKEN_REJECTED_TEXTS or (is_retry and not accepted.is_set()):
                    raise
            self._login.discard(token)
            if accepted.is_set():
                raise Unavailable(reason, code="UNAUTHENTICATED", endpoint=self.endpoint)

    async def _token(self, deadline: Deadline, metadata: Metadata, is_write: bool = False) -> Metadata:
        """Return the token, logging in first if necessary. Raises RequestRefused or Unavailable, since the
        request itself has not been sent."""
        if self._login.token is not None:
            return self._login.token
        login = self._start_login(deadline, metadata)
        await asyncio.wait([login], timeout=deadline.left_s)
        outcome = login.result() if login.done() else self._no_answer(deadline)
        if not isinstance(outcome, ClientError):
            return outcome
        if outcome.code == "DEADLINE_EXCEEDED":
            self.has_failed = True  # the member may be paused: try the others first
        raise type(outcome)(outcome.message, code=outcome.code, endpoint=self.endpoint, is_write=is_write)

    def _start_login(self, deadline: Deadline, metadata: Metadata) -> asyncio.Task[Metadata | ClientError]:
        """Start or join the login for a request. It requires a leader only if the request does."""
        required = tuple(item for item in metadata if item in REQUIRE_LEADER)
        if required not in self._logins or self._logins[required].done():
            timeout_s = max(deadline.left_s, _LOGIN_TIMEOUT_S_MIN)
            self._logins[required] = asyncio.create_task(self._log_in(timeout_s, required))
        return self._logins[required]

    async def _log_in(self, timeout_s: float, metadata: Metadata) -> Metadata | ClientError:
        """Log in and return the token or the error, which all waiting requests share."""
        request = rpc_pb2.AuthenticateRequest(name=self._login.user, password=self._login.password)
        token: Metadata = ()
        try:
            response, _ = await super().call_with_trailers(
                wire.AUTHENTICATE, request, Deadline(timeout_s), metadata
            )
            token = (("token", response.token),)
        except ClientError as error:
            if error.message != _AUTH_OFF_TEXT:
                return error
        self._login.token = token
        return token

    def _no_answer(self, deadline: Deadline) -> Unavailable:
        return Unavailable(f"no answer to the login within {deadline.limit_s:g} s", code="DEADLINE_EXCEEDED")

    async def close(self) -> None:
        for login in self._logins.values():
            login.cancel()
        await super().close()


def _token_rejection(response: Message) -> str | None:
    """Return a watch's cancel reason if a new token may help, otherwise None.

    etcd 3.5.1 also reports "permission denied" for a watch with an expired token.
    """
    reason = response.cancel_reason if isinstance(response, rpc_pb2.WatchResponse) else ""
    return reason if reason.endswith((*TOKEN_REJECTED_TEXTS, PERMISSION_DENIED_TEXT)) else None


async def _yield_once_set(event: asyncio.Event, messages: AsyncIterator[Message]) -> AsyncGenerator[Message]:
    await event.wait()
    async for message in messages:
        yield message
