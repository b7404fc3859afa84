"""Calls that are answered without a task, which halves the cost of a small call.

A handler's `direct` function receives every fully received request that has no metadata other than the
server's `ignored_metadata`. It returns False to defer to the regular handler.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from functools import lru_cache
from typing import TYPE_CHECKING, Any, Final

from ngrpc import _http2
from ngrpc.rpc.call import EOF, UNSENT_BYTES_MAX
from ngrpc.rpc.send_budget import UNREAD
from ngrpc.rpc.server_call import ServerCall, ServerContext, status_headers
from ngrpc.status import CODES, Metadata, StatusCode, number_of

if TYPE_CHECKING:
    from ngrpc.rpc.server import ServerLink

logger = logging.getLogger(__name__)

USUAL_HEADERS: Final = frozenset(
    {b"user-agent", b"grpc-accept-encoding", b"accept-encoding", b"content-length"}
)
"""Standard headers that are not application metadata."""


@lru_cache(maxsize=64)
def _ok_trailers(metadata: Metadata) -> list[tuple[bytes, bytes]]:
    """Return cached trailers. Most responses share them, and validation would double the cost of a call."""
    return status_headers(StatusCode.OK, "", metadata)


class DirectCall(ServerCall):
    """A call that waits for `answer` or `fail`. Both are no-ops once the call has finished."""

    _sending: asyncio.Task[None] | None = None

    def __init__(
        self, link: ServerLink, stream: _http2.Stream, handler: Any, timeout_s: float | None, request: bytes
    ) -> None:
        self._handler = handler
        self._request = request
        self._link = link
        self._stream = stream
        self.timeout_s = timeout_s
        """The client's timeout, counted from the arrival of the call; None if it has none. The handler
        enforces it."""
        self.is_over = False
        self.when_over: Callable[[StatusCode], None] | None = None
        """Called when the call is answered, or with CANCELLED when its client is gone."""
        link.server.call_count += 1
        stream.call = self

    async def read(self) -> Any:
        """Return EOF, since the request was the only message."""
        return EOF

    def metadata(self, key: str) -> str | None:
        """Return the value of a key in the server's `ignored_metadata`."""
        wanted = key.encode()
        for name, value in self._stream.headers:
            if name == wanted:
                return value.decode("latin-1")
        return None

    def auth_context(self) -> dict[str, list[bytes]]:
        """Return the names in the client's certificate, under grpcio's keys, or {} if there is none."""
        return self._link.auth_context()

    def answer(self, response: bytes, trailing_metadata: Metadata = ()) -> None:
        """Send the response, with status OK."""
        if self.is_over or self._sending is not None:
            return
        trailers = _ok_trailers(tuple(trailing_metadata)) if trailing_metadata else None
        if len(response) <= UNSENT_BYTES_MAX:
            self._link.answer(self._stream, response, trailers)
            self._end(StatusCode.OK)
        elif self._send_response(response):
            self._sending = self._link.loop.create_task(self._finish_when_sent(trailers))
        else:
            self.fail(StatusCode.RESOURCE_EXHAUSTED, UNREAD)

    def fail(self, code: Any, details: str, trailing_metadata: Metadata = ()) -> None:
        """End the call with an error."""
        if not self.is_over:
            self._stream.finish(status_headers(code, details, trailing_metadata))
            self._end(CODES[number_of(code)])

    def wake(self) -> None:
        stream = self._stream
        if stream.is_closed or stream.error_code or stream.fault is not None:
            self._end(StatusCode.CANCELLED)
        super().wake()

    async def _finish_when_sent(self, trailers: list[tuple[bytes, bytes]] | None) -> None:
        await self._wait_until_sent()
        self._stream.finish(trailers)
        self._end(StatusCode.OK)

    def _end(self, code: StatusCode) -> None:
        if self.is_over:
            return
        self.is_over = True
        self._stream.call = None
        if self._budget is not None:
            self._budget.release(self._stream)
        self._link.server.forget_call()
        if self.when_over is not None:
            self.when_over(code)

    def withdraw(self) -> None:
        """Release the call, so that the regular handler can answer it."""
        self.when_over = None
        self._end(StatusCode.OK)

    def fall_back(self, waited_s: float) -> None:
        """Start the regular handler for an unfinished call that was accepted `waited_s` ago."""
        self.withdraw()
        timeout_s = None if self.timeout_s is None else self.timeout_s - waited_s
        ServerContext(self._link, self._stream, self._handler, timeout_s, self._request)


def answer_directly(
    handler: Any,
    request: bytes,
    link: ServerLink,
    stream: _http2.Stream,
    timeout_s: float | None,
) -> bool:
    """Offer the call to the handler's `direct` function, and return whether it accepted."""
    call = DirectCall(link, stream, handler, timeout_s, request)
    try:
        if handler.direct(request, call):
            return True
    except Exception as error:
        # `direct` may have started the work, so the regular handler must not run as well.
        logger.exception("a handler failed: %s", type(error).__name__)
        call.fail(StatusCode.UNKNOWN, f"Unexpected {type(error)}")
        return True
    call.withdraw()
    return False
