"""The interface between a server and the services: incoming calls and method descriptors."""

from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Sequence
from typing import Any, NamedTuple, Protocol

from google.protobuf.message import Message

from kvstore.errors import ApiError, Trailers

type Reply = Message | bytes
"""A message, or bytes if it was serialized incrementally to avoid blocking the event loop."""

BULK_REPLY_BYTES = 1024 * 1024
"""The target size of a bulk reply. Even with the largest value added, it is below gRPC's 4 MiB default."""

APPLIED_KEY = "quorumlog-applied"
RETRYABLE_KEY = "quorumlog-retryable"
PROBE_KEY = "quorumlog-probe"
RETRY_KEY = "quorumlog-retry"
"""Marks the retry of an idempotent write whose earlier attempt may have been applied."""
SESSION_KEY = "quorumlog-session"
"""The metadata key for a write's session and sequence number (proto/kvstore/pb/session.proto)."""
POLICY_TRAILERS: Trailers = (("quorumlog-ack-policy", "on"),)
"""Tell the client of a read that a failover could lose what it returns, until an ack barrier has passed."""
SLOW_TRAILERS: Trailers = (("quorumlog-slow", "true"),)
"""Trailers that hint to quorumlog's client that another member would be faster."""


def error_trailers(failure: ApiError) -> Trailers:
    return (
        (APPLIED_KEY, failure.applied),
        (RETRYABLE_KEY, "true" if failure.retryable else "false"),
        *failure.trailers,
    )


class Call(Protocol):
    """A request received by a server. A streaming call may also provide `write_nowait` (GrpcCall) or
    `is_json` (JsonCall)."""

    @property
    def request_bytes(self) -> bytes:
        """The serialized request, as received. It is written to the log unchanged."""
        ...

    def time_left_s(self) -> float | None:
        """Return the seconds until the client's deadline, or None if there is no deadline."""
        ...

    def metadata(self, key: str) -> str | None: ...

    def common_name(self) -> str | None:
        """Return the common name of the client's verified certificate, if it has one."""
        ...

    def metadata_under(self, prefix: str) -> Sequence[tuple[str, str | bytes]]:
        """Return the pairs whose key starts with `prefix`, in arrival order and including duplicates."""
        ...

    def set_trailers(self, trailers: Trailers) -> None:
        """Set the trailers of a successful response (an ApiError has its own). Called at most once."""
        ...

    def when_sent(self, callback: Callable[[], None]) -> None:
        """Call `callback` once the response is sent and its memory freed, or the call ends without one."""
        ...


class DirectCall(Protocol):
    """A fast-path request, completed now or later by `answer` or `fail`. Further completions are ignored."""

    @property
    def is_over(self) -> bool:
        """Whether the call was answered, or cancelled by its client."""
        ...

    def time_left_s(self) -> float | None:
        """Return the client's timeout, counted from the request's arrival, or None if it has none."""
        ...

    def metadata(self, key: str) -> str | None: ...

    def common_name(self) -> str | None: ...

    def answer(self, reply: bytes, trailers: Trailers = ()) -> None: ...

    def has_room_for(self, reply: bytes) -> bool:
        """Return False if the client must read earlier replies first. The regular handler waits for that."""
        ...

    def fail(self, failure: ApiError) -> None: ...

    def fall_back(self, waited_s: float) -> None:
        """Hand the request, which arrived `waited_s` ago, to the method's regular handler."""
        ...


class Method(NamedTuple):
    """A unary method: its gRPC path, request type and handler."""

    path: str
    request_type: type[Message]
    handler: Callable[[Any, Call], Awaitable[Reply]]
    is_endless: bool = False
    """Whether a call may block indefinitely, until the server stops."""
    fast_path: Callable[[bytes, DirectCall], bool] | None = None
    """A faster equivalent of `handler` for simple requests. Returns whether it accepted the request."""
    is_always_served: bool = False
    """Whether a draining server keeps serving the method until the connections close."""
    counted_as: str | None = None
    """The path of another method that metrics attribute these calls to."""
    is_read: Callable[[bytes], bool] = lambda _: False
    """Returns whether a serialized request is read-only, and so safe to handle again."""


class StreamMethod(NamedTuple):
    """A server-streaming method: its path, request type and reply generator."""

    path: str
    request_type: type[Message]
    handler: Callable[[Any, Call], AsyncGenerator[Reply]]
    is_endless: bool = False
    is_bulk: bool = False
    """Whether the handler sends bulk data in replies of about `BULK_REPLY_BYTES`, and paces itself."""


class BidiMethod(NamedTuple):
    """A bidirectional streaming method: its path, request type and reply generator. The generator receives
    requests as they arrive, and `call.request_bytes` is empty."""

    path: str
    request_type: type[Message]
    handler: Callable[[AsyncIterator[Any], Call], AsyncGenerator[Reply]]


type AnyMethod = Method | StreamMethod | BidiMethod
