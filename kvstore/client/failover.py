"""Chooses the endpoint for each request, and retries failed requests.

A *read* moves on to the next endpoint when one fails, or is silent for `connect_timeout_s`. The client keeps
waiting for the silent one as well, and takes the first answer (a hedged request). So a slow read is not cut
short, and a paused member costs two seconds once. A *write* goes to one endpoint at a time. It moves on only
if it certainly was not applied, or if a retry is safe: it has a session, or is idempotent (sessions.py).
Anything else is OutcomeUnknown, and the caller decides. If servers answer that they cannot serve now, for
example during an election, the client retries with exponential backoff until the timeout. If it cannot
connect to any endpoint, the call fails at once, unless an attempt may have been applied. A member that says
it is slow is tried last. Calls that wait at a failed member are interrupted (watchdog.py).
Calls stay at the endpoint that has answered last, until a nearer one takes over (nearest.py).

A *subscription* ends only when its caller wants that: see `subscribe`.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import aclosing
from dataclasses import replace
from typing import Any, NoReturn, TypeVar

from google.protobuf.message import Message

from kvstore.client.arguments import check_seconds
from kvstore.client.connection import (
    MESSAGE_BYTES_MAX,
    RANGE,
    REQUIRE_LEADER,
    TXN_READ,
    Connection,
    Deadline,
    Metadata,
    Method,
    NoConnection,
    OnFailover,
)
from kvstore.client.errors import ClientError, OutcomeUnknown, RequestRefused, Unavailable
from kvstore.client.login import AuthenticatedConnection, Login
from kvstore.client.nearest import NearestEndpoint, first_to_connect
from kvstore.client.sessions import IdempotentWrite, Sessions, SessionWrite
from kvstore.client.watchdog import Watchdog
from quorumlog.cancellation import despite_cancellation

_BACKOFF_S_MIN = 0.05
_BACKOFF_S_MAX = 0.5
"""The backoff between rounds over the endpoints. It doubles each time. An election takes one to two
seconds."""

_ROUND_S_MIN = 0.5
"""No round begins with less time than this. A write that is sent just before the end would have no time for
its answer, and turn the certain "not applied" of the previous round into "unknown"."""

_REPEAT_S = 0.25
"""How often a read asks the other endpoints again while one is silent."""

_RECONNECT_S = 0.25
"""How long a round waits to connect to an endpoint that has failed before, if another one may serve soon. The
channel goes on dialling, for a later round."""

_ATTEMPT_TIMEOUT_S = 1.0
"""The timeout of each attempt at a write that is retried until it succeeds. Its rounds stay close together
then, so it is done soon after an outage."""

WRITES_SOON_MAX = 1000
"""The limit for writes that are retried in the background. They revoke lost leases; beyond the limit, such
leases simply expire."""

Response = TypeVar("Response", bound=Message)
Item = TypeVar("Item")


class Failover:
    """The connections of a client. `timeout_s` limits each call as a whole, including failover and retries;
    None means that of the client."""

    def __init__(
        self,
        endpoints: Sequence[str],
        *,
        timeout_s: float,
        connect_timeout_s: float,
        credentials: Any,
        login: Login | None = None,
        response_bytes_max: int = MESSAGE_BYTES_MAX,
        retries_writes: bool = True,
        nearest: bool = False,
    ) -> None:
        """Store the settings, without connecting. `credentials`: ngrpc.channel_credentials, for endpoints
        with TLS. Without `retries_writes`, `write` does not retry even an idempotent write after an unknown
        outcome."""
        check_seconds("timeout_s", timeout_s)
        check_seconds("connect_timeout_s", connect_timeout_s)
        self._endpoints = endpoints
        self._timeout_s = timeout_s
        self._connect_timeout_s = connect_timeout_s
        self._credentials = credentials
        self._login = login
        self._response_bytes_max = response_bytes_max
        self._retries_writes = retries_writes
        self._chooses_nearest = nearest and len(endpoints) > 1
        self._is_race_due = False
        self._watchdogs: list[Watchdog] = []
        self._connections: dict[str, Connection] = {}
        self._loop: asyncio.AbstractEventLoop | None = None
        self._preferred = endpoints[0]
        self._soon: set[asyncio.Task[None]] = set()

    def open(self) -> None:
        """Use the running event loop. Connects at the first call."""
        self._loop = asyncio.get_running_loop()
        self._connections = {endpoint: self._new_connection(endpoint) for endpoint in self._endpoints}
        # Never those of an earlier opening: the process may have forked since.
        self._sessions = Sessions()
        self._watchdogs = [
            Watchdog(each, self._connect_timeout_s, self._in_order, self._prefer)
            for each in self._connections.values()
        ]
        candidates = [*self._connections.values()][: None if self._chooses_nearest else 1]
        self._nearest = NearestEndpoint(candidates, self._connect_timeout_s, self._prefer)
        self._is_race_due = self._chooses_nearest

    def _new_connection(self, endpoint: str) -> Connection:
        if self._login is None:
            return Connection(endpoint, self._connect_timeout_s, self._credentials, self._response_bytes_max)
        return AuthenticatedConnection(
            endpoint, self._connect_timeout_s, self._credentials, self._login, self._response_bytes_max
        )

    @property
    def is_open(self) -> bool:
        return bool(self._connections)

    @property
    def has_password(self) -> bool:
        return self._login is not None

    async def close(self) -> None:
        connections, self._connections = self._connections, {}
        for task in self._soon:
            task.cancel()
        checks = [task for watchdog in self._watchdogs for task in watchdog.cancel()]
        if connections:
            checks += self._nearest.cancel()

        async def disconnect() -> None:
            if checks:
                await asyncio.wait(checks)
            for connection in connections.values():
                await connection.close()

        await despite_cancellation(disconnect)

    async def ask(
        self, endpoint: str, method: Method[Response], request: Message, timeout_s: float | None = None
    ) -> Response:
        """Send a request to this endpoint only."""
        connections = self._in_order()
        connection = next((c for c in connections if c.endpoint == endpoint), None)
        if connection is None:
            raise ValueError(f"{endpoint!r} is not an endpoint of this client")
        deadline = self.deadline(timeout_s)
        while True:
            try:
                await connection.connect(deadline)
            except NoConnection as error:
                if not (error.is_resolving and deadline.left_s):
                    raise
            else:
                return await connection.call(method, request, deadline)

    async def write(
        self,
        method: Method[Response],
        request: Message,
        timeout_s: float | None = None,
        metadata: Metadata = (),
    ) -> tuple[Response, dict[str, str]]:
        """Return the response and the trailing metadata. The write is never applied twice."""
        metadata = (*REQUIRE_LEADER, *metadata)
        deadline = self.deadline(timeout_s)
        if method.on_failover is OnFailover.INTERRUPT:
            if self._retries_writes:
                return await self._write_with_retries(
                    IdempotentWrite(method, request, deadline, metadata), deadline
                )
            method = replace(method, on_failover=OnFailover.WAIT)
        return await self._write(
            lambda each: each.call_with_trailers(method, request, deadline, metadata), deadline
        )

    async def write_exactly_once(
        self, method: Method[Response], request: Message, timeout_s: float | None, metadata: Metadata
    ) -> tuple[Response, dict[str, str]]:
        """Like `write`, but also retry after an unknown outcome, if the cluster has sessions."""
        self._check_open()
        deadline = self.deadline(timeout_s)
        write = SessionWrite(self._sessions, method, request, deadline, (*REQUIRE_LEADER, *metadata))
        try:
            return await self._write_with_retries(write, deadline)
        finally:
            write.end()

    async def _write_with_retries(
        self, write: SessionWrite[Response] | IdempotentWrite[Response], deadline: Deadline
    ) -> tuple[Response, dict[str, str]]:
        try:
            return await self._write(write.attempt, deadline, write)
        except Unavailable:
            if write.unknown is None:
                raise
            raise write.unknown from None

    async def _write(
        self,
        attempt: Callable[[Connection], Awaitable[Item]],
        deadline: Deadline,
        write: SessionWrite[Any] | IdempotentWrite[Any] | None = None,
    ) -> Item:
        await self._race_once(deadline)
        backoff_s = _BACKOFF_S_MIN
        while True:
            errors: list[Unavailable] = []
            for connection in self._round(errors):
                moves = self._nearest.moves
                try:
                    connecting = _connect(connection, deadline, errors)
                    if isinstance(write, SessionWrite) and connection.can_send_early:
                        connecting = write.prepare_while(connecting, connection)
                    await connecting
                    answer = await attempt(connection)
                except Unavailable as error:
                    errors.append(error)
                    if write is not None and write.unknown is not None:
                        self._avoid(connection.endpoint)
                except OutcomeUnknown:
                    self._avoid(connection.endpoint)
                    raise
                else:
                    self._stay_at(connection, moves)
                    return answer
            is_in_doubt = write is not None and write.unknown is not None
            backoff_s = await _back_off_or_raise(
                errors, deadline, backoff_s, is_write=True, is_in_doubt=is_in_doubt
            )

    def write_soon(self, method: Method[Response], request: Message) -> None:
        """Send an idempotent write in the background. Retry it until a server answers or the client
        closes."""
        if self.is_open and len(self._soon) < WRITES_SOON_MAX:
            task = asyncio.create_task(self._write_until_done(method, request))
            self._soon.add(task)
            task.add_done_callback(self._soon.discard)

    async def _write_until_done(self, method: Method[Response], request: Message) -> None:
        while True:
            try:
                await self.write(method, request, _ATTEMPT_TIMEOUT_S)
            except RequestRefused:
                return
            except ClientError:
                await asyncio.sleep(_BACKOFF_S_MIN)
            else:
                return

    async def read(
        self,
        method: Method[Response],
        request: Message,
        timeout_s: float | None = None,
        metadata: Metadata = REQUIRE_LEADER,
        *,
        silence_s: float | None = None,
    ) -> Response:
        """Return the first answer. `silence_s`: ask the next endpoint after this time; None means the connect
        timeout."""

        def ask(connection: Connection, deadline: Deadline) -> Awaitable[Response]:
            return connection.call(method, request, deadline, metadata)

        deadline = self.deadline(timeout_s)
        self._check_open()
        read = self.first_answer(ask, timeout_s, silence_s)
        if self._nearest.moves and REQUIRE_LEADER[0] not in metadata and method in (RANGE, TXN_READ):
            read = self._nearest.read_monotonically(read, ask, deadline)
        return await read

    async def first_answer(
        self,
        ask: Callable[[Connection, Deadline], Awaitable[Response]],
        timeout_s: float | None,
        silence_s: float | None,
    ) -> Response:
        """Like `read`, with a function that asks one endpoint."""
        deadline = self.deadline(timeout_s)
        await self._race_once(deadline)
        backoff_s = _BACKOFF_S_MIN
        while True:
            errors: list[Unavailable] = []
            response = await self._read_round(ask, deadline, errors, silence_s)
            if response is not None:
                return response
            backoff_s = await _back_off_or_raise(errors, deadline, backoff_s)

    async def stream(
        self, method: Method[Response], request: Message, timeout_s: float | None = None
    ) -> AsyncGenerator[Response, None]:
        """Yield the responses to a read. `timeout_s` applies to the first one, and then to each. After the
        first one, no other endpoint is tried."""
        deadline = self.deadline(timeout_s)
        silence_s = max(deadline.left_s, _ROUND_S_MIN)
        await self._race_once(deadline)
        backoff_s = _BACKOFF_S_MIN
        while True:
            errors: list[Unavailable] = []
            for connection in self._round(errors):
                has_begun = False
                try:
                    await _connect(connection, deadline, errors)
                    stream = connection.stream(method, request, silence_s, REQUIRE_LEADER)
                    async with aclosing(stream):
                        async for response in stream:
                            has_begun = True
                            yield response
                    return
                except Unavailable as error:
                    self._avoid(connection.endpoint)
                    if has_begun:
                        raise
                    errors.append(error)
            backoff_s = await _back_off_or_raise(errors, deadline, backoff_s)

    async def subscribe(
        self,
        method: Method[Response],
        next_request: Callable[[], Message],
        timeout_s: float | None = None,
        more: Callable[[Connection], AsyncIterator[Message]] | None = None,
    ) -> AsyncGenerator[Response | None, None]:
        """Yield the responses of an endless stream, such as a watch, and None whenever the stream breaks.
        Then resume at another endpoint with what `next_request` returns, for as long as it takes. `timeout_s`
        applies until the first response. `more` makes further requests for each stream."""
        deadline = self.deadline(timeout_s)
        await self._race_once(deadline)
        has_begun = False
        backoff_s = _BACKOFF_S_MIN
        while True:
            errors: list[Unavailable] = []
            for connection in self._round(errors):
                is_heard, moves = False, self._nearest.moves
                try:
                    await _connect(
                        connection, Deadline(self._connect_timeout_s) if has_begun else deadline, errors
                    )
                    stream = connection.subscribe(
                        method,
                        next_request(),
                        self._connect_timeout_s,
                        REQUIRE_LEADER,
                        more(connection) if more else None,
                    )
                    async with aclosing(stream):
                        async for response in stream:
                            is_heard = has_begun = True
                            backoff_s = _BACKOFF_S_MIN
                            self._stay_at(connection, moves)
                            yield response
                except Unavailable as error:
                    errors.append(error)
                    self._avoid(connection.endpoint)
                if is_heard:
                    yield None
            if has_begun:
                await asyncio.sleep(backoff_s)
                backoff_s = min(2 * backoff_s, _BACKOFF_S_MAX)
            else:
                backoff_s = await _back_off_or_raise(errors, deadline, backoff_s)

    async def until_closed(self, items: AsyncGenerator[Item, None]) -> AsyncGenerator[Item, None]:
        """Yield what `items` yields, and end quietly when the client closes."""
        was_open = self.is_open
        try:
            async with aclosing(items):
                async for item in items:
                    yield item
        except (asyncio.CancelledError, RuntimeError):
            task = asyncio.current_task()
            if not was_open or self.is_open or (task is not None and task.cancelling()):
                raise

    async def _read_round(
        self,
        ask: Callable[[Connection, Deadline], Awaitable[Response]],
        deadline: Deadline,
        errors: list[Unavailable],
        hedge_after_s: float | None,
    ) -> Response | None:
        """Ask the endpoints in turn, and return the first answer.

        The next one is asked when one fails, or when all that were asked are silent. While one is silent,
        those that have failed are asked again: they may be electing its successor. Return None if all failed;
        `errors` then has the reasons. Raises RequestRefused.
        """

        async def attempt(connection: Connection) -> Response:
            await connection.connect(deadline)
            response = await ask(connection, deadline)
            self._stay_at(connection, moves)
            return response

        waiting, moves = self._in_order(), self._nearest.moves
        running: dict[asyncio.Task[Response], Connection] = {}
        failed: dict[Connection, Unavailable] = {}
        try:
            while waiting or running:
                if waiting:
                    running[asyncio.create_task(attempt(waiting[0]))] = waiting[0]
                    del waiting[0]
                silence_s = (hedge_after_s or self._connect_timeout_s) if waiting else _REPEAT_S
                finished, _ = await asyncio.wait(
                    running, timeout=silence_s, return_when=asyncio.FIRST_COMPLETED
                )
                for task in finished:
                    connection, failure = running.pop(task), task.exception()
                    if not isinstance(failure, Unavailable):
                        return task.result()
                    failed[connection] = failure
                if not (finished or waiting) and deadline.left_s > _ROUND_S_MIN:
                    waiting = [
                        each
                        for each, error in failed.items()
                        if each not in running.values()
                        and not (isinstance(error, NoConnection) and each.has_failed)
                    ]
            errors += failed.values()
            self._look_for_other_members(errors)
            return None
        finally:
            for task in running:
                task.cancel()
            await asyncio.gather(*running, return_exceptions=True)

    def _round(self, errors: Sequence[Unavailable]) -> Iterator[Connection]:
        """Yield each connection once, always the best of the rest. The caller collects its `errors`."""
        tried: list[Connection] = []
        while rest := [each for each in self._in_order() if each not in tried]:
            tried.append(rest[0])
            yield rest[0]
        self._look_for_other_members(errors)

    def _look_for_other_members(self, errors: Sequence[Unavailable]) -> None:
        """Have the watchdog redial an endpoint that is the only one to answer but cannot serve: it may also
        lead to a member that can."""
        answers = _answers(errors)
        if len(answers) == 1 and answers[0].endpoint in self._connections:
            self._connections[answers[0].endpoint].suspect()

    async def _race_once(self, deadline: Deadline) -> None:
        """Prefer the endpoint that connects first, if the client has `nearest` set."""
        if self._is_race_due:
            # If none connects, the call needs the rest of its time to find out why.
            winner = await first_to_connect(self._in_order(), Deadline(deadline.left_s / 2))
            if winner is not None and self._is_race_due:
                self._prefer(winner)
            self._is_race_due = False

    def _stay_at(self, connection: Connection, moves: int) -> None:
        """Prefer a connection that has answered, unless it is slow or the call predates the latest move."""
        if moves == self._nearest.moves and not connection.is_slow:
            self._preferred = connection.endpoint
            self._nearest.record_response(connection)

    def _prefer(self, connection: Connection) -> None:
        connection.has_failed = False
        self._preferred = connection.endpoint

    def _in_order(self) -> list[Connection]:
        """Return the connections. The one that answered last comes first, and those that are slow or could
        not be reached come last. With `nearest`, so do those that are still connecting."""
        self._check_open()
        return sorted(
            self._connections.values(),
            key=lambda each: (
                each.has_failed,
                each.is_slow,
                each.endpoint != self._preferred,
                self._chooses_nearest and not each.is_connected,
            ),
        )

    def _check_open(self) -> None:
        if not self._connections:
            raise RuntimeError("the client is not open: use `async with Client(...) as client`")
        if asyncio.get_running_loop() is not self._loop:
            raise RuntimeError("the client was opened on another event loop: open one on each")

    def _avoid(self, endpoint: str) -> None:
        """Prefer the endpoint after `endpoint`, whose member may be paused and not answer again."""
        if endpoint == self._preferred:
            position = self._endpoints.index(endpoint) + 1
            self._preferred = self._endpoints[position % len(self._endpoints)]

    def deadline(self, timeout_s: float | None) -> Deadline:
        """Return the deadline of a call that begins now."""
        if timeout_s is None:
            timeout_s = self._timeout_s
        check_seconds("timeout_s", timeout_s)
        return Deadline(timeout_s)


def _answers(errors: Sequence[Unavailable]) -> list[Unavailable]:
    """Return the errors of the endpoints that were reached."""
    return [error for error in errors if not isinstance(error, NoConnection)]


def _connect(connection: Connection, deadline: Deadline, errors: Sequence[Unavailable]) -> Awaitable[None]:
    """Connect within a round that has had these errors so far."""
    if connection.has_failed and _answers(errors) and deadline.left_s > _RECONNECT_S:
        deadline = Deadline(_RECONNECT_S)
    return connection.connect(deadline)


async def _back_off_or_raise(
    errors: Sequence[Unavailable],
    deadline: Deadline,
    backoff_s: float,
    *,
    is_write: bool = False,
    is_in_doubt: bool = False,
) -> float:
    """Wait before the next round, and return the next backoff. Raise the errors of this round if another
    one is pointless.

    A further round helps only if a server answered that it may serve later, if a name server has yet to
    answer, or if a write `is_in_doubt`.
    """
    answers = _answers(errors)
    is_resolving = any(isinstance(error, NoConnection) and error.is_resolving for error in errors)
    if not (answers or is_resolving or is_in_doubt) or deadline.left_s < backoff_s + _ROUND_S_MIN:
        _raise_summary(errors, answers, is_write)
    await asyncio.sleep(backoff_s)
    return min(2 * backoff_s, _BACKOFF_S_MAX)


def _raise_summary(errors: Sequence[Unavailable], answers: Sequence[Unavailable], is_write: bool) -> NoReturn:
    """Raise a single error for a failed round: that of a server if one answered."""
    if answers:
        raise answers[-1]
    if len(errors) == 1:
        message = f"cannot reach {errors[0].endpoint}: {errors[0].message}"
    else:
        reasons = "; ".join(f"{error.endpoint}: {error.message}" for error in errors)
        message = f"cannot reach any endpoint: {reasons}"
    raise Unavailable(message, code="UNAVAILABLE", is_write=is_write) from errors[-1]
