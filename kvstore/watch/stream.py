"""A watch stream: the watches of one client, and the send buffer of replies that it has not read yet."""

import asyncio
from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Final

from kvstore.pb.rpc_pb2 import WatchResponse
from kvstore.watch.events import Part
from kvstore.watch.watcher import Watcher

KIB: Final = 1024
MIB: Final = KIB * KIB

BUFFER_BYTES_MAX: Final = 256 * KIB
"""The limit for the send buffer of one stream. Events that do not fit are read from history later."""

BURST_FACTOR: Final = 32
"""A send buffer may grow to this multiple of its limit while the total is under half of
`ALL_BUFFERS_BYTES_MAX`. A busy member applies more than the limit in one loop iteration, and reading history
is far slower."""

MERGE_FROM_BYTES: Final = 32 * KIB
"""Once a send buffer reaches this size, new events are merged into their watch's queued reply. After every 64
KiB of replies gRPC waits for the event loop, so a busy member can send a backlog only in large replies."""

ALL_BUFFERS_BYTES_MAX: Final = 64 * MIB
"""The limit for the send buffers of all streams of this member. Beyond it, each may buffer one reply."""

REPLY_BYTES: Final = 128
"""The memory overhead of a reply, besides its events."""

COMPACTED_IDS_MAX: Final = 1024
"""How many ids of watches cancelled by compaction a stream remembers. Most clients never cancel them."""

_FRAGMENT: Final = WatchResponse(fragment=True).SerializeToString()

type WriteNowait = Callable[[int, bytes, bytes], bool]
"""Takes the revision, the `Watcher.head` and the events of a reply. Writes the reply if that is possible
without blocking, and returns whether it did."""


@dataclass(slots=True)
class Reply:
    revision: int
    """The revision for the response header."""
    parts: list[bytes]
    """Serialized parts of the message, without its header."""
    size_bytes: int


class BufferUsage:
    """The total size of the send buffers of all streams of this member."""

    __slots__ = ("size_bytes",)

    def __init__(self) -> None:
        self.size_bytes = 0


class WatchStream:
    """The state of one Watch RPC. `WatchHub.open` creates it, and `WatchHub.close` ends it."""

    def __init__(
        self,
        all_buffers: BufferUsage,
        on_space_available: Callable[[WatchStream], None],
        merged_bytes_max: int,
        write_nowait: WriteNowait,
    ) -> None:
        """Create a stream that calls `on_space_available` when its send buffer has space again.

        `merged_bytes_max` limits the size of a merged reply. `write_nowait` lets events bypass an empty send
        buffer.
        """
        self.watchers: dict[int, Watcher] = {}
        self.parked: dict[Watcher, None] = {}
        """Unsynced watches waiting for space in the send buffer."""
        self._all_buffers = all_buffers
        self._on_space_available = on_space_available
        self._replies: deque[Reply] = deque()
        self._mergeable: dict[bytes, Reply] = {}
        """Each watch's last queued reply, if more events may be merged into it. Keyed by `Watcher.head`."""
        self._merged_bytes_max = merged_bytes_max
        self._buffered_bytes = 0
        self._write_nowait = write_nowait
        self._is_idle = False
        """Whether all replies have been written, and the stream waits for the next one."""
        self._has_reply = asyncio.Event()
        self._has_room = asyncio.Event()
        self._has_room.set()
        self._failure: Exception | None = None
        self._is_ended = False
        self._next_id = 0
        self._compacted_ids: dict[int, bool] = {}

    def free_id(self) -> int:
        """Allocate an id for a watch whose client did not choose one."""
        while self._next_id in self.watchers:
            self._next_id += 1
        self._next_id += 1
        return self._next_id - 1

    def remember_compacted(self, watch_id: int) -> None:
        """Record that a watch ended as compacted. Its client may still cancel it, and wait for a response."""
        self._compacted_ids[watch_id] = True
        if len(self._compacted_ids) > COMPACTED_IDS_MAX:
            del self._compacted_ids[next(iter(self._compacted_ids))]

    def forget_compacted(self, watch_id: int) -> bool:
        """Undo `remember_compacted`, and return whether the id was known."""
        return self._compacted_ids.pop(watch_id, False)

    @property
    def has_room(self) -> bool:
        if not self._replies:
            return True
        all_bytes = self._all_buffers.size_bytes
        if 2 * all_bytes < ALL_BUFFERS_BYTES_MAX:
            return self._buffered_bytes < BURST_FACTOR * BUFFER_BYTES_MAX
        return self._buffered_bytes < BUFFER_BYTES_MAX and all_bytes < ALL_BUFFERS_BYTES_MAX

    def send(self, revision: int, message: WatchResponse) -> None:
        """Send a reply without events."""
        self._mergeable.clear()  # events must not overtake it: a client resumes from a progress notification
        self._add(Reply(revision, [message.SerializeToString()], REPLY_BYTES))

    def send_events(self, watcher: Watcher, parts: Iterable[Part]) -> None:
        watcher.had_events = True
        for part in parts:
            if self._mergeable and self._merge(watcher, part):
                continue
            head = watcher.head + _FRAGMENT if part.is_fragment else watcher.head
            if self._is_idle and self._write_nowait(part.revision, head, part.events):
                continue
            reply = Reply(part.revision, [head, part.events], REPLY_BYTES + len(part.events))
            self._add(reply)
            if self._buffered_bytes >= MERGE_FROM_BYTES and not (part.is_fragment or self._is_ended):
                self._mergeable[head] = reply

    def _merge(self, watcher: Watcher, part: Part) -> bool:
        """Add events to the last queued reply of their watch, and return whether that was possible."""
        reply, size_bytes = self._mergeable.get(watcher.head), REPLY_BYTES + len(part.events)
        if reply is None:
            return False
        if part.is_fragment or reply.size_bytes + size_bytes > self._merged_bytes_max:
            del self._mergeable[watcher.head]
            return False
        reply.revision = part.revision
        reply.parts.append(part.events)
        reply.size_bytes += size_bytes
        self._buffered_bytes += size_bytes
        self._all_buffers.size_bytes += size_bytes
        return True

    def _add(self, reply: Reply) -> None:
        if self._is_ended:
            return
        self._is_idle = False
        self._replies.append(reply)
        self._buffered_bytes += reply.size_bytes
        self._all_buffers.size_bytes += reply.size_bytes
        if len(self._replies) == 1:
            self._has_reply.set()
        if not self.has_room:
            self._has_room.clear()

    def fail(self, error: Exception) -> None:
        """End the call with `error`, once the replies so far are sent. Accept no further replies, since
        events may be missing before them."""
        self._failure = self._failure or error
        self._is_ended, self._is_idle = True, False
        self._mergeable.clear()
        self._has_reply.set()

    async def wait_for_reply(self) -> None:
        """Wait for a reply, once all taken replies are written. Raises the error passed to `fail`."""
        while not self._replies:
            if self._failure is not None:
                raise self._failure
            self._has_reply.clear()
            self._is_idle = not self._is_ended
            await self._has_reply.wait()

    def take_reply(self) -> Reply | None:
        if not self._replies:
            return None
        reply = self._replies.popleft()
        if self._mergeable and self._mergeable.get(reply.parts[0]) is reply:
            del self._mergeable[reply.parts[0]]
        self._release_bytes(reply.size_bytes)
        if self._buffered_bytes <= BUFFER_BYTES_MAX // 2:
            self._has_room.set()
            if self.parked:
                self._on_space_available(self)
        return reply

    async def wait_for_room(self) -> None:
        """Wait until the send buffer has room for the response to another request."""
        await self._has_room.wait()

    def drop(self) -> None:
        """Discard the buffered replies, and accept no further ones."""
        self._is_ended, self._is_idle = True, False
        self._replies.clear()
        self._mergeable.clear()
        self._release_bytes(self._buffered_bytes)

    def _release_bytes(self, size_bytes: int) -> None:
        self._buffered_bytes -= size_bytes
        self._all_buffers.size_bytes -= size_bytes
