"""Dispatches requests: parses each, calls its handler, and converts any exception into an ApiError."""

import logging
import traceback
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing

from google.protobuf.message import DecodeError, Message

from kvstore.errors import (
    INTERNAL,
    SERVER_STOPPED,
    UNPARSABLE,
    ApiError,
    from_raft,
)
from kvstore.pb import ack_pb2, backup_pb2, cluster_pb2, election_pb2, lock_pb2, rpc_pb2, session_pb2
from kvstore.server.requests.calls import AnyMethod, BidiMethod, Call, Method, Reply, StreamMethod
from kvstore.storage.errors import StateError
from raft import RaftError

logger = logging.getLogger(__name__)

_KNOWN_SERVICES = frozenset(
    service.full_name
    for file in (rpc_pb2, backup_pb2, cluster_pb2, ack_pb2, lock_pb2, election_pb2, session_pb2)
    for service in file.DESCRIPTOR.services_by_name.values()
)


async def answer(method: Method, call: Call) -> bytes:
    """Handle a unary call and return the serialized reply. Raises only ApiError and CancelledError.

    Every server calls this, so handler exceptions are mapped consistently.
    """
    request = _parse(method, call.request_bytes)
    try:
        reply = await method.handler(request, call)
        return reply if isinstance(reply, bytes) else reply.SerializeToString()
    except ApiError:
        raise
    except Exception as error:
        raise as_api_error(method.path, error) from error


async def answer_stream(method: StreamMethod, call: Call) -> AsyncGenerator[bytes]:
    """Like `answer`, for a lazily produced stream of replies. The caller must close the generator."""
    async with aclosing(
        _replies(method, method.handler(_parse(method, call.request_bytes), call))
    ) as replies:
        async for reply in replies:
            yield reply


def answer_bidi(method: BidiMethod, requests: AsyncIterator[bytes], call: Call) -> AsyncGenerator[bytes]:
    """Like `answer_stream`, for a stream of requests. The caller must close the generator."""

    async def parsed() -> AsyncGenerator[Message]:
        async for request in requests:
            yield _parse(method, request)

    return _replies(method, method.handler(parsed(), call))


async def _replies(method: AnyMethod, handled: AsyncGenerator[Reply]) -> AsyncGenerator[bytes]:
    try:
        async with aclosing(handled) as replies:
            async for reply in replies:
                yield reply if isinstance(reply, bytes) else reply.SerializeToString()
    except ApiError:
        raise
    except Exception as error:
        raise as_api_error(method.path, error) from error


def _parse(method: AnyMethod, request: bytes) -> Message:
    try:
        return method.request_type.FromString(request)
    except DecodeError:
        raise UNPARSABLE.error() from None


def unimplemented_message(path: str) -> str:
    """Return grpc-go's message for a method that is not served."""
    service, _, name = path[1:].rpartition("/")
    if service in _KNOWN_SERVICES:
        return f"unknown method {name} for service {service}"
    return f"unknown service {service}"


def as_api_error(where: str, error: Exception) -> ApiError:
    """Return the client's error for an exception that escaped from `where`. Log it if it is unexpected."""
    if isinstance(error, RaftError):
        return from_raft(error, leader_known=False)  # the node has not started yet, or is stopping
    if isinstance(error, StateError):
        # Already logged at the source. This member is stopping, but another can serve the request.
        return SERVER_STOPPED.error(applied="unknown")
    # Log the type and frames but not the message, which may quote a key.
    frames = "".join(traceback.format_tb(error.__traceback__))
    logger.error("%s: unexpected %s\n%s", where, type(error).__name__, frames)
    return INTERNAL.error(applied="unknown")
