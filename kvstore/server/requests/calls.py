"""The interface between a server and the services: an incoming request, and the methods that are served."""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Sequence
from typing import Any, NamedTuple, Protocol, TypeAlias

from google.protobuf.message import Message

from kvstore.errors import ApiError, Trailers

Reply: TypeAlias = Message | bytes
"""A message, or bytes if it was serialized incrementally because doing it in one go would block the event
loop."""

BULK_REPLY_BYTES = 1024 * 1024
"""With the largest value added, this is still below the 4 MiB that gRPC's clients accept by default."""

APPLIED_KEY = "quorumlog-applied"
RETRYABLE_KEY = "quorumlog-retryable"
PROBE_KEY = "quorumlog-probe"
RETRY_KEY = "quorumlog-retry"
"""Marks the retry of an idempotent write, of which an earlier attempt may have been applied."""
SESSION_KEY = "quorumlog-session"
"""The metadata that names a write's session and sequence number (proto/kvstore/pb/session.proto)."""
SLOW_TRAILERS: Trailers = (("quorumlog-slow", "true"),)
"""Tell our client that it would be served faster by another member."""


def error_trailers(failure: ApiError) -> Trailers:
    """Return all trailers that are sent with an error."""
    return (
        (APPLIED_KEY, failure.applied),
        (RETRYABLE_KEY, "true" if failure.retryable else "false"),
        *failure.trailers,
    )


class Call(Protocol):
    """One request, as a server received it. That of a stream may also have `write_nowait`, as GrpcCall, or
    `is_json`, as JsonCall."""

    @property
    def request_bytes(self) -> bytes:
        """The serialized request, as received: it goes into the log unchanged."""
        ...

    def time_left_s(self) -> float | None:
        """Seconds until the client gives up; None if it waits forever."""
        ...

    def metadata(self, key: str) -> str | None: ...

    def common_name(self) -> str | None:
        """Return the common name of the client's verified certificate, if it has one."""
        ...

    def metadata_under(self, prefix: str) -> Sequence[tuple[str, str | bytes]]:
        """Return the pairs whose key begins with `prefix`, in the order they came, repeated ones too."""
        ...

    def set_trailers(self, trailers: Trailers) -> None:
        """Send these with a successful answer: an ApiError has its own. Called once at most."""
        ...

    def when_sent(self, callback: Callable[[], None]) -> None:
        """Call `callback` once the response has been sent and its memory is freed, or the call ends without
        one."""
        ...


class DirectCall(Protocol):
    """A request on the fast path. It is completed by `answer` or `fail`, now or later; further calls of
    either do nothing."""

    @property
    def is_over(self) -> bool:
        """Whether it is answered, or was cancelled by its client."""
        ...

    def time_left_s(self) -> float | None:
        """Return the client's timeout, counted from the arrival of the request; None if it waits forever."""
        ...

    def metadata(self, key: str) -> str | None: ...

    def common_name(self) -> str | None: ...

    def answer(self, reply: bytes, trailers: Trailers = ()) -> None: ...

    def has_room_for(self, reply: bytes) -> bool:
        """Return False if the client must first read earlier replies. The ordinary handler waits for that."""
        ...

    def fail(self, failure: ApiError) -> None: ...

    def fall_back(self, waited_s: float) -> None:
        """Let the method's ordinary handler answer after all. The request arrived `waited_s` ago."""
        ...


class Method(NamedTuple):
    """A unary method: its gRPC path, its request's type, its handler."""

    path: str
    request_type: type[Message]
    handler: Callable[[Any, Call], Awaitable[Reply]]
    is_endless: bool = False
    """It may wait forever, and ends when the server stops."""
    fast_path: Callable[[bytes, DirectCall], bool] | None = None
    """Answers simple requests faster than `handler`, with the same result. Returns whether it has
    taken the request."""
    is_always_served: bool = False
    """A server that stops answers it until the connections close."""
    counted_as: str | None = None
    """The path of another method, under which metrics count this one's calls."""
    is_read: Callable[[bytes], bool] = lambda _: False
    """Whether a serialized request changes nothing, so that it may be handled again."""


class StreamMethod(NamedTuple):
    """A method that answers with a stream: its path, its request's type, and the generator of replies."""

    path: str
    request_type: type[Message]
    handler: Callable[[Any, Call], AsyncGenerator[Reply, None]]
    is_endless: bool = False
    is_bulk: bool = False
    """Its handler sends much, in replies of about `BULK_REPLY_BYTES`, and yields to the loop by itself."""


class BidiMethod(NamedTuple):
    """A method with a stream in each direction: its path, its requests' type, and the generator of replies,
    which gets the requests as they come. `call.request_bytes` is empty."""

    path: str
    request_type: type[Message]
    handler: Callable[[AsyncIterator[Any], Call], AsyncGenerator[Reply, None]]


AnyMethod: TypeAlias = Method | StreamMethod | BidiMethod
