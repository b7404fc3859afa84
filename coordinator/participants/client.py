"""Calls participants over HTTP or gRPC, with a timeout and a limit on the size of the response."""

import time
from bisect import bisect_right
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

from coordinator.clocks.timeouts import Timeout, Timeouts
from coordinator.participants import grpc_protocol
from coordinator.participants.allowed import AllowList
from coordinator.participants.channels import Channels
from coordinator.participants.connections import Connections, NoConnection, NotHttp, Reply, Stale
from coordinator.participants.protocol import (
    Answer,
    ParsedResponse,
    Request,
    build_request,
    classify,
    is_json_rpc,
    is_unclear_response,
    reason,
    redirect,
)
from coordinator.participants.target import Address, Target, listed_instances, parse_url
from coordinator.transaction import Result
from quorumlog._protocol.answers import UNCLEAR_ADVICE
from quorumlog._protocol.redaction import redact, secrets_of
from quorumlog._protocol.signing import Keys
from quorumlog._protocol.unavailability import requested_delay_s
from quorumlog._text.printable import one_line

ROTATIONS_MAX: Final = 4096
"""Bounds the round-robin state, since clients choose service names. At this size, the state is cleared."""

type ServiceLookup = Callable[[str], Awaitable[Sequence[str]]]
"""Returns the addresses (HOST:PORT) of the instances of a service, or grpcs://HOST:PORT for those that have
registered with TLS. Raises OSError."""

ANSWER_BYTES_MAX: Final = 1 << 20
"""A longer response is not read, so its result is unclear. Our own barrier's responses are far shorter."""
RESULT_BYTES_MAX: Final = 64 << 10
"""A longer response is not kept for later steps."""
DETAIL_CHARACTERS_MAX: Final = 300
INSTANCE_CONNECT_S: Final = 1.0
"""The connect timeout for an instance of a registered service, if there is another instance to try."""
REDIRECTS_MAX: Final = 3
"""More than this may be a redirect loop."""


async def _no_instances(name: str) -> Sequence[str]:
    return ()


class Services:
    """Balances calls over the instances of each service, round-robin."""

    def __init__(self, find: ServiceLookup) -> None:
        self._find = find
        self._last: dict[str, str] = {}
        """For each service, the instance that was tried first in the previous call."""

    async def round_robin(self, name: str) -> list[str]:
        """Return the addresses of all instances, starting with the next one in the rotation. Raises
        NoConnection if there are none."""
        try:
            addresses = sorted(listed_instances(name) or await self._find(name))
        except OSError as error:
            raise NoConnection(f"the service {name} is not found: {error}") from error
        if not addresses:
            self._last.pop(name, None)
            where = " in the coordinator's own store (no other registry is queried)" if "://" in name else ""
            raise NoConnection(f"no instance of the service {name} is registered{where}")
        start = bisect_right(addresses, self._last.get(name, "")) % len(addresses)
        if len(self._last) >= ROTATIONS_MAX:
            self._last.clear()
        self._last[name] = addresses[start]
        return addresses[start:] + addresses[:start]


class Participants:
    """The coordinator's client for calls to participants. Call `start` before use."""

    def __init__(
        self,
        allowed: AllowList,
        *,
        find_service: ServiceLookup = _no_instances,
        now: Callable[[], float] = time.monotonic,
        signing_keys: Callable[[], Keys] = tuple,
    ) -> None:
        """`now` measures call durations. `signing_keys` returns the current keys for signing calls."""
        self._allowed = allowed
        self._services = Services(find_service)
        self._now = now
        self._signing_keys = signing_keys
        self._connections: Connections | None = None

    async def start(self) -> None:
        self._timeouts = Timeouts()
        self._connections = Connections(None, ANSWER_BYTES_MAX)
        self._channels = Channels()

    async def close(self) -> None:
        """Close all connections. Calls in flight fail."""
        if self._connections is not None:
            self._connections.close()
            await self._channels.close()

    async def call(self, request: Request) -> Answer:
        """Make one attempt. Failures are returned in the `Answer`; only CancelledError is raised."""
        began = self._now()
        was_sent = was_stale = False

        def before_sending() -> None:
            nonlocal was_sent
            was_sent = True

        status, body, retry_after_s, is_unclear = None, "", 0.0, False
        try:
            with self._timeouts.within(request.timeout_s):
                target = parse_url(request.url)
                exchange = self._exchange if target.service is None else self._exchange_with_service
                response = await exchange(request, target, before_sending)
                result, status, detail, body, retry_after_s, is_unclear = response
        except TimeoutError:
            missing = "complete answer" if was_sent else "connection"
            result, detail = Result.TIMEOUT, f"no {missing} within {request.timeout_s:g} s"
        except NotHttp as error:
            result, detail = Result.BAD_ANSWER, str(error)
        except OSError as error:
            result, detail = Result.UNREACHABLE, error.strerror or str(error)
            was_stale = isinstance(error, Stale)
        except ValueError as error:
            result, detail = Result.FORBIDDEN, str(error)
        if detail:
            # A response may quote the request. Redact before truncating, which could split a credential.
            detail = _short_line(redact(detail, secrets_of(request.headers, [request.url])))
        duration_ms = round((self._now() - began) * 1000)
        return Answer(
            result, status, detail, duration_ms, body, was_sent, retry_after_s, "", was_stale, is_unclear
        )

    async def _exchange_with_service(
        self, request: Request, target: Target, before_sending: Callable[[], None]
    ) -> ParsedResponse:
        """Send the request to the first instance of a registered service that accepts a connection."""
        assert target.service is not None
        addresses = await self._services.round_robin(target.service)
        failure = ""
        for address in addresses:
            has_next = address != addresses[-1]
            try:
                with self._timeouts.within(
                    INSTANCE_CONNECT_S if has_next else request.timeout_s
                ) as connecting:

                    def connected(timeout: Timeout = connecting) -> None:
                        timeout.disarm()
                        before_sending()

                    return await self._exchange(request, target.at(address), connected)
            except (NoConnection, TimeoutError) as error:  # nothing was sent: try the next instance
                failure = f"{address}: {error}"
        raise NoConnection(failure)

    async def _exchange(
        self, request: Request, target: Target, before_sending: Callable[[], None]
    ) -> ParsedResponse:
        """Send the request, follow safe redirects, and interpret the last response."""
        assert self._connections is not None, "start() was not called"
        if target.is_grpc:
            return await self._exchange_over_grpc(request, target, before_sending)
        for _ in range(REDIRECTS_MAX + 1):
            message = build_request(request, target, self._signing_keys())
            reply = await self._connections.exchange(
                target.origin,
                await self._resolve(target),
                message,
                before_sending,
                request.is_idempotent,
                request.needs_new_connection,
            )
            if b"location" not in reply.headers:
                break
            location = reply.headers[b"location"].decode("latin-1")
            destination = redirect(request, target, reply.status, location)
            if destination is None:
                break
            target = destination
        return _interpret(request, reply)

    async def _exchange_over_grpc(
        self, request: Request, target: Target, before_sending: Callable[[], None]
    ) -> ParsedResponse:
        message, metadata = grpc_protocol.build_request(request, target.path, self._signing_keys())
        addresses = await self._resolve(target)
        status = await self._channels.exchange(
            target, addresses, message, metadata, request.timeout_s, before_sending
        )
        return grpc_protocol.parse_status(status)

    async def _resolve(self, target: Target) -> list[Address]:
        try:
            return await self._allowed.resolve(target.host, target.port)
        except OSError as error:
            raise NoConnection(f"no connection: {error.strerror or error}") from error


def _interpret(request: Request, reply: Reply) -> ParsedResponse:
    status, body, problem = reply.status, None, ""
    if 300 <= status < 400:
        # Drop the query, which may contain a secret.
        location = reply.headers.get(b"location", b"nowhere").decode("latin-1").partition("?")[0]
        problem = f"a redirect to {location}, which is not followed"
    elif reply.body is None:
        problem = f"an answer of more than {ANSWER_BYTES_MAX >> 20} MiB, which was not read"
    elif reply.body and reply.headers.get(b"content-encoding", b"identity").lower() != b"identity":
        problem = "a compressed answer, though none was asked for"
    else:
        body = reply.body.decode(errors="replace")
    is_rpc = is_json_rpc(request.protocol, request.url)
    result, kept = classify(status, body, is_json_rpc=is_rpc), ""
    is_unclear = result is Result.BAD_ANSWER and is_unclear_response(status, body, is_json_rpc=is_rpc)
    if body is None:
        detail = f"HTTP {status}: {problem}"
    elif result is not Result.DONE:
        detail = f"HTTP {status}: {UNCLEAR_ADVICE}: {body}" if is_unclear else reason(status, body)
    elif len(reply.body or b"") > RESULT_BYTES_MAX:
        detail = f"HTTP {status}: an answer of more than {RESULT_BYTES_MAX >> 10} KiB, which was not kept"
    else:
        detail, kept = "", body
    return ParsedResponse(result, status, detail, kept, requested_delay_s(status, reply.headers), is_unclear)


def _short_line(text: str) -> str:
    """Return a short line without control characters."""
    line = one_line(text[: 4 * DETAIL_CHARACTERS_MAX])
    return line if len(line) <= DETAIL_CHARACTERS_MAX else line[: DETAIL_CHARACTERS_MAX - 3] + "..."
