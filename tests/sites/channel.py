"""A gRPC channel that calls the methods of a member in this process."""

from __future__ import annotations

import asyncio
from contextlib import aclosing

import ngrpc
from kvstore import ApiError, Code
from kvstore.client.errors import APPLIED_TRAILER
from kvstore.server import Method, answer, answer_bidi
from tests.support.kvstore.replicas import LocalCall


class Channel:
    def __init__(self, running, endpoint, options):
        """`running`: the members that are up, by name."""
        self._running, self._name = running, endpoint.partition(":")[0]

    @property
    def is_ready(self):
        return self._name in self._running

    async def channel_ready(self):
        if not self.is_ready:
            raise ConnectionRefusedError("connection refused")

    def unary_unary(self, path, request_serializer, response_deserializer):
        def call(*arguments, **options):
            return _Call(self._running.get(self._name), path, response_deserializer, *arguments, **options)

        return call

    stream_stream = unary_unary

    async def close(self, grace):
        pass


class _Call(LocalCall):
    """Both ends of a call."""

    def __init__(self, member, path, parse, request=None, *, timeout=None, metadata=()):
        super().__init__(b"" if request is None else request.SerializeToString(), metadata)
        self._parse, self._now_s = parse, asyncio.get_running_loop().time
        self._deadline_s = None if timeout is None else self._now_s() + timeout
        self._requests, self._replies = asyncio.Queue(), asyncio.Queue()
        if request is not None:
            self._requests.put_nowait(self.request_bytes)
        serving = (
            member.run(self._serve(member.methods[path])) if member else asyncio.create_task(asyncio.sleep(0))
        )
        reset = ApiError(Code.UNAVAILABLE, "connection reset", applied="unknown")
        serving.add_done_callback(lambda _: self._replies.put_nowait(reset))
        self.cancel = serving.cancel

    # The member's end

    def time_left_s(self):
        return None if self._deadline_s is None else self._deadline_s - self._now_s()

    async def _serve(self, method):
        async def requests():
            while True:
                yield await self._requests.get()

        try:
            if isinstance(method, Method):
                self._replies.put_nowait(await answer(method, self))
                return
            async with aclosing(answer_bidi(method, requests(), self)) as replies:
                async for reply in replies:
                    self._replies.put_nowait(reply)
        except ApiError as error:
            self._replies.put_nowait(error)

    # The client's end

    async def write(self, request):
        self._requests.put_nowait(request.SerializeToString())

    async def read(self):
        reply = await self._replies.get()
        if isinstance(reply, ApiError):
            trailers = ((APPLIED_TRAILER, reply.applied), *reply.trailers)
            raise ngrpc.AioRpcError(ngrpc.StatusCode[reply.code.name], (), trailers, reply.message)
        return self._parse(reply)

    async def trailing_metadata(self):
        return self.trailers.items()

    def __await__(self):
        return self._only_reply().__await__()

    async def _only_reply(self):
        try:
            async with asyncio.timeout_at(self._deadline_s):
                return await self.read()
        except TimeoutError:
            raise ngrpc.AioRpcError(ngrpc.StatusCode.DEADLINE_EXCEEDED, (), (), "") from None
        finally:
            self.cancel()
