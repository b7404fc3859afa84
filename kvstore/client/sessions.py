"""Exactly-once writes: a put, delete or txn whose outcome is unknown is retried in a session.

The cluster remembers the latest write of each session (kvstore.mvcc.sessions), so each call in flight takes a
session of its own from a pool. The client names new sessions itself, with a birth index that a member has
told it. A write is sent without a session, and never retried blindly, if the server is etcd, runs an earlier
release, or has sessions turned off.

Once an attempt has had an unknown outcome, only the stored response settles the call. That a later attempt
was refused says nothing about the earlier one.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from secrets import token_hex
from typing import Final, Generic

from google.protobuf.message import Message

from kvstore.client import connection as wire
from kvstore.client.connection import Connection, Deadline, Metadata, Method, Response
from kvstore.client.errors import (
    LOGIN_FAILED_TEXT,
    SESSION_EXPIRED_TEXT,
    ClientError,
    OutcomeUnknown,
    RequestRefused,
    Unavailable,
)
from kvstore.pb.session_pb2 import SessionsOpenRequest

DISABLED_RECHECK_S: Final = 1.0
UNSUPPORTED_RECHECK_S: Final = 60.0
"""How long to wait before asking again a cluster whose sessions are off, and a server that has none."""

SILENCE_S: Final = 0.5
"""A member that has answered no write for this long is probed."""

_OPEN_REQUEST: Final = SessionsOpenRequest()


@dataclass(slots=True)
class Session:
    name: str
    """The cluster id, the birth index and a random number, as in the metadata."""
    sequence: int = 0


class Sessions:
    """The idle sessions of a client."""

    def __init__(self, probe_timeout_s: float, connect: Callable[[str], Connection] | None) -> None:
        """`connect` makes a new connection to an endpoint. It is None if there is only one endpoint, so that
        there is no point in leaving a silent member."""
        self._probe_timeout_s = probe_timeout_s
        self._connect = connect
        self._birth = ""
        """How the names of new sessions begin; "" if a member must be asked first."""
        self._idle: list[Session] = []
        self._recheck = Deadline(0)
        self._watchdogs: dict[str, Watchdog] = {}

    async def take(self, connection: Connection, deadline: Deadline) -> Session | None:
        """Return a session for a new write; None if the cluster has none. Raises ClientError."""
        if not self._birth and not self._recheck.left_s:
            await self._open(connection, deadline)
        if not self._birth:
            return None
        session = self._idle.pop() if self._idle else Session(self._birth + token_hex(8))
        session.sequence += 1
        return session

    async def _open(self, connection: Connection, deadline: Deadline) -> None:
        if self._connect is not None and self._probe_timeout_s < deadline.left_s:
            deadline = Deadline(self._probe_timeout_s)
        try:
            opened = await connection.call(wire.SESSIONS_OPEN, _OPEN_REQUEST, deadline, wire.REQUIRE_LEADER)
        except RequestRefused as error:
            if error.message == LOGIN_FAILED_TEXT:  # the write would only try the password again
                error.is_write = True
                raise
            self._recheck = Deadline(UNSUPPORTED_RECHECK_S if error.code == "UNIMPLEMENTED" else 0)
        except Unavailable as error:
            error.is_write = True
            raise
        else:
            self._recheck = Deadline(0 if opened.birth_index else DISABLED_RECHECK_S)
            if opened.birth_index and not self._birth:
                self._birth = f"{opened.header.cluster_id:016x}{opened.birth_index:016x}"

    def give_back(self, session: Session) -> None:
        if self._birth and session.name.startswith(self._birth):
            self._idle.append(session)

    def discard(self, session: Session) -> None:
        """Forget a session that a server does not accept, and all others of its birth."""
        if session.name.startswith(self._birth):
            self._birth, self._idle = "", []

    def watchdog(self, endpoint: str) -> Watchdog:
        if endpoint not in self._watchdogs:
            self._watchdogs[endpoint] = Watchdog(endpoint, self._connect, self._probe_timeout_s)
        return self._watchdogs[endpoint]

    async def close(self) -> None:
        for watchdog in self._watchdogs.values():
            await watchdog.stop()


class Watchdog:
    """Interrupts the writes that wait at a member which is paused, or cut off from the client or the leader.

    Silence alone does not show that: a write may wait for a thin link or for the ack policy, and retrying it
    elsewhere would only add load. So a silent member is probed, on a connection without a queue.
    """

    def __init__(self, endpoint: str, connect: Callable[[str], Connection] | None, timeout_s: float) -> None:
        self._endpoint = endpoint
        self._connect = connect
        self._timeout_s = timeout_s
        self.waiting: set[asyncio.Timeout] = set()
        self.answers = 0
        self._task: asyncio.Task[None] | None = None

    def watch(self, interrupt: asyncio.Timeout) -> None:
        """Let `interrupt` expire if the member fails. The caller removes it from `waiting`."""
        self.waiting.add(interrupt)
        if self._connect is not None and (self._task is None or self._task.done()):
            self._task = asyncio.create_task(self._run(self._connect))

    async def stop(self) -> None:
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait([self._task])

    async def _run(self, connect: Callable[[str], Connection]) -> None:
        while self.waiting:
            answers = self.answers
            await asyncio.sleep(SILENCE_S)
            is_silent = self.waiting and self.answers == answers
            if is_silent and not await self._serves(connect(self._endpoint)) and self.answers == answers:
                while self.waiting:
                    self.waiting.pop().reschedule(0)

    async def _serves(self, connection: Connection) -> bool:
        deadline = Deadline(self._timeout_s)
        try:
            await connection.connect(deadline)
            await connection.call(wire.SESSIONS_OPEN, _OPEN_REQUEST, deadline, wire.REQUIRE_LEADER)
        except ClientError as error:
            return not isinstance(error, Unavailable)
        finally:
            await connection.close()
        return True


class SessionWrite(Generic[Response]):
    """The attempts of one write."""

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

    async def attempt(self, connection: Connection) -> tuple[Response, dict[str, str]]:
        """Send the write once. Raises Unavailable if it may be sent again, and otherwise ClientError."""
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
                raise _retry_after(error) from None
            except RequestRefused as error:
                refusal = error
            if refusal.is_stored:
                raise refusal
            if self.unknown is not None:
                if refusal.message == SESSION_EXPIRED_TEXT:
                    raise OutcomeUnknown(
                        refusal.message, code=refusal.code, endpoint=refusal.endpoint, is_write=True
                    )
                break  # another member, or a later attempt, may get as far as the stored response
            if refusal.message != SESSION_EXPIRED_TEXT and refusal.code != "UNIMPLEMENTED":
                raise refusal
            self._sessions.discard(session)
            self._session = None
        raise _retry_after(refusal)

    def end(self) -> None:
        """Free the session. Its next write keeps this one from being applied any later."""
        if self._session is not None:
            self._sessions.give_back(self._session)

    async def _send(self, connection: Connection, session: Session) -> tuple[Response, dict[str, str]]:
        metadata = (*self._metadata, (wire.SESSION_KEY, f"{session.name}{session.sequence:016x}"))
        method, watchdog = wire.IN_SESSION[self._method.path], self._sessions.watchdog(connection.endpoint)
        try:
            async with asyncio.timeout(None) as interrupt:
                watchdog.watch(interrupt)
                answer = await connection.call_with_trailers(method, self._request, self._deadline, metadata)
        except TimeoutError:
            text = "the member stopped answering, or lost its leader"
            raise OutcomeUnknown(
                text, code="UNAVAILABLE", endpoint=connection.endpoint, is_write=True
            ) from None
        finally:
            watchdog.waiting.discard(interrupt)
        watchdog.answers += 1
        return answer


def _retry_after(error: ClientError) -> Unavailable:
    return Unavailable(error.message, code=error.code, endpoint=error.endpoint, is_write=True)
