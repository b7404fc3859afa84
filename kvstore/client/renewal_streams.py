"""Renews a lease on a stream that stays open, for a client with a password.

After a change of the password, the client can open no new stream. But the server lets an open one go on
renewing its lease, so that a lock lasts until its holder is done.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator

from kvstore.client.connection import LEASE_KEEP_ALIVE_STREAM, REQUIRE_LEADER, Connection, Deadline
from kvstore.client.errors import AuthenticationFailed, ClientError, Unavailable
from kvstore.pb.rpc_pb2 import LeaseKeepAliveRequest, LeaseKeepAliveResponse


class RenewalStreams:
    """The streams of one lease: at most one to each endpoint."""

    def __init__(self, request: LeaseKeepAliveRequest) -> None:
        self._request = request
        self._streams: dict[Connection, _Stream] = {}

    async def renew(self, connection: Connection, deadline: Deadline) -> LeaseKeepAliveResponse:
        """Renew the lease at one endpoint. Raises ClientError. Cancelling this leaves the stream open."""
        if is_new := connection not in self._streams:
            self._streams[connection] = _Stream(connection, self._request, deadline.left_s)
        connection.suspect()  # the watchdog cannot tell that an open stream waits for a response
        try:
            async with asyncio.timeout(deadline.left_s):
                response = await self._streams[connection].renew()
            connection.record_response(response)
            return response
        except TimeoutError:
            message, code = f"no answer within {deadline.limit_s:g} s", "DEADLINE_EXCEEDED"
        except ClientError as error:
            del self._streams[connection]
            if isinstance(error, Unavailable) and not is_new:  # the member may have restarted long ago
                return await self.renew(connection, deadline)
            if not isinstance(error, AuthenticationFailed) or not self._streams:
                raise
            message, code = error.message, error.code  # the stream to another endpoint may still work
        raise Unavailable(message, code=code, endpoint=connection.endpoint)

    async def aclose(self) -> None:
        while self._streams:
            await self._streams.popitem()[1].aclose()


class _Stream:
    """Has at most one renewal in flight, so that a late response is never taken for that of a later one."""

    def __init__(self, connection: Connection, request: LeaseKeepAliveRequest, first_s: float) -> None:
        self._request = request
        self._is_due = asyncio.Event()
        self._responses = connection.subscribe(
            LEASE_KEEP_ALIVE_STREAM, request, first_s, REQUIRE_LEADER, self._later_requests()
        )
        self._reading: asyncio.Future[LeaseKeepAliveResponse] | None = None

    async def renew(self) -> LeaseKeepAliveResponse:
        if self._reading is not None:
            await asyncio.shield(self._reading)
            self._is_due.set()
        self._reading = asyncio.ensure_future(anext(self._responses))
        return await asyncio.shield(self._reading)

    async def _later_requests(self) -> AsyncGenerator[LeaseKeepAliveRequest, None]:
        while await self._is_due.wait():
            self._is_due.clear()
            yield self._request

    async def aclose(self) -> None:
        if self._reading is not None:
            self._reading.cancel()
            await asyncio.gather(self._reading, return_exceptions=True)
        await self._responses.aclose()
