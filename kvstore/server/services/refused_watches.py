"""Answers a watch stream whose caller is not authenticated.

As in etcd, the stream stays open, and each create request gets a response that is both `created` and
`canceled`, with the error as its reason. jetcd logs in again only after such a response: it takes the status
UNAUTHENTICATED as final. It then half-closes the stream, but still listens to it, and would take its end for
that of the watch which it has resumed elsewhere. So such streams have no timeout. Their number is limited.

A JSON client can send nothing more, so its stream ends with the error after the first refusal.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing
from typing import Final

from kvstore.errors import ApiError
from kvstore.pb.rpc_pb2 import WatchRequest
from kvstore.server.requests.access import reconnect_error
from kvstore.server.requests.access_rules import USER_READ
from kvstore.server.requests.calls import BidiMethod, Call, Reply
from kvstore.server.requests.context import ApiContext
from kvstore.server.services.watch import reason_for, refusal

IDLE_STREAMS_MAX: Final = 10_000
"""How many such streams a member keeps open, since anybody can open them. One more ends the stream that has
been idle the longest, so that a new one always gets its response."""


class RefusedWatches:
    def __init__(self, context: ApiContext) -> None:
        self._context = context
        self._idle: OrderedDict[asyncio.Timeout, None] = OrderedDict()
        """The timeout that ends each stream which waits for a request, oldest first."""

    async def serve(
        self, method: BidiMethod, requests: AsyncIterator[WatchRequest], call: Call, error: ApiError
    ) -> AsyncGenerator[Reply, None]:
        """Refuse the watches of a call whose authentication has failed with `error`. If it succeeds at a
        later create request, as after `auth disable`, `method` serves the rest of the call."""
        while True:
            request = await self._next_create(requests, error)
            try:
                await self._context.access.check(call, USER_READ)
                break
            except ApiError as latest:
                error = latest
            response = refusal(reason_for(error))
            self._context.fill_header(response.header, self._context.store.revision)
            yield response
            if getattr(call, "is_json", False):
                raise error
        async with aclosing(method.handler(_chained(request, requests), call)) as replies:
            async for reply in replies:
                yield reply

    async def _next_create(self, requests: AsyncIterator[WatchRequest], error: ApiError) -> WatchRequest:
        """Wait for a create request, even after a half-close. Raises ApiError if too many streams wait."""
        if len(self._idle) >= IDLE_STREAMS_MAX:
            oldest, _ = self._idle.popitem(last=False)
            oldest.reschedule(asyncio.get_running_loop().time())
        timeout = asyncio.timeout(None)
        try:
            async with timeout:
                self._idle[timeout] = None
                async for request in requests:
                    if request.HasField("create_request"):
                        return request
                return await asyncio.Future[WatchRequest]()
        except TimeoutError:
            raise reconnect_error(error) from None
        finally:
            self._idle.pop(timeout, None)


async def _chained(first: WatchRequest, rest: AsyncIterator[WatchRequest]) -> AsyncIterator[WatchRequest]:
    yield first
    async for request in rest:
        yield request
