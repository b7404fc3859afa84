"""Chooses the endpoint for each request and retries failed requests.

A *read* moves on to the next endpoint when one fails or is silent for `connect_timeout_s`. The client keeps
waiting for the silent endpoint too and takes the first response (a hedged request). A slow read is therefore
not cut short, and a paused member causes a single two-second delay. A *write* is sent to one endpoint at a
time. It moves on only if it was definitely not applied or a retry is safe, because it has a session or is
idempotent (sessions.py). Otherwise OutcomeUnknown is raised. If servers report that they are unavailable, for
example during an election, the client retries with exponential backoff until the timeout. If no endpoint is
reachable, the call fails immediately, unless an attempt may have been applied. A member that reports being
slow is tried last. Calls waiting on a failed member are interrupted (watchdog.py). Calls stick to the
endpoint that responded last, until a nearer one takes over (nearest.py).

A *subscription* continues until its caller ends it: see `subscribe`.
"""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import aclosing
from dataclasses import replace
from typing import Any, NoReturn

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
from kvstore.client.errors import ClientError, NothingWritten, OutcomeUnknown, RequestRefused, Unavailable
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
"""A new round starts only if at least this much time remains. A write sent just before the deadline would
time out, turning the previous round's definite "not applied" into "unknown"."""

_READ_RETRY_INTERVAL_S = 0.25
"""The interval at which a read retries the other endpoints while one is silent."""

_RECONNECT_S = 0.25
"""The connect timeout for a previously failed endpoint, if another endpoint may serve soon. The channel keeps
dialling for a later round."""

_ATTEMPT_TIMEOUT_S = 1.0
"""The per-attempt timeout of a write that is retried until it succeeds. A short timeout keeps the rounds
close together, so the write completes soon after an outage."""

BACKGROUND_WRITES_MAX = 1000
"""The maximum number of writes retried in the background. They revoke lost leases; beyond the limit, such
leases simply expire."""


class Failover:
    """Routes a client's calls over its connections, with failover and retries.

    A method's `timeout_s` limits the call as a whole; None means the client's default.
    """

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
        """Store the settings without connecting. `credentials` is an ngrpc.channel_credentials for TLS
        endpoints. Without `retries_writes`, `write` never retries after an unknown outcome, even if the write
        is idempotent."""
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
        self._needs_race = False
        self._watchdogs: list[Watchdog] = []
        self._connections: dict[str, Connection] = {}
        self._loop: asyncio.AbstractEventLoop | None = None
        self._preferred = endpoints[0]
        self._background_writes: set[asyncio.Task[None]] = set()

    def open(self) -> None:
        """Bind to the running event loop. Connecting is deferred until the first call."""
        self._loop = asyncio.get_running_loop()
        self._connections = {endpoint: self._new_connection(endpoint) for endpoint in self._endpoints}
        # Never reuse sessions from an earlier `open`: the process may have forked since.
        self._sessions = Sessions()
        self._watchdogs = [
            Watchdog(conn, self._connect_timeout_s, self._ranked_connections, self._prefer)
            for conn in self._connections.values()
        ]
        candidates = [*self._connections.values()][: None if self._chooses_nearest else 1]
        self._nearest = NearestEndpoint(candidates, self._connect_timeout_s, self._prefer)
        self._needs_race = self._chooses_nearest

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
    def policy_mentions(self) -> int:
        """A count that changes with every response which says that the cluster has an ack policy."""
        return sum(connection.policy_mentions for connection in self._connections.values())

    @property
    def has_password(self) -> bool:
        return self._login is not None

    async def close(self) -> None:
        connections, self._connections = self._connections, {}
        for task in self._background_writes:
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

    async def ask[Response: Message](
        self, endpoint: str, method: Method[Response], request: Message, timeout_s: float | None = None
    ) -> Response:
        """Send a request to this endpoint only."""
        connections = self._ranked_connections()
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

    async def write[Response: Message](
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
            lambda conn: conn.call_with_trailers(method, request, deadline, metadata), deadline
        )

    async def write_exactly_once[Response: Message](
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

    async def _write_with_retries[Response: Message](
        self, write: SessionWrite[Response] | IdempotentWrite[Response], deadline: Deadline
    ) -> tuple[Response, dict[str, str]]:
        try:
            return await self._write(write.attempt, deadline, write)
        except Unavailable as error:
            if write.unknown is None or isinstance(error, NothingWritten):
                raise
            raise write.unknown from None

    async def _write[Item](
        self,
        attempt: Callable[[Connection], Awaitable[Item]],
        deadline: Deadline,
        write: SessionWrite[Any] | IdempotentWrite[Any] | None = None,
    ) -> Item:
        await self._race_once(deadline)
        backoff_s = _BACKOFF_S_MIN
        while True:
            errors: list[Unavailable] = []
            for connection in self._iter_round(errors):
                moves = self._nearest.moves
                try:
                    connecting = _connect(connection, deadline, errors)
                    if isinstance(write, SessionWrite) and connection.can_send_early:
                        connecting = write.prepare_while(connecting, connection)
                    await connecting
                    result = await attempt(connection)
                except NothingWritten:  # no other member would have more acknowledgements
                    raise
                except Unavailable as error:
                    errors.append(error)
                    if write is not None and write.unknown is not None:
                        self._avoid(connection.endpoint)
                except OutcomeUnknown:
                    self._avoid(connection.endpoint)
                    raise
                else:
                    self._record_success(connection, moves)
                    return result
            is_in_doubt = write is not None and write.unknown is not None
            backoff_s = await _back_off_or_raise(
                errors, deadline, backoff_s, is_write=True, is_in_doubt=is_in_doubt
            )

    def write_in_background[Response: Message](self, method: Method[Response], request: Message) -> None:
        """Send an idempotent write in the background, retrying until a server responds or `close`."""
        if self.is_open and len(self._background_writes) < BACKGROUND_WRITES_MAX:
            task = asyncio.create_task(self._write_until_done(method, request))
            self._background_writes.add(task)
            task.add_done_callback(self._background_writes.discard)

    async def _write_until_done[Response: Message](self, method: Method[Response], request: Message) -> None:
        while True:
            try:
                await self.write(method, request, _ATTEMPT_TIMEOUT_S)
            except RequestRefused:
                return
            except ClientError:
                await asyncio.sleep(_BACKOFF_S_MIN)
            else:
                return

    async def read[Response: Message](
        self,
        method: Method[Response],
        request: Message,
        timeout_s: float | None = None,
        metadata: Metadata = REQUIRE_LEADER,
        *,
        silence_s: float | None = None,
    ) -> Response:
        """Return the first response. Try the next endpoint after `silence_s` (None: the connect timeout)."""

        def ask(connection: Connection, deadline: Deadline) -> Awaitable[Response]:
            return connection.call(method, request, deadline, metadata)

        deadline = self.deadline(timeout_s)
        self._check_open()
        read = self.hedged_read(ask, timeout_s, silence_s)
        if self._nearest.moves and REQUIRE_LEADER[0] not in metadata and method in (RANGE, TXN_READ):
            read = self._nearest.read_monotonically(read, ask, deadline)
        return await read

    async def hedged_read[Response: Message](
        self,
        ask: Callable[[Connection, Deadline], Awaitable[Response]],
        timeout_s: float | None,
        silence_s: float | None,
    ) -> Response:
        """Like `read`, but with a function that queries one endpoint."""
        deadline = self.deadline(timeout_s)
        await self._race_once(deadline)
        backoff_s = _BACKOFF_S_MIN
        while True:
            errors: list[Unavailable] = []
            response = await self._read_round(ask, deadline, errors, silence_s)
            if response is not None:
                return response
            backoff_s = await _back_off_or_raise(errors, deadline, backoff_s)

    async def stream[Response: Message](
        self, method: Method[Response], request: Message, timeout_s: float | None = None
    ) -> AsyncGenerator[Response]:
        """Yield the responses to a read. `timeout_s` applies to each response. There is no failover after the
        first response."""
        deadline = self.deadline(timeout_s)
        silence_s = max(deadline.left_s, _ROUND_S_MIN)
        await self._race_once(deadline)
        backoff_s = _BACKOFF_S_MIN
        while True:
            errors: list[Unavailable] = []
            for connection in self._iter_round(errors):
                has_started = False
                try:
                    await _connect(connection, deadline, errors)
                    stream = connection.stream(method, request, silence_s, REQUIRE_LEADER)
                    async with aclosing(stream):
                        async for response in stream:
                            has_started = True
                            yield response
                    return
                except Unavailable as error:
                    self._avoid(connection.endpoint)
                    if has_started:
                        raise
                    errors.append(error)
            backoff_s = await _back_off_or_raise(errors, deadline, backoff_s)

    async def subscribe[Response: Message](
        self,
        method: Method[Response],
        next_request: Callable[[], Message],
        timeout_s: float | None = None,
        more: Callable[[Connection], AsyncIterator[Message]] | None = None,
        check: Callable[[Response], Awaitable[None]] | None = None,
    ) -> AsyncGenerator[Response | None]:
        """Yield the responses of a long-lived stream, such as a watch, and None whenever it breaks.
        Then resume at another endpoint with the result of `next_request`, retrying indefinitely. `timeout_s`
        applies until the first response. `more` generates further requests for each stream. `check` gets each
        stream's first response. If it raises Unavailable, the stream counts as broken."""
        deadline = self.deadline(timeout_s)
        await self._race_once(deadline)
        has_started = False
        backoff_s = _BACKOFF_S_MIN
        while True:
            errors: list[Unavailable] = []
            for connection in self._iter_round(errors):
                has_responded, moves = False, self._nearest.moves
                try:
                    await _connect(
                        connection, Deadline(self._connect_timeout_s) if has_started else deadline, errors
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
                            is_first, has_responded, has_started = not has_responded, True, True
                            if is_first and check is not None:
                                await check(response)
                            backoff_s = _BACKOFF_S_MIN
                            self._record_success(connection, moves)
                            yield response
                except Unavailable as error:
                    errors.append(error)
                    self._avoid(connection.endpoint)
                if has_responded:
                    yield None
            if has_started:
                await asyncio.sleep(backoff_s)
                backoff_s = min(2 * backoff_s, _BACKOFF_S_MAX)
            else:
                backoff_s = await _back_off_or_raise(errors, deadline, backoff_s)

    async def until_closed[Item](self, items: AsyncGenerator[Item]) -> AsyncGenerator[Item]:
        """Yield from `items`, and stop without an error when the client closes."""
        was_open = self.is_open
        try:
            async with aclosing(items):
                async for item in items:
                    yield item
        except asyncio.CancelledError, RuntimeError:
            task = asyncio.current_task()
            if not was_open or self.is_open or (task is not None and task.cancelling()):
                raise

    async def _read_round[Response: Message](
        self,
        ask: Callable[[Connection, Deadline], Awaitable[Response]],
        deadline: Deadline,
        errors: list[Unavailable],
        hedge_after_s: float | None,
    ) -> Response | None:
        """Query the endpoints in turn and return the first response.

        The next endpoint is tried when one fails or all pending ones are silent. While an endpoint is silent,
        the failed endpoints are retried: they may be electing its successor. If all fail, return None and add
        the reasons to `errors`. Raises RequestRefused.
        """

        async def attempt(connection: Connection) -> Response:
            await connection.connect(deadline)
            response = await ask(connection, deadline)
            self._record_success(connection, moves)
            return response

        waiting, moves = self._ranked_connections(), self._nearest.moves
        running: dict[asyncio.Task[Response], Connection] = {}
        failed: dict[Connection, Unavailable] = {}
        try:
            while waiting or running:
                if waiting:
                    running[asyncio.create_task(attempt(waiting[0]))] = waiting[0]
                    del waiting[0]
                silence_s = (hedge_after_s or self._connect_timeout_s) if waiting else _READ_RETRY_INTERVAL_S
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
                        conn
                        for conn, error in failed.items()
                        if conn not in running.values()
                        and not (isinstance(error, NoConnection) and conn.has_failed)
                    ]
            errors += failed.values()
            self._redial_sole_responder(errors)
            return None
        finally:
            for task in running:
                task.cancel()
            await asyncio.gather(*running, return_exceptions=True)

    def _iter_round(self, errors: Sequence[Unavailable]) -> Iterator[Connection]:
        """Yield each connection once, re-ranking the untried ones each time. The caller fills `errors`."""
        tried: list[Connection] = []
        while untried := [conn for conn in self._ranked_connections() if conn not in tried]:
            tried.append(untried[0])
            yield untried[0]
        self._redial_sole_responder(errors)

    def _redial_sole_responder(self, errors: Sequence[Unavailable]) -> None:
        """If only one endpoint responded, and with an error, have the watchdog redial it. Its address may
        also lead to another, healthy member."""
        server_errors = _server_errors(errors)
        if len(server_errors) == 1 and server_errors[0].endpoint in self._connections:
            self._connections[server_errors[0].endpoint].suspect()

    async def _race_once(self, deadline: Deadline) -> None:
        """Prefer the endpoint that connects first, if the client has `nearest` set."""
        if self._needs_race:
            # Use only half of the timeout. If no endpoint connects, the call needs time to find out why.
            winner = await first_to_connect(self._ranked_connections(), Deadline(deadline.left_s / 2))
            if winner is not None and self._needs_race:
                self._prefer(winner)
            self._needs_race = False

    def _record_success(self, connection: Connection, moves: int) -> None:
        """Make a connection that responded the preferred one, unless it is slow or the client has switched to
        a nearer endpoint since the call began. `moves` is the switch count at the start of the call."""
        if moves == self._nearest.moves and not connection.is_slow:
            self._preferred = connection.endpoint
            self._nearest.record_response(connection)

    def _prefer(self, connection: Connection) -> None:
        connection.has_failed = False
        self._preferred = connection.endpoint

    def _ranked_connections(self) -> list[Connection]:
        """Return the connections by preference: the last to respond first, slow or unreachable ones last.
        With `nearest`, those still connecting also come last."""
        self._check_open()
        return sorted(
            self._connections.values(),
            key=lambda conn: (
                conn.has_failed,
                conn.is_slow,
                conn.endpoint != self._preferred,
                self._chooses_nearest and not conn.is_connected,
            ),
        )

    def _check_open(self) -> None:
        if not self._connections:
            raise RuntimeError("the client is not open: use `async with Client(...) as client`")
        if asyncio.get_running_loop() is not self._loop:
            raise RuntimeError("the client was opened on another event loop: open one client per loop")

    def _avoid(self, endpoint: str) -> None:
        """Prefer the endpoint after `endpoint`, whose member may be paused and may never respond."""
        if endpoint == self._preferred:
            position = self._endpoints.index(endpoint) + 1
            self._preferred = self._endpoints[position % len(self._endpoints)]

    def deadline(self, timeout_s: float | None) -> Deadline:
        """Return the deadline of a call that starts now."""
        if timeout_s is None:
            timeout_s = self._timeout_s
        check_seconds("timeout_s", timeout_s)
        return Deadline(timeout_s)


def _server_errors(errors: Sequence[Unavailable]) -> list[Unavailable]:
    """Return the errors of the endpoints that were reached."""
    return [error for error in errors if not isinstance(error, NoConnection)]


def _connect(connection: Connection, deadline: Deadline, errors: Sequence[Unavailable]) -> Awaitable[None]:
    """Connect, with a shorter timeout for a failed endpoint if `errors` shows that another responded."""
    if connection.has_failed and _server_errors(errors) and deadline.left_s > _RECONNECT_S:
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
    """Wait before the next round and return the next backoff. Raise this round's error if a retry is futile.

    Another round helps only if a server reported that it may serve later, a DNS lookup is pending, or a write
    `is_in_doubt`.
    """
    server_errors = _server_errors(errors)
    is_resolving = any(isinstance(error, NoConnection) and error.is_resolving for error in errors)
    if not (server_errors or is_resolving or is_in_doubt) or deadline.left_s < backoff_s + _ROUND_S_MIN:
        _raise_summary(errors, server_errors, is_write)
    await asyncio.sleep(backoff_s)
    return min(2 * backoff_s, _BACKOFF_S_MAX)


def _raise_summary(
    errors: Sequence[Unavailable], server_errors: Sequence[Unavailable], is_write: bool
) -> NoReturn:
    """Raise a single error for a failed round, preferring a server's error."""
    if server_errors:
        raise server_errors[-1]
    if len(errors) == 1:
        message = f"cannot reach {errors[0].endpoint}: {errors[0].message}"
    else:
        reasons = "; ".join(f"{error.endpoint}: {error.message}" for error in errors)
        message = f"cannot reach any endpoint: {reasons}"
    summary = Unavailable(message, code="UNAVAILABLE", is_write=is_write)
    summary.unreached = tuple(error.endpoint for error in errors)
    raise summary from errors[-1]
