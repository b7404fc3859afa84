"""The receive queue and the shutdown protocol that the pipes of all transports share.

    open -> ended     the other end has ended normally: its frames can still be received, then None
      |
      +---> broken    arrived frames can still be received, then PipeBroken; nothing more can be sent

An end that has finished sends an end-of-stream frame. It then drains and discards incoming frames until the
other end has finished too. So the last frame that an end sends always arrives, even if the other one is in
the middle of a large `send` and is not receiving.
"""

from __future__ import annotations

import asyncio
from collections import deque
from typing import Final

from raft.transport.interface import PIPE_FRAME_BYTES_MAX, PipeBroken

PIPES_PER_MEMBER_MAX: Final = 2
"""The most concurrent pipes from one member: one snapshot, and another one after a broken pipe whose end was
not noticed yet."""

INBOX_FRAMES_MAX: Final = 4
INBOX_BYTES_MAX: Final = 1024 * 1024
"""Above either limit nothing more is read, so an inbox holds at most this much and one frame."""

PIPE_END_TIMEOUT_S: Final = 5.0
"""How long the other end may take to notice that this one has ended. Then the pipe is broken."""

CLOSED: Final = "this end of the pipe is closed"


class Inbox:
    """Frames from the other end that were not received yet."""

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
        """Raise PipeBroken if this end can no longer send. Return False if sent frames must be dropped: the
        other end has ended, and its last frames were not received yet."""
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
        """Drop all frames, and those that still arrive."""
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
        """Wait until there is room for a frame. Raises PipeBroken, unless all frames are dropped."""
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
        # The next change wakes everybody who waits, and each then checks its own condition.
        self._changed.clear()
        await self._changed.wait()


def check_frame(frame: bytes) -> None:
    """Raise PipeBroken if `frame` cannot be sent."""
    if not frame:
        raise PipeBroken("an empty frame cannot be sent: it stands for the end")
    if len(frame) > PIPE_FRAME_BYTES_MAX:
        raise PipeBroken(f"a frame of {len(frame)} bytes; the limit is {PIPE_FRAME_BYTES_MAX}")
