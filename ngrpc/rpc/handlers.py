"""Method handlers. Handlers from grpcio and from protoc-generated modules also work."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

from ngrpc.rpc.metadata import from_headers
from ngrpc.status import Metadata

if TYPE_CHECKING:
    from ngrpc.rpc.direct_call import DirectCall


class RpcMethodHandler(NamedTuple):
    """A method's implementation, in the field for its RPC type, and its serializers."""

    request_streaming: bool
    response_streaming: bool
    request_deserializer: Callable[[bytes], Any] | None = None
    response_serializer: Callable[[Any], bytes] | None = None
    unary_unary: Callable[..., Any] | None = None
    unary_stream: Callable[..., Any] | None = None
    stream_unary: Callable[..., Any] | None = None
    stream_stream: Callable[..., Any] | None = None
    direct: Callable[[bytes, DirectCall], bool] | None = None
    """Answers simple calls faster than `unary_unary`: see direct_call.py. grpcio has no equivalent."""
    shed: Callable[[], tuple[str, Metadata]] | None = None
    """Allows a congested connection to refuse calls: see backlog.py. It is called for each refusal, and
    returns the details and trailing metadata. grpcio has no equivalent."""


class HandlerCallDetails:
    """Describes a call to a generic handler."""

    __slots__ = ("_headers", "method", "was_metadata_read")

    def __init__(self, method: str, headers: Sequence[tuple[bytes, bytes]]) -> None:
        self.method = method
        self.was_metadata_read = False
        """Whether `invocation_metadata` was read. If so, the handler may depend on it, and is not cached."""
        self._headers = headers

    @property
    def invocation_metadata(self) -> Metadata:
        self.was_metadata_read = True
        return from_headers(self._headers)


class GenericRpcHandler(ABC):
    """Finds the handler for a path."""

    @abstractmethod
    def service(self, handler_call_details: HandlerCallDetails) -> Any:
        """Return the handler of a method, or None."""


class _ServiceHandler(GenericRpcHandler):
    def __init__(self, service: str, method_handlers: Mapping[str, Any]) -> None:
        self._by_path = {f"/{service}/{method}": handler for method, handler in method_handlers.items()}

    def service(self, handler_call_details: HandlerCallDetails) -> Any:
        return self._by_path.get(handler_call_details.method)


def method_handlers_generic_handler(service: str, method_handlers: Mapping[str, Any]) -> GenericRpcHandler:
    """Return a generic handler for the methods of one service."""
    return _ServiceHandler(service, method_handlers)


def unary_unary_rpc_method_handler(
    behavior: Callable[..., Any], request_deserializer: Any = None, response_serializer: Any = None
) -> RpcMethodHandler:
    return RpcMethodHandler(False, False, request_deserializer, response_serializer, unary_unary=behavior)


def unary_stream_rpc_method_handler(
    behavior: Callable[..., Any], request_deserializer: Any = None, response_serializer: Any = None
) -> RpcMethodHandler:
    return RpcMethodHandler(False, True, request_deserializer, response_serializer, unary_stream=behavior)


def stream_unary_rpc_method_handler(
    behavior: Callable[..., Any], request_deserializer: Any = None, response_serializer: Any = None
) -> RpcMethodHandler:
    return RpcMethodHandler(True, False, request_deserializer, response_serializer, stream_unary=behavior)


def stream_stream_rpc_method_handler(
    behavior: Callable[..., Any], request_deserializer: Any = None, response_serializer: Any = None
) -> RpcMethodHandler:
    return RpcMethodHandler(True, True, request_deserializer, response_serializer, stream_stream=behavior)
