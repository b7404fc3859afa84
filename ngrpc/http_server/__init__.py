"""An HTTP/1.1 server for requests that fit in memory. It needs none of the compiled modules.

A transaction takes several requests, so each must be cheap. httptools parses them, and one task per
connection answers them in order. (aiohttp's server can do more, but takes several times the CPU time, and
12 MB of memory.)

A request is admitted or refused by its headers alone. The body of a refused request is discarded.
"""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from math import inf

from ngrpc.http_server.connection import Connection
from ngrpc.http_server.messages import HttpError, Request, Response


@dataclass(frozen=True, slots=True, kw_only=True)
class HttpSettings:
    body_bytes_max: int
    bodies_bytes_max: int = 256 << 20
    """The limit on the total body size of in-flight requests."""
    connections_max: float = inf
    idle_s_max: float = 100.0
    """The idle timeout, which also covers incomplete headers. Go's client keeps idle connections for 90 s. If
    the server closed one earlier, the close could race with a request, whose outcome would be unknown."""
    body_s_max: float = 100.0
    """The timeout for receiving a body."""
    stalled_s_max: float | None = 100.0
    """The timeout for a connection that is blocked by a client that does not read, or by a full pipeline."""
    requires_host: bool = True
    """Whether to require exactly one Host header, as HTTP/1.1 does."""
    cancels_on_disconnect: bool = False
    """Whether a request is cancelled when its client disconnects. Otherwise it runs to completion."""
    headers: tuple[tuple[str, str], ...] = ()
    """Headers added to every response."""


class HttpServer[AnyRequest: Request]:
    """An HTTP/1.1 server. Calling it returns the protocol for a new connection."""

    def __init__(
        self,
        begin: Callable[[AnyRequest], Callable[[AnyRequest], Awaitable[Response]]],
        settings: HttpSettings,
        *,
        request_type: type[AnyRequest],
        answer_error: Callable[[Exception, AnyRequest], Response],
        expected_errors: tuple[type[Exception], ...] = (),
    ) -> None:
        """Create a server that passes each request to `begin` when its headers have arrived.

        `begin` returns the handler to call once the body is complete. Both may raise `expected_errors`. Any
        other exception is logged, and becomes an HttpError. `answer_error` returns the response for either.
        """
        self.begin = begin
        self.settings = settings
        self.request_type = request_type
        self.answer_error = answer_error
        self.expected_errors: tuple[type[Exception], ...] = (HttpError, *expected_errors)
        self.connections: set[Connection] = set()
        self.bodies_bytes = 0
        """The total body size of in-flight requests."""
        self.is_closing = False

    def __call__(self) -> asyncio.Protocol:
        return Connection(self)

    async def close(self, timeout_s: float) -> None:
        """Close all connections. Requests in flight get `timeout_s` to finish."""
        self.is_closing = True
        answering = [conn.answering for conn in self.connections if conn.answering is not None]
        for connection in list(self.connections):
            if connection.answering is None:
                connection.close()
        if answering:
            _, unfinished = await asyncio.wait(answering, timeout=timeout_s)
            for task in unfinished:
                task.cancel()
            await asyncio.gather(*unfinished, return_exceptions=True)
        for connection in list(self.connections):
            connection.close()

    def disconnect(self) -> None:
        """Abort all open connections, even with responses pending. New connections are still served."""
        for connection in list(self.connections):
            connection.abort()
