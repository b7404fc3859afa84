"""A watch stream: the watches of one client, and the send buffer of replies that it has not read yet."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from typing import Final, NamedTuple

from kvstore.pb.rpc_pb2 import WatchResponse
from kvstore.watch.events import Part
from kvstore.watch.watcher import Watcher

KIB: Final = 1024
MIB: Final = KIB * KIB

WAITING_BYTES_MAX: Final = 256 * KIB
"""The limit for the send buffer of one stream. Events that do not fit are read from history later."""

ALL_WAITING_BYTES_MAX: Final = 64 * MIB
"""The limit for the send buffers of all streams of this member. Beyond it, each may buffer one reply."""

REPLY_BYTES: Final = 128
"""The memory overhead of a reply, besides its events."""

_FRAGMENT: Final = WatchResponse(fragment=True).SerializeToString()


class Reply(NamedTuple):
    revision: int
    """For the header."""
    parts: Sequence[bytes]
    """Serialized parts of the message, without its header."""
    size_bytes: int


class Waiting:
    """The total size of the send buffers of all streams of this member."""

    __slots__ = ("size_bytes",)

    def __init__(self) -> None:
        self.size_bytes = 0


class WatchStream:
    """The state of one Watch RPC. `WatchHub.open` creates it, and `WatchHub.close` ends it."""

    def __init__(self, waiting: Waiting, when_room: Callable[[WatchStream], None]) -> None:
        """`when_room` is called when there is room for replies again."""
        self.watchers: dict[int, Watcher] = {}
        """By id."""
        self.parked: dict[Watcher, None] = {}
        """Unsynced watches that wait for room in the send buffer."""
        self._all_waiting = waiting
        self._when_room = when_room
        self._replies: deque[Reply] = deque()
        self._waiting_bytes = 0
        self._has_reply = asyncio.Event()
        self._has_room = asyncio.Event()
        self._has_room.set()
        self._failure: Exception | None = None
        self._is_over = False
        self._next_id = 0

    def free_id(self) -> int:
        """Return an id for a watch whose client has chosen none."""
        while self._next_id in self.watchers:
            self._next_id += 1
        self._next_id += 1
        return self._next_id - 1

    @property
    def has_room(self) -> bool:
        """Whether the send buffer has room for another reply."""
        if not self._replies:
            return True
        return (
            self._waiting_bytes < WAITING_BYTES_MAX and self._all_waiting.size_bytes < ALL_WAITING_BYTES_MAX
        )

    def send(self, revision: int, message: WatchResponse) -> None:
        """Send a reply without events."""
        self._add(Reply(revision, (message.SerializeToString(),), REPLY_BYTES))

    def send_events(self, watcher: Watcher, parts: Iterable[Part]) -> None:
        """Send events to one watch."""
        watcher.had_events = True
        for part in parts:
            head = watcher.head + _FRAGMENT if part.is_fragment else watcher.head
            self._add(Reply(part.revision, (head, part.events), REPLY_BYTES + len(part.events)))

    def _add(self, reply: Reply) -> None:
        if self._is_over:
            return
        self._replies.append(reply)
        self._waiting_bytes += reply.size_bytes
        self._all_waiting.size_bytes += reply.size_bytes
        if len(self._replies) == 1:
            self._has_reply.set()
        if not self.has_room:
            self._has_room.clear()

    def fail(self, error: Exception) -> None:
        """End the call with `error`, once the replies so far are sent. Accept no further replies, since
        events may be missing before them."""
        self._failure = self._failure or error
        self._is_over = True
        self._has_reply.set()

    async def wait_for_reply(self) -> None:
        """Wait until there is a reply. Raises the error that was passed to `fail`."""
        while not self._replies:
            if self._failure is not None:
                raise self._failure
            self._has_reply.clear()
            await self._has_reply.wait()

    def take_reply(self) -> Reply | None:
        """Return the next reply, if there is one."""
        if not self._replies:
            return None
        reply = self._replies.popleft()
        self._forget(reply.size_bytes)
        if self._waiting_bytes <= WAITING_BYTES_MAX // 2:
            self._has_room.set()
            if self.parked:
                self._when_room(self)
        return reply

    async def wait_for_room(self) -> None:
        """Wait until the send buffer has room for the response to another request."""
        await self._has_room.wait()

    def drop(self) -> None:
        """Discard the buffered replies, and accept no further ones."""
        self._is_over = True
        self._replies.clear()
        self._forget(self._waiting_bytes)

    def _forget(self, size_bytes: int) -> None:
        self._waiting_bytes -= size_bytes
        self._all_waiting.size_bytes -= size_bytes
