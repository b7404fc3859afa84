"""An HTTP/2 connection on a socket: the base class for servers and clients.

Output from one event loop iteration is coalesced into a single write at the end of the iteration. The
exceptions are `send_now`, and `answer` for a connection's only call. If the peer stops reading, the socket
buffer fills, data queues up in the streams, and their writers block.

Reading and writing are compiled (_link.pxi). This module handles setup, teardown and timeouts.
"""

import asyncio
import contextlib
import logging
import math
from typing import Final, cast

from ngrpc import _http2
from ngrpc.options import Settings
from ngrpc.sockets.forks import close_socket_on_fork

logger = logging.getLogger(__name__)

WRITE_BYTES: Final = 256 * 1024
"""The size limit for one socket write. The write buffer is about this size, so that calls share it fairly."""

CONNECTION_WINDOW_BYTES: Final = 16 * 1024 * 1024


class Link(_http2.LinkBase, asyncio.Protocol):
    """One connection. Wakes the call of each stream that has changed."""

    def __init__(self, settings: Settings, *, is_client: bool, memory: _http2.Memory | None = None) -> None:
        """Create a connection. A server's connections share `memory`."""
        self._settings = settings
        self.stalled_write_s = settings.stalled_write_s
        http2 = _http2.Connection(
            is_client,
            streams_max=settings.streams_max,
            window_bytes=settings.window_bytes,
            connection_window_bytes=CONNECTION_WINDOW_BYTES,
            message_bytes_max=settings.message_bytes_max,
            header_bytes_max=settings.header_bytes_max,
            held_bytes_max=settings.held_bytes_max,
            memory=memory,
        )
        super().__init__(http2, asyncio.get_running_loop(), WRITE_BYTES, settings.flush_bytes_max)
        self.cause = ""
        """The reason why the connection closed, if known."""
        self._created_s = self._busy_s = self._drained_s = self.loop.time()
        self._drained_bytes = 0
        """The number of bytes that the socket had sent as of `_drained_s`."""
        self._next_check: asyncio.TimerHandle | None = None
        self._is_server = not is_client
        self._sent_s, self._sent_bytes = self._created_s, 0
        """The time when a check last saw new output, and the total bytes sent by then."""

    def begin_call(self, stream: _http2.Stream) -> None:
        """Handle a change to an open server stream that has no call yet. Subclasses override this."""

    def call_failed(self, stream: _http2.Stream, error: Exception) -> None:
        """Handle an exception from `begin_call` or from a call's `wake`."""
        logger.error("a call failed: %s", type(error).__name__, exc_info=error)
        stream.reset(_http2.INTERNAL_ERROR)

    def ended(self) -> None:
        """Clean up after the connection closes and every call is woken. Subclasses override this."""

    # Event loop callbacks -----------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        self.transport.set_write_buffer_limits(high=WRITE_BYTES)
        if sock := transport.get_extra_info("socket"):
            close_socket_on_fork(sock, owner=self)
        self._check()
        self.flush()

    def eof_received(self) -> bool:
        self.cause = self.cause or self.http2.goodbye or "the other side closed the connection"
        return False

    def connection_lost(self, error: Exception | None) -> None:
        if not self.cause:
            self.cause = str(error) if error else self.http2.goodbye or "the connection was closed"
        self.transport = self.http2.on_output = None
        if self._next_check is not None:
            self._next_check.cancel()
        self.notify(self.http2.close())
        self.ended()

    # For servers and clients ---------------------------------------------------------------------------

    def silent_s(self) -> float:
        """Return the time since data was last received."""
        return self.loop.time() - self.last_received_s

    def end(self, cause: str) -> None:
        """Close the connection immediately, ending all of its calls."""
        self.cause = self.cause or cause
        self.http2.terminate(_http2.NO_ERROR)
        transport = self.transport
        if transport is None:
            return
        if not self.is_blocked and not self.is_ending:
            with contextlib.suppress(_http2.ConnectionFault):
                self.write_output()
        self.is_ending = True
        if transport.get_write_buffer_size() or transport.get_extra_info("ssl_object") is not None:
            transport.abort()  # closing TLS would wait for the peer
        else:
            transport.close()

    # Keepalive and timeouts ----------------------------------------------------------------------------

    def _check(self) -> None:
        """Check periodically that the connection is alive, has completed the handshake, and accepts data."""
        now_s = self.loop.time()
        cause = self._close_reason(now_s)
        if cause is not None:
            self.end(cause)
            return
        settings = self._settings
        interval_s = min(settings.keepalive_s, settings.stalled_write_s, settings.idle_timeout_s or math.inf)
        if not self.http2.is_ready:
            interval_s = min(interval_s, settings.handshake_timeout_s)
        elif self.pinged_s is not None:
            interval_s = min(interval_s, settings.keepalive_timeout_s)
        self._next_check = self.loop.call_later(max(interval_s / 4, 0.01), self._check)

    def _close_reason(self, now_s: float) -> str | None:
        """Return the reason to close the connection, or None. Send a ping if one is due."""
        settings, http2 = self._settings, self.http2
        if self._is_stalled(now_s):
            return "the other side accepted no data for too long"
        if not http2.is_ready:
            return "handshake timeout" if now_s - self._created_s > settings.handshake_timeout_s else None
        if http2.streams:
            self._busy_s = now_s
        elif settings.idle_timeout_s and now_s - self._busy_s > settings.idle_timeout_s:
            return "it was idle"
        if self.pinged_s is not None:
            return "keepalive timeout" if now_s - self.pinged_s > settings.keepalive_timeout_s else None
        if self._keepalive_idle_s(now_s) >= settings.keepalive_s and (settings.pings_idle or http2.streams):
            self.pinged_s = now_s
            http2.ping()
        return None

    def _keepalive_idle_s(self, now_s: float) -> float:
        """Return the time since data was last received or, on a server, last sent if that was earlier.

        A server pings even while it is receiving. On a slow link, the client's own ping is queued behind its
        upload, so the server's ping is the client's only evidence that the connection is alive.
        """
        if self.http2.sent_bytes > self._sent_bytes:
            self._sent_s, self._sent_bytes = now_s, self.http2.sent_bytes
        return now_s - (min(self.last_received_s, self._sent_s) if self._is_server else self.last_received_s)

    def _is_stalled(self, now_s: float) -> bool:
        """Return whether the socket has unsent data and has made no progress for too long."""
        assert self.transport is not None
        waiting_bytes = self.transport.get_write_buffer_size()
        drained_bytes = self.http2.sent_bytes - waiting_bytes
        if not waiting_bytes or drained_bytes > self._drained_bytes:
            self._drained_bytes, self._drained_s = drained_bytes, now_s
        return now_s - self._drained_s > self.stalled_write_s
