"""A gRPC channel for unary calls to a store's handlers in this process, on virtual time.

It replaces only ngrpc. The client library is on one side, and the handlers of the real gRPC server are on the
other, so a request takes the fast path exactly when it would in production.
"""

import asyncio
from collections import Counter
from contextlib import suppress
from functools import partial
from unittest import mock

import ngrpc
from kvstore.server.ports.gate import Gate
from kvstore.server.ports.grpc_server import GrpcServerSettings, Handlers
from kvstore.server.requests.fast_path import allows_fast_path
from ngrpc import StatusCode
from ngrpc.rpc.handlers import HandlerCallDetails


def connecting_to(find_server):
    """Return a patch under which clients connect to `find_server(endpoint)`: a Server, or None if the member
    is down."""
    return mock.patch.object(
        ngrpc, "insecure_channel", lambda endpoint, options: Channel(partial(find_server, endpoint))
    )


def _call_soon(action, *arguments):
    asyncio.get_running_loop().call_soon(action, *arguments)


class Server:
    """The client port of one process."""

    def __init__(self, methods):
        self.gate = Gate(methods)
        self.handlers = Handlers(methods, self.gate, GrpcServerSettings().stalled_write_s)
        self.counts = Counter()
        """How many calls each path has answered, under keys such as "Range on the fast path"."""


class Channel:
    def __init__(self, find_server):
        self._find_server = find_server

    @property
    def is_ready(self):
        return self._find_server() is not None

    async def channel_ready(self):
        if not self.is_ready:
            raise ConnectionRefusedError("connection refused")

    def unary_unary(self, path, request_serializer=bytes, response_deserializer=bytes):
        def call(request, *, timeout=None, metadata=()):
            made = _ClientCall(request_serializer, response_deserializer, timeout)
            made.start(self._find_server(), path, request, metadata)
            return made

        return call

    async def close(self, grace):
        pass


class _ClientCall:
    def __init__(self, serialize, parse, timeout_s):
        self._serialize, self._parse, self.timeout_s = serialize, parse, timeout_s
        self.replies = asyncio.Queue()
        self._trailers = None

    def start(self, server, path, request, metadata):
        if server is None:
            self.closed(StatusCode.UNAVAILABLE, "connection reset by peer")
            return
        self._peer = _ServerCall(server, self, path, metadata)
        self._send(_ServerCall.arrive, self._serialize(request))

    def closed(self, code, details, trailers=(), reply=None):
        self._trailers = trailers
        is_ok = code is StatusCode.OK
        self.replies.put_nowait(reply if is_ok else ngrpc.AioRpcError(code, (), trailers, details))

    async def read(self):
        reply = await self.replies.get()
        if isinstance(reply, Exception):
            raise reply
        return self._parse(reply)

    async def trailing_metadata(self):
        return self._trailers

    def cancel(self):
        self._send(_ServerCall.cancel)

    def __await__(self):
        return self._only_reply().__await__()

    async def _only_reply(self):
        try:
            async with asyncio.timeout(self.timeout_s):
                return await self.read()
        except TimeoutError:
            raise ngrpc.AioRpcError(StatusCode.DEADLINE_EXCEEDED, (), (), "") from None
        finally:
            self.cancel()

    def _send(self, action, *arguments):
        if self._trailers is None:
            _call_soon(action, self._peer, *arguments)


class _Aborted(Exception):
    pass


class _ServerCall:
    """Stands in for both ngrpc's DirectCall and its ServerContext."""

    def __init__(self, server, client, path, metadata):
        self._server, self._client, self._path, self._metadata = server, client, path, metadata
        self._handler = server.handlers.service(HandlerCallDetails(path, ()))
        self._task, self._trailers = None, ()
        self.timeout_s, self.is_over, self.when_over = client.timeout_s, False, None

    # The connection

    def arrive(self, request):
        if self.is_over:
            return
        self._request, self._arrival_s = request, asyncio.get_running_loop().time()
        direct = getattr(self._handler, "direct", None)
        if not (direct and all(allows_fast_path(key) for key, _ in self._metadata) and direct(request, self)):
            self.fall_back(0)

    def cancel(self):
        self._finish(StatusCode.CANCELLED, "")
        if self._task is not None:
            self._task.cancel()

    def close(self, *status):
        self.is_over = True
        _call_soon(self._client.closed, *status)

    def _finish(self, code, *rest):
        if self.is_over:
            return
        self.close(code, *rest)
        if code is not StatusCode.CANCELLED:
            name = self._path.rpartition("/")[2]
            self._server.counts[f"{name} on the {'general' if self._task else 'fast'} path"] += 1
        if self.when_over is not None:
            self.when_over(code)

    # DirectCall

    def metadata(self, key):
        return next((value for name, value in self._metadata if name == key), None)

    def auth_context(self):
        return {}

    def answer(self, reply, trailers=()):
        self._finish(StatusCode.OK, "", trailers, reply)

    def fail(self, code, details, trailers=()):
        self._finish(code, details, trailers)

    def has_room_for(self, reply):
        return True

    def fall_back(self, waited_s):
        self.when_over = None
        self._task = asyncio.create_task(self._handle())

    # ServerContext

    async def _handle(self):
        with suppress(_Aborted):
            reply = await self._handler.unary_unary(self._request, self)
            self.answer(reply, self._trailers)

    def invocation_metadata(self):
        return self._metadata

    def time_remaining(self):
        if self.timeout_s is None:
            return None
        return max(0.0, self._arrival_s + self.timeout_s - asyncio.get_running_loop().time())

    def set_trailing_metadata(self, trailers):
        self._trailers = trailers

    def add_done_callback(self, callback):
        self._task.add_done_callback(lambda _: callback(self))

    async def abort(self, code, details, trailers=()):
        self.fail(code, details, trailers)
        raise _Aborted
