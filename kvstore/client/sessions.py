"""Exactly-once writes: a put, delete or txn whose outcome is unknown is retried in a session.

The cluster remembers the latest write of each session (kvstore.mvcc.sessions), so each in-flight call takes
its own session from a pool. The client generates a new session's name itself. The name includes a *birth
index*: a recent log index, obtained from a member.

If the server is etcd, runs an earlier release or has sessions disabled, writes are sent without a session and
are never retried blindly.

A write in an evicted session could not be retried. A write therefore only uses a session that was used
recently, or whose birth index is above the *floor* that a member recently reported. Only sessions born at or
below that index can have been evicted.

After an attempt with an unknown outcome, only the session's stored response shows what happened. If a later
attempt is rejected, the earlier one may still have been applied.
"""

import asyncio
import os
from collections.abc import Awaitable
from dataclasses import dataclass
from typing import Final

from google.protobuf.message import Message

from kvstore.client import connection as wire
from kvstore.client.connection import Connection, Deadline, Metadata, Method
from kvstore.client.errors import (
    LOGIN_FAILED_TEXT,
    SESSION_EXPIRED_TEXT,
    ClientError,
    OutcomeUnknown,
    RequestRefused,
    Unavailable,
)
from kvstore.pb.session_pb2 import SessionsOpenRequest, SessionsOpenResponse

DISABLED_RECHECK_S: Final = 1.0
UNSUPPORTED_RECHECK_S: Final = 60.0
"""The delays before rechecking a cluster with sessions disabled, and a server without session support."""

FRESH_S: Final = 2.0
"""How long a session is assumed to exist after it was used or confirmed. No cluster turns over its whole
session table in this time."""

_OPEN_REQUEST: Final = SessionsOpenRequest()


@dataclass(slots=True)
class Session:
    """The client's state for one session."""

    cluster_id: int
    birth_index: int
    name: str
    """The cluster id, the birth index and a random number, as sent in the metadata."""
    sequence: int = 0
    fresh: Deadline | None = None
    """How long the session is assumed to exist, counted from the start of its last successful write."""


class Sessions:
    """A client's pool of idle sessions."""

    def __init__(self) -> None:
        self._open_response = SessionsOpenResponse()
        """The latest Sessions/Open response. Its birth index is 0 if the cluster has no sessions."""
        self._refresh_deadline = Deadline(0)
        """The time at which that response must be refreshed."""
        self._pending_opens: dict[Connection, asyncio.Future[ClientError | None]] = {}
        """The in-flight Open requests. Each resolves to its error, or to None."""
        self._idle: list[Session] = []

    async def take(self, connection: Connection, deadline: Deadline) -> Session | None:
        """Return a session for a new write; None if the cluster has none. Raises ClientError."""
        if self._idle and (fresh := self._idle[-1].fresh) and fresh.left_s:
            session = self._idle.pop()
        else:
            await self.refresh(connection, deadline)
            if not self._open_response.birth_index:
                return None
            session = self._confirmed_session()
        session.sequence += 1
        return session

    def _confirmed_session(self) -> Session:
        """Return an idle session that cannot have been evicted, or else a new one."""
        cluster_id, birth_index = self._open_response.header.cluster_id, self._open_response.birth_index
        while self._idle:
            session = self._idle.pop()
            if session.cluster_id == cluster_id and session.birth_index > self._open_response.floor:
                return session
        return Session(cluster_id, birth_index, f"{cluster_id:016x}{birth_index:016x}{os.urandom(8).hex()}")

    async def refresh(self, connection: Connection, deadline: Deadline) -> None:
        """Refresh the birth index from the member if it is stale. A burst of writes shares one request."""
        while not self._refresh_deadline.left_s and (opening := self._pending_opens.get(connection)):
            await asyncio.wait([opening], timeout=deadline.left_s)
            if not opening.done():
                text = f"no answer within {deadline.limit_s:g} s"
                raise Unavailable(text, code="DEADLINE_EXCEEDED", endpoint=connection.endpoint, is_write=True)
            if failure := opening.result():
                raise type(failure)(
                    failure.message, code=failure.code, endpoint=failure.endpoint, is_write=True
                )
        if self._refresh_deadline.left_s:
            return
        self._pending_opens[connection], failure = asyncio.get_running_loop().create_future(), None
        try:
            await self._open(connection, deadline)
        except ClientError as error:
            error.is_write, failure = True, error
            raise
        finally:
            self._pending_opens.pop(connection).set_result(failure)

    async def _open(self, connection: Connection, deadline: Deadline) -> None:
        try:
            opened = await connection.call(wire.SESSIONS_OPEN, _OPEN_REQUEST, deadline, wire.REQUIRE_LEADER)
        except RequestRefused as error:
            if error.message == LOGIN_FAILED_TEXT:  # the write would fail the same way
                raise
            self._open_response = SessionsOpenResponse()
            self._refresh_deadline = Deadline(UNSUPPORTED_RECHECK_S if error.code == "UNIMPLEMENTED" else 0)
        else:
            self._open_response = opened
            self._refresh_deadline = Deadline(FRESH_S if opened.birth_index else DISABLED_RECHECK_S)

    def release(self, session: Session) -> None:
        self._idle.append(session)

    def discard_all(self) -> None:
        """Discard all sessions after a server rejected one."""
        self._idle, self._open_response, self._refresh_deadline = [], SessionsOpenResponse(), Deadline(0)


class SessionWrite[Response: Message]:
    """The retry state of one exactly-once write."""

    __slots__ = ("_deadline", "_metadata", "_method", "_request", "_session", "_sessions", "unknown")

    def __init__(
        self,
        sessions: Sessions,
        method: Method[Response],
        request: Message,
        deadline: Deadline,
        metadata: Metadata,
    ) -> None:
        self._sessions = sessions
        self._method = method
        self._request = request
        self._deadline = deadline
        self._metadata = metadata
        self._session: Session | None = None
        self.unknown: OutcomeUnknown | None = None
        """The error of the last attempt that may have been applied."""

    async def prepare_while(self, connecting: Awaitable[None], connection: Connection) -> None:
        """Request a session while awaiting `connecting`, which saves a round trip. Raises ClientError.

        The write itself waits for the response: if sent to a hung member, its outcome would be unknown.
        """
        if self._session is not None:
            return await connecting
        refreshing = asyncio.create_task(self._sessions.refresh(connection, self._deadline))
        try:
            await connecting
            await refreshing
        finally:
            refreshing.cancel()
            await asyncio.gather(refreshing, return_exceptions=True)

    async def attempt(self, connection: Connection) -> tuple[Response, dict[str, str]]:
        """Send the write once. Raises Unavailable if it may be retried, otherwise another ClientError."""
        for _ in range(2):
            session = self._session = self._session or await self._sessions.take(connection, self._deadline)
            if session is None:
                return await connection.call_with_trailers(
                    self._method, self._request, self._deadline, self._metadata
                )
            try:
                return await self._send(connection, session)
            except OutcomeUnknown as error:
                self.unknown = error
                raise _as_retryable(error) from None
            except RequestRefused as error:
                refusal = error
            if refusal.is_stored:
                raise refusal
            if self.unknown is not None:
                if refusal.message == SESSION_EXPIRED_TEXT:
                    raise OutcomeUnknown(
                        refusal.message, code=refusal.code, endpoint=refusal.endpoint, is_write=True
                    )
                break  # another member, or a later attempt, may reach the stored response
            if refusal.message != SESSION_EXPIRED_TEXT and refusal.code != "UNIMPLEMENTED":
                raise refusal
            self._sessions.discard_all()
            self._session = None
        raise _as_retryable(refusal)

    def end(self) -> None:
        """Return the session to the pool. Once the session's next write is applied, a delayed attempt of this
        write can no longer take effect."""
        if self._session is not None:
            self._sessions.release(self._session)

    async def _send(self, connection: Connection, session: Session) -> tuple[Response, dict[str, str]]:
        metadata = (*self._metadata, (wire.SESSION_KEY, f"{session.name}{session.sequence:016x}"))
        method, fresh = wire.IN_SESSION[self._method.path], Deadline(FRESH_S)
        answer = await connection.call_with_trailers(method, self._request, self._deadline, metadata)
        if self.unknown is None:  # a stored response does not count as a use
            session.fresh = fresh
        return answer


class IdempotentWrite[Response: Message]:
    """The retry state of a write that needs no session because repeating it changes nothing."""

    def __init__(
        self, method: Method[Response], request: Message, deadline: Deadline, metadata: Metadata
    ) -> None:
        self._method = method
        self._request = request
        self._deadline = deadline
        self._metadata = metadata
        self.unknown: OutcomeUnknown | None = None
        """The error of the last attempt that may have been applied."""

    async def attempt(self, connection: Connection) -> tuple[Response, dict[str, str]]:
        """Send the write once. Raises Unavailable if it may be retried, otherwise another ClientError."""
        metadata = (*self._metadata, *(wire.RETRY if self.unknown and self._method.marks_retries else ()))
        try:
            return await connection.call_with_trailers(self._method, self._request, self._deadline, metadata)
        except OutcomeUnknown as error:
            if error.code == "RESOURCE_EXHAUSTED":  # etcd is full
                raise
            self.unknown = error
            raise _as_retryable(error) from None
        except RequestRefused as refusal:
            if self.unknown is None:
                raise
            raise self.unknown from refusal


def _as_retryable(error: ClientError) -> Unavailable:
    return Unavailable(error.message, code=error.code, endpoint=error.endpoint, is_write=True)
