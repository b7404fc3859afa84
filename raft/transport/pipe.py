"""The receive queue and the shutdown protocol that the pipes of all transports share.

    open -> ended     the other end has ended normally: its frames can still be received, then None
      |
      +---> broken    arrived frames can still be received, then PipeBroken; nothing more can be sent

A closing end sends an end-of-stream frame, then discards incoming frames until the other end closes too. Its
last frame therefore always arrives, even if the other end is blocked in a large `send`.
"""

import asyncio
from collections import deque
from typing import Final

from raft.transport.interface import PIPE_FRAME_BYTES_MAX, PipeBroken

PIPES_PER_MEMBER_MAX: Final = 2
"""Maximum concurrent pipes from one member: one for a snapshot, and one to replace a pipe whose failure has
not been detected yet."""

INBOX_FRAMES_MAX: Final = 4
INBOX_BYTES_MAX: Final = 1024 * 1024
"""Reading pauses at either limit, so an inbox holds at most this much plus one frame."""

PIPE_END_TIMEOUT_S: Final = 5.0
"""How long to wait for the other end to acknowledge a close before the pipe is broken."""

CLOSED: Final = "this end of the pipe is closed"


class Inbox:
    """Buffered frames from the other end."""

    def __init__(self) -> None:
        self.cause: str | None = None
        """The first reason why the pipe broke, or None."""
        self.ended = False
        """Whether the other end has ended normally."""
        self._discards = False
        self._frames: deque[bytes] = deque()
        self._frames_bytes = 0
        self._changed = asyncio.Event()

    def check_may_send(self) -> bool:
        """Raise PipeBroken if this end can no longer send. Return False if outgoing frames must be dropped,
        because the other end has closed but its last frames are still buffered."""
        if self.cause is not None:
            raise PipeBroken(self.cause)
        if self._discards:
            raise PipeBroken(CLOSED)
        if self.ended and not self._frames:
            raise PipeBroken("the other end has ended the pipe")
        return not self.ended

    def put(self, frame: bytes) -> None:
        if self._discards or self.cause is not None:
            return
        self._frames.append(frame)
        self._frames_bytes += len(frame)
        self._changed.set()

    def end(self) -> None:
        self.ended = True
        self._changed.set()

    def break_(self, cause: str) -> None:
        if self.cause is None:
            self.cause = cause
            self._changed.set()

    def discard(self) -> None:
        """Drop all buffered and future frames."""
        self._discards = True
        self._frames.clear()
        self._frames_bytes = 0
        self._changed.set()

    async def get(self) -> bytes | None:
        """Return the next frame, or None after the last one. Raises PipeBroken."""
        while not self._frames:
            if self.ended:
                return None
            if self.cause is not None:
                raise PipeBroken(self.cause)
            await self._wait()
        frame = self._frames.popleft()
        self._frames_bytes -= len(frame)
        self._changed.set()
        return frame

    async def wait_room(self) -> None:
        """Wait for buffer space. Raises PipeBroken, unless frames are being discarded."""
        while not self._discards:
            if self.cause is not None:
                raise PipeBroken(self.cause)
            if len(self._frames) < INBOX_FRAMES_MAX and self._frames_bytes < INBOX_BYTES_MAX:
                return
            await self._wait()

    async def wait_end(self) -> None:
        """Wait until the other end has ended. Raises PipeBroken."""
        while not self.ended:
            if self.cause is not None:
                raise PipeBroken(self.cause)
            await self._wait()

    async def _wait(self) -> None:
        # The next change wakes all waiters, and each rechecks its own condition.
        self._changed.clear()
        await self._changed.wait()


def check_frame(frame: bytes) -> None:
    """Raise PipeBroken if `frame` cannot be sent."""
    if not frame:
        raise PipeBroken("an empty frame cannot be sent: it marks the end of the stream")
    if len(frame) > PIPE_FRAME_BYTES_MAX:
        raise PipeBroken(f"a frame of {len(frame)} bytes; the limit is {PIPE_FRAME_BYTES_MAX}")
