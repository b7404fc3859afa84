"""An HTTP/2 connection on a socket: the common part of servers and clients.

Everything that is sent on a connection during one event loop iteration is coalesced into one write at its
end. If the other side reads nothing, the socket's buffer fills. From then on data waits in the streams, and
their writers wait, too.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
from abc import abstractmethod
from collections.abc import Iterable
from typing import Final, cast

from ngrpc import _http2
from ngrpc.forks import close_socket_on_fork
from ngrpc.options import Settings

logger = logging.getLogger(__name__)

WRITE_BYTES: Final = 256 * 1024
"""The most bytes in one write to the socket. Its buffer has about this size, so that calls share it
fairly."""

CONNECTION_WINDOW_BYTES: Final = 16 * 1024 * 1024


class Link(asyncio.Protocol):
    """One connection. Calls `stream_changed` for each stream that has changed."""

    def __init__(self, settings: Settings, *, is_client: bool, memory: _http2.Memory | None = None) -> None:
        """`memory` is shared by the connections of a server."""
        self._settings = settings
        self.stalled_write_s = settings.stalled_write_s
        self.loop = asyncio.get_running_loop()
        self.http2 = _http2.Connection(
            is_client,
            streams_max=settings.streams_max,
            window_bytes=settings.window_bytes,
            connection_window_bytes=CONNECTION_WINDOW_BYTES,
            message_bytes_max=settings.message_bytes_max,
            header_bytes_max=settings.header_bytes_max,
            held_bytes_max=settings.held_bytes_max,
            memory=memory,
        )
        self.http2.on_output = self._flush_soon
        self.transport: asyncio.Transport | None = None
        self.cause = ""
        """Why the connection ended, if this side knows it."""
        self.received_bytes = 0
        self._is_blocked = False
        self._is_reading_paused = False
        """Whether reading is paused until the other side has read some of our output."""
        self.is_ending = False
        self._made_s = self._last_received_s = self._busy_s = self._taken_s = self.loop.time()
        self._taken_bytes = 0
        """How much the socket had sent when that last increased."""
        self._next_check: asyncio.TimerHandle | None = None
        self._pinged_s: float | None = None
        self._is_server = not is_client
        self._sent_s, self._sent_bytes = self._made_s, 0
        """When a check last found that more had been sent, and how much that was."""

    @abstractmethod
    def stream_changed(self, stream: _http2.Stream) -> None: ...

    def ended(self) -> None:
        """Called after the connection has ended and `stream_changed` was called for every stream. For
        subclasses."""

    # What the event loop calls -------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        self.transport.set_write_buffer_limits(high=WRITE_BYTES)
        if own := transport.get_extra_info("socket"):
            close_socket_on_fork(own, owner=self)
        self._check()
        self.flush()

    def data_received(self, data: bytes) -> None:
        self._last_received_s = self.loop.time()
        self.received_bytes += len(data)
        self._pinged_s = None
        http2 = self.http2
        http2.is_output_due = True  # everything is sent at the end of this method
        try:
            changed = http2.receive(data)
        except _http2.ConnectionFault as fault:
            self.end(str(fault))
            return
        self._notify(changed)
        self.flush()
        if self._is_blocked and http2.is_full and self.transport is not None:
            # Each further request would add an answer to those that the other side does not read.
            self._is_reading_paused = True
            self.transport.pause_reading()

    def _notify(self, changed: Iterable[_http2.Stream]) -> None:
        """Notify the calls of the changed streams. An exception in one must not affect the others."""
        for stream in changed:
            try:
                self.stream_changed(stream)
            except Exception as error:
                logger.exception("a call failed: %s", type(error).__name__)
                stream.reset(_http2.INTERNAL_ERROR)

    def eof_received(self) -> bool:
        self.cause = self.cause or self.http2.goodbye or "the other side closed the connection"
        return False

    def connection_lost(self, error: Exception | None) -> None:
        if not self.cause:
            self.cause = str(error) if error else self.http2.goodbye or "the connection was closed"
        self.transport = self.http2.on_output = None
        if self._next_check is not None:
            self._next_check.cancel()
        self._notify(self.http2.close())
        self.ended()

    def pause_writing(self) -> None:
        self._is_blocked = True

    def resume_writing(self) -> None:
        self._is_blocked = False
        if self._is_reading_paused and self.transport is not None:
            self._is_reading_paused = False
            self.transport.resume_reading()
        self.flush()

    def silent_s(self) -> float:
        """Return for how long nothing was received."""
        return self.loop.time() - self._last_received_s

    # Sending -----------------------------------------------------------------------------

    def _flush_soon(self) -> None:
        """Send at the end of this event loop iteration."""
        self.loop.call_soon(self.flush)

    def flush(self) -> None:
        """Send as much as the socket accepts, in several iterations of the event loop if that is much."""
        http2, transport = self.http2, self.transport
        if transport is None or self.is_ending:
            return
        sent_bytes = 0
        try:
            while not (self._is_blocked or self.is_ending) and (data := http2.output(WRITE_BYTES)):
                self._write(transport, data)
                sent_bytes += len(data)
                if sent_bytes >= self._settings.flush_bytes_max:
                    self._flush_soon()
                    break
        except _http2.ConnectionFault as fault:
            self.end(str(fault))
            return
        if changed := http2.take_news():
            self._notify(changed)
        if http2.is_over:
            self.is_ending = True
            transport.close()

    def _write(self, transport: asyncio.Transport, data: bytes) -> None:
        try:
            transport.write(data)
        except RuntimeError as error:
            # If a dial or an accept is cancelled just after `connection_made`, uvloop closes the transport
            # without calling `connection_lost`, and `is_closing()` stays false.
            self.is_ending = True
            self.loop.call_soon(self.connection_lost, error)

    def end(self, cause: str) -> None:
        """End the connection at once, and every call on it."""
        self.cause = self.cause or cause
        self.http2.terminate(_http2.NO_ERROR)
        transport = self.transport
        if transport is None:
            return
        if not self._is_blocked and not self.is_ending:
            with contextlib.suppress(_http2.ConnectionFault):
                self._write(transport, self.http2.output(WRITE_BYTES))
        self.is_ending = True
        if transport.get_write_buffer_size() or transport.get_extra_info("ssl_object") is not None:
            transport.abort()  # closing TLS would wait for the other side
        else:
            transport.close()

    # Keepalive and timeouts
    # -------------------------------------------------------------------------------------

    def _check(self) -> None:
        """Check regularly whether the connection is alive, has begun with HTTP/2, and accepts data."""
        now_s = self.loop.time()
        cause = self._fault(now_s)
        if cause is not None:
            self.end(cause)
            return
        settings = self._settings
        interval_s = min(settings.keepalive_s, settings.stalled_write_s, settings.idle_timeout_s or math.inf)
        if not self.http2.is_ready:
            interval_s = min(interval_s, settings.handshake_timeout_s)
        elif self._pinged_s is not None:
            interval_s = min(interval_s, settings.keepalive_timeout_s)
        self._next_check = self.loop.call_later(max(interval_s / 4, 0.01), self._check)

    def _fault(self, now_s: float) -> str | None:
        """Return why the connection must end, or None. Send a ping if one is due."""
        settings, http2 = self._settings, self.http2
        if self._is_stalled(now_s):
            return "the other side accepted no data for too long"
        if not http2.is_ready:
            return "handshake timeout" if now_s - self._made_s > settings.handshake_timeout_s else None
        if http2.streams:
            self._busy_s = now_s
        elif settings.idle_timeout_s and now_s - self._busy_s > settings.idle_timeout_s:
            return "it was idle"
        if self._pinged_s is not None:
            return "keepalive timeout" if now_s - self._pinged_s > settings.keepalive_timeout_s else None
        if self._silence_s(now_s) >= settings.keepalive_s and (settings.pings_idle or http2.streams):
            self._pinged_s = now_s
            http2.ping()
        return None

    def _silence_s(self, now_s: float) -> float:
        """Return for how long nothing was received, or a server has sent nothing. The ping of a client waits
        behind its upload, so on a thin link only the server's own ping shows that the connection lives."""
        if self.http2.sent_bytes > self._sent_bytes:
            self._sent_s, self._sent_bytes = now_s, self.http2.sent_bytes
        return now_s - (
            min(self._last_received_s, self._sent_s) if self._is_server else self._last_received_s
        )

    def _is_stalled(self, now_s: float) -> bool:
        """Whether the socket has unsent data, and has sent none of it for too long."""
        assert self.transport is not None
        waiting_bytes = self.transport.get_write_buffer_size()
        taken_bytes = self.http2.sent_bytes - waiting_bytes
        if not waiting_bytes or taken_bytes > self._taken_bytes:
            self._taken_bytes, self._taken_s = taken_bytes, now_s
        return now_s - self._taken_s > self.stalled_write_s
