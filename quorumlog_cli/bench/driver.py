"""Sends a benchmark's key-value requests over gRPC, and classifies their failures.

`client` is the module of the gRPC client: `ngrpc`, or `grpc.aio`, which has the same API.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from typing import Any

import ngrpc
from quorumlog_cli.bench.loops import RequestFailed, Send
from quorumlog_cli.bench.workload import DELETE, PUT, RANGE, TXN, Request, Requests

PRELOADS_IN_FLIGHT = 8
CHANNEL_OPTIONS = [
    ("grpc.use_local_subchannel_pool", 1),
    ("grpc.enable_retries", 0),
    ("grpc.enable_http_proxy", 0),
    ("grpc.max_receive_message_length", -1),
]
REJECTIONS = frozenset({"INVALID_ARGUMENT", "PERMISSION_DENIED", "UNAUTHENTICATED", "UNIMPLEMENTED"})
"""Status codes with which a store rejects a request before executing it. After any other code, a write's
outcome is unknown, unless a trailer reports that it was not applied."""


class DriverError(Exception):
    """The measurement could not be run."""


def unary(channel: Any, path: str) -> Callable[..., Awaitable[bytes]]:
    """Return a call that takes and returns serialized messages."""
    call: Callable[..., Awaitable[bytes]] = channel.unary_unary(
        path, request_serializer=None, response_deserializer=None
    )
    return call


def classify_failure(error: Any, *, writes: bool) -> RequestFailed:
    """Convert the status of a request into a RequestFailed."""
    trailer: Any = error.trailing_metadata() or ()
    is_not_applied = ("quorumlog-applied", "no") in tuple(trailer)
    is_certain = is_not_applied or error.code().name in REJECTIONS
    return RequestFailed(
        f"{error.code().name}: {error.details()}", may_have_applied=writes and not is_certain
    )


async def preload(endpoint: str, requests: Requests, timeout_s: float, client: Any = ngrpc) -> None:
    """Put every key once, so that reads find them. Raises DriverError."""
    bodies = requests.preload()

    async def put_next(txn: Any) -> None:
        for body in bodies:
            await txn(body, timeout=timeout_s)

    async with client.insecure_channel(endpoint, options=CHANNEL_OPTIONS) as channel:
        txn = unary(channel, TXN)
        try:
            await asyncio.gather(*(put_next(txn) for _ in range(PRELOADS_IN_FLIGHT)))
        except client.AioRpcError as error:
            raise DriverError(
                f"{endpoint}: could not preload the keys: {error.code().name}: {error.details()}"
            ) from None


@asynccontextmanager
async def connect(
    endpoints: Sequence[str], timeout_s: float, client: Any = ngrpc
) -> AsyncIterator[list[Send]]:
    """Open a connection for each item of `endpoints`, and yield their senders. Raises DriverError."""
    channels = [client.insecure_channel(endpoint, options=CHANNEL_OPTIONS) for endpoint in endpoints]
    try:
        try:
            await asyncio.wait_for(asyncio.gather(*(chan.channel_ready() for chan in channels)), timeout_s)
        except TimeoutError, OSError:
            listed = ", ".join(dict.fromkeys(endpoints))
            raise DriverError(f"no connection within {timeout_s:g} s to {listed}") from None
        yield [_sender(channel, timeout_s, client) for channel in channels]
    finally:
        for channel in channels:
            await channel.close(None)


def _sender(channel: Any, timeout_s: float, client: Any) -> Send:
    calls = {path: unary(channel, path) for path in (PUT, RANGE, TXN, DELETE)}

    async def send(request: Request) -> None:
        try:
            await calls[request.path](request.body, timeout=timeout_s)
        except client.AioRpcError as error:
            raise classify_failure(error, writes=request.writes) from None

    return send
