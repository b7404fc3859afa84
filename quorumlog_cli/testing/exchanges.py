"""Requests in transit through a client link (a proxy in front of a node), and hooks to drop or delay them."""

import asyncio
import threading
from collections.abc import Callable, Coroutine
from concurrent.futures import Future
from contextlib import ContextDecorator, closing, suppress
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Any, Final, NoReturn
from weakref import WeakKeyDictionary

from quorumlog_cli.cluster.relay import Splice
from quorumlog_cli.testing.connections import Connection, Sent
from quorumlog_cli.testing.requests import Call, Forward, Reply, Request
from quorumlog_cli.testing.responses import Response

LATE_RESPONSE_S_MAX: Final = 2.0
"""The timeout for a request whose client has disconnected. A lock request could wait forever."""
WITHOUT_FAULTS_DEPTH: Final = ContextVar("without_faults", default=0)
"""The `without_faults` nesting depth. It tells calls made inside the block from those of background tasks."""


@dataclass(frozen=True, eq=False)
class Loss:
    """A rule that drops the first response, or every response, to requests that match all its conditions."""

    pattern: bytes = b""
    operation: str | None = None
    key: bytes | None = None
    hangs: bool = False
    repeats: bool = False
    happened: threading.Event = field(default_factory=threading.Event)

    def matches(self, sent: Sent) -> bool:
        request = sent.request
        if request.is_probe and (request.is_grpc or not (self.pattern or self.repeats)):
            return False  # a client's background probe must not consume the fault
        return (
            self.pattern in sent.content
            and self.operation in (None, request.operation)
            and (self.key is None or any(keys.includes(self.key) for keys in request.keys))
        )


class Conversation:
    """The state that a client link keeps for one connection."""

    def __init__(self, splice: Splice, node_port: int) -> None:
        self.splice = splice
        self.node_port = node_port
        self.connection = Connection()
        self.losses: WeakKeyDictionary[Sent, list[Loss]] = WeakKeyDictionary()
        """The `Loss` rules that matched each request when it was sent."""
        self.held: dict[int, bytearray] = {}
        """The bytes that the client sent since a request was held, by stream."""

    def reset(self) -> NoReturn:
        self.splice.abort()
        raise ConnectionResetError


@dataclass(frozen=True)
class Exchange:
    """A request that has not yet reached the node, or whose response has not yet reached the client."""

    conversation: Conversation
    sent: Sent

    @property
    def request(self) -> Request:
        return self.sent.request

    @property
    def is_awaited(self) -> bool:
        """Whether the client of a held request still waits for the response."""
        conversation = self.conversation
        return not conversation.splice.upstream.is_closing() and conversation.connection.is_open(
            self.sent.stream
        )

    def hold(self) -> None:
        """Withhold this request, and everything after it in its stream."""
        self.conversation.held.setdefault(self.sent.stream, bytearray())

    def release(self) -> bool:
        """Forward the held bytes. If the client has stopped waiting, drop them and return False."""
        conversation = self.conversation
        data = conversation.held.pop(self.sent.stream, b"")
        if not self.is_awaited:
            return False
        conversation.splice.upstream.write(data)
        return True

    async def deliver(self) -> Response | None:
        """Forward the held bytes, even if the client has given up. In that case, return the response."""
        if self.release():
            return None
        data, connection = self.sent.serialize_standalone(), Connection()
        connection.from_client(data)
        with suppress(OSError):  # the node is down, or takes too long
            async with asyncio.timeout(LATE_RESPONSE_S_MAX):
                address = self.conversation.splice.upstream.get_extra_info("peername")
                reader, writer = await asyncio.open_connection(*address)
                with closing(writer):
                    writer.write(data)
                    while data := await reader.read(1 << 16):
                        for _, response in connection.from_server(data).completed:
                            return response
        return None


class Interceptor:
    """Hooks for all of a cluster's proxied traffic. They run on its event loop, and do nothing by default."""

    async def pause(self, *, blocks_loop: bool) -> None:
        """Enter a `without_faults` block. `blocks_loop` is true if entering blocks the test's event loop."""

    async def resume(self) -> None:
        """Exit a `without_faults` block."""

    async def before_request(self, exchange: Exchange) -> None:
        """Called before a request is forwarded. May hold it, or reset its connection."""

    async def before_response(self, exchange: Exchange) -> None:
        """Called before the first bytes of a response are forwarded. May reset the connection."""

    async def before_message(self, exchange: Exchange, response: Response) -> None:
        """Called before the last bytes of a response, or of a streamed message, are forwarded."""

    async def after_message(self, exchange: Exchange, response: Response) -> None:
        """Called once the client is certain to receive the message, or the connection has been reset."""

    async def call(self, call: Call, forward: Forward) -> Reply:
        """Handle a call to a service, and return the reply for its caller."""
        return await forward()


class WithoutFaults(ContextDecorator):
    """The context manager of `LocalCluster.without_faults`, for `with` and `async with`."""

    def __init__(
        self, interceptor: Interceptor, submit: Callable[[Coroutine[Any, Any, None]], Future[None]]
    ) -> None:
        self._interceptor = interceptor
        self._submit = submit

    def __enter__(self) -> None:
        self._submit(self._interceptor.pause(blocks_loop=_is_on_loop())).result()
        WITHOUT_FAULTS_DEPTH.set(WITHOUT_FAULTS_DEPTH.get() + 1)

    def __exit__(self, *_: object) -> None:
        WITHOUT_FAULTS_DEPTH.set(WITHOUT_FAULTS_DEPTH.get() - 1)
        self._submit(self._interceptor.resume()).result()

    async def __aenter__(self) -> None:
        await asyncio.wrap_future(self._submit(self._interceptor.pause(blocks_loop=False)))
        WITHOUT_FAULTS_DEPTH.set(WITHOUT_FAULTS_DEPTH.get() + 1)

    async def __aexit__(self, *_: object) -> None:
        self.__exit__()


def _is_on_loop() -> bool:
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return False
    return True
