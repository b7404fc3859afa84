"""How the client library reaches simulated members: each request and each reply takes a while, and a member's
end ends its calls."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncGenerator, AsyncIterator
from typing import TYPE_CHECKING, Any, Final

from google.protobuf.message import Message

from kvstore.client.acks import report_from
from kvstore.client.connection import Deadline, Metadata, Method, NoConnection, Response
from kvstore.client.errors import Unavailable, classify
from kvstore.errors import ApiError, Code
from kvstore.mvcc.sessions import STORED_TRAILER
from raft.testing.world.clock import TICK, Time

if TYPE_CHECKING:
    from tests.kvstore.simulation.members import Member
    from tests.kvstore.simulation.world import StoreSimulation

LATENCY: Final[Time] = TICK // 50
"""Between a client and a member, in each direction."""

UNREAD_MAX: Final = 4
"""Replies that a client may have before it, until the member must wait."""


class Call:
    """A request at a member, and the replies on their way back."""

    def __init__(self, member: Member, path: str, request_bytes: bytes, metadata: Metadata) -> None:
        self.member = member
        self.path = path
        self.request_bytes = request_bytes
        self.metadata = metadata
        self.task: Any = None
        """What the member does about it. It can be cancelled."""
        self._clock = member.world.clock
        self._life = member.life
        self._unread: deque[bytes] = deque()
        self._end: ApiError | None = None
        self._news = asyncio.Event()
        """For the client. The next one is for the member."""
        self._room = asyncio.Semaphore(UNREAD_MAX)
        self._clock.call_later(LATENCY, self._arrive)

    def _arrive(self) -> None:
        if self.member.up and self.member.life == self._life:
            self.member.take(self)
        else:
            self.lost()

    async def tell(self, reply: bytes) -> None:
        """Send a reply. For the member."""
        await self._room.acquire()
        self._clock.call_later(LATENCY, self._told, reply, None)

    def answer(self, reply: bytes) -> None:
        """Send the only reply."""
        self._clock.call_later(LATENCY, self._told, reply, None)

    def end(self, error: ApiError) -> None:
        self._clock.call_later(LATENCY, self._told, None, error)

    def lost(self) -> None:
        """Tell the client that the member's process has ended."""
        self.end(ApiError(Code.UNAVAILABLE, "connection reset by peer", applied="unknown"))

    def _told(self, reply: bytes | None, error: ApiError | None) -> None:
        if reply is not None:
            self._unread.append(reply)
        self._end = error
        self._news.set()

    async def next(self) -> bytes:
        """Return the next reply. For the client. Raises ApiError at the end of the call."""
        while not self._unread:
            if self._end is not None:
                raise self._end
            self._news.clear()
            await self._news.wait()
        self._at_member(self._room.release)
        return self._unread.popleft()

    def cancel(self) -> None:
        """End the call from the client's side."""
        self._at_member(self.member.cancel, self)

    def _at_member(self, action: Any, *arguments: Any) -> None:
        if self.member.life == self._life:
            self._clock.call_later(LATENCY, self.member.loop.post, action, *arguments)


class Connection:
    """Fits kvstore.client.connection.Connection."""

    def __init__(self, world: StoreSimulation, endpoint: str) -> None:
        self.endpoint = endpoint
        self.has_failed = self.is_slow = False
        self._world = world
        self._member_id = int(endpoint.rpartition(":")[2])

    async def connect(self, deadline: Deadline) -> None:
        self.has_failed = not self._world.nodes[self._member_id].up
        if self.has_failed:
            raise NoConnection("connection refused", code="UNAVAILABLE", endpoint=self.endpoint)

    async def call(
        self, method: Method[Response], request: Message, deadline: Deadline, metadata: Metadata = ()
    ) -> Response:
        call = self._begin(method, request, metadata)
        try:
            async with asyncio.timeout(deadline.left_s):
                return method.response_type.FromString(await call.next())
        except TimeoutError:
            raise self._error(method, ApiError(Code.DEADLINE_EXCEEDED, "", applied="unknown")) from None
        except ApiError as error:
            raise self._error(method, error) from None
        finally:
            call.cancel()

    async def call_with_trailers(
        self, method: Method[Response], request: Message, deadline: Deadline, metadata: Metadata = ()
    ) -> tuple[Response, dict[str, str]]:
        return await self.call(method, request, deadline, metadata), {}

    async def subscribe(
        self,
        method: Method[Response],
        request: Message,
        first_s: float,
        metadata: Metadata = (),
        more: AsyncIterator[Message] | None = None,
    ) -> AsyncGenerator[Response, None]:
        assert more is None, "whatever needs this is not simulated"
        call = self._begin(method, request, metadata)
        limit_s: float | None = first_s
        try:
            while True:
                async with asyncio.timeout(limit_s):
                    reply = await call.next()
                yield method.response_type.FromString(reply)
                limit_s = None
        except TimeoutError:
            raise Unavailable("silent", code="DEADLINE_EXCEEDED", endpoint=self.endpoint) from None
        except ApiError as error:
            raise self._error(method, error) from None
        finally:
            call.cancel()

    async def close(self) -> None:
        """Do nothing: no resource is held."""

    def _begin(self, method: Method[Any], request: Message, metadata: Metadata) -> Call:
        member: Any = self._world.nodes[self._member_id]
        return Call(member, method.path, request.SerializeToString(), metadata)

    def _error(self, method: Method[Any], error: ApiError) -> Exception:
        found = classify(
            error.code.name,
            error.message,
            endpoint=self.endpoint,
            is_write=method.is_write,
            applied_trailer=error.applied,
            ack=report_from(dict(error.trailers)),
        )
        found.is_stored = STORED_TRAILER in dict(error.trailers)
        return found
