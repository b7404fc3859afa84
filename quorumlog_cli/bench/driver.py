"""The load generator for the key-value API. It supports every workload and both loops, and sees the status of
every request.

It uses one of two gRPC clients. grpcio's needs 250 to 400 us of CPU time per request, so one process sends at
most about 3,000 requests per second, which is less than a cluster can serve. ngrpc's needs about half that.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass
from typing import Any

import grpc.aio

import ngrpc
from quorumlog_cli.bench.figures import Options
from quorumlog_cli.bench.loops import RequestFailed, Send, Tally, run_closed, run_open
from quorumlog_cli.bench.workload import DELETE, PUT, RANGE, TXN, Request, Requests

PRELOADS_IN_FLIGHT = 8
CHANNEL_OPTIONS = [
    ("grpc.use_local_subchannel_pool", 1),
    ("grpc.enable_retries", 0),
    ("grpc.enable_http_proxy", 0),
    ("grpc.max_receive_message_length", -1),
]
CLIENTS: dict[str, Any] = {"grpc": grpc.aio, "ngrpc": ngrpc}
"""The gRPC client of each driver. Both modules have the same API."""
CallFailed = (grpc.aio.AioRpcError, ngrpc.AioRpcError)
NO_EFFECT = frozenset({"INVALID_ARGUMENT", "PERMISSION_DENIED", "UNAUTHENTICATED", "UNIMPLEMENTED"})
"""With these codes a store rejects a request before it does anything. After any other code the outcome of a
write is unknown, unless a trailer says that it was not applied."""


class DriverError(Exception):
    """The measurement could not be run."""


@dataclass(slots=True)
class Part:
    """The results of one process."""

    tally: Tally
    seconds: float
    cpu_cores: float


def unary(channel: Any, path: str) -> Callable[..., Awaitable[bytes]]:
    """Return a call that takes and returns serialized messages."""
    call: Callable[..., Awaitable[bytes]] = channel.unary_unary(
        path, request_serializer=None, response_deserializer=None
    )
    return call


def failure_of(error: Any, *, writes: bool) -> RequestFailed:
    """Convert the status of a request into a RequestFailed."""
    trailer: Any = error.trailing_metadata() or ()
    is_not_applied = ("quorumlog-applied", "no") in tuple(trailer)
    certain = is_not_applied or error.code().name in NO_EFFECT
    return RequestFailed(f"{error.code().name}: {error.details()}", may_have_applied=writes and not certain)


def _requests(options: Options, seed: int) -> Requests:
    return Requests(
        options.mix,
        options.keys,
        options.value_size,
        range_keys=options.range_keys,
        serializable=options.serializable,
        seed=seed,
    )


async def preload(options: Options, driver: str) -> None:
    """Put every key once, so that reads find them. Raises DriverError."""
    bodies = _requests(options, options.seed).preload()

    async def put_next(txn: Any) -> None:
        for body in bodies:
            await txn(body, timeout=options.timeout_s)

    async with CLIENTS[driver].insecure_channel(options.endpoints[0], options=CHANNEL_OPTIONS) as channel:
        txn = unary(channel, TXN)
        try:
            await asyncio.gather(*(put_next(txn) for _ in range(PRELOADS_IN_FLIGHT)))
        except CallFailed as error:
            raise DriverError(
                f"{options.endpoints[0]}: could not preload the keys: {error.code().name}: {error.details()}"
            ) from None


def share(total: int, parts: int, number: int) -> int:
    """Split `total` into almost equal parts. Return the size of the part with this number."""
    return total // parts + (number < total % parts)


async def drive(
    options: Options,
    driver: str,
    tally: Tally,
    number: int = 0,
    on_connected: Callable[[], object] = lambda: None,
) -> Part:
    """Generate the share of the load that belongs to process `number`, with one of CLIENTS.

    `on_connected` is called just before the load starts. Raises DriverError if an endpoint is unreachable.
    """
    connections = max(1, share(options.connections, options.processes, number))
    channels = [
        CLIENTS[driver].insecure_channel(
            options.endpoints[(number + i) % len(options.endpoints)], options=CHANNEL_OPTIONS
        )
        for i in range(connections)
    ]
    try:
        await _connect(channels, options)
        on_connected()
        begun_s, cpu_s = time.monotonic(), time.process_time()
        seconds = await _load(options, number, tally, [_sender(one, options) for one in channels])
        cores = (time.process_time() - cpu_s) / (time.monotonic() - begun_s)
        return Part(tally, seconds, cores)
    finally:
        for channel in channels:
            await channel.close(None)


async def _connect(channels: Iterable[Any], options: Options) -> None:
    ready = asyncio.gather(*(one.channel_ready() for one in channels))
    try:
        await asyncio.wait_for(ready, options.timeout_s)
    except (TimeoutError, OSError):
        endpoints = ", ".join(options.endpoints)
        raise DriverError(f"no connection within {options.timeout_s:g} s to {endpoints}") from None


async def _load(options: Options, number: int, tally: Tally, senders: list[Send]) -> float:
    requests = _requests(options, options.seed + 1 + number)
    count = share(options.count, options.processes, number)
    if options.is_open:
        return await run_open(
            requests,
            senders,
            tally,
            rate_per_s=options.rate_per_s / options.processes,
            outstanding_max=max(1, share(options.outstanding_max, options.processes, number)),
            warmup_s=options.warmup_s,
            duration_s=options.duration_s,
            timeout_s=options.timeout_s,
            count=count,
            phase=number / options.processes,
        )
    in_flight = share(options.in_flight, options.processes, number)
    return await run_closed(
        requests,
        [senders[i % len(senders)] for i in range(in_flight)],
        tally,
        warmup_s=options.warmup_s,
        duration_s=options.duration_s,
        count=count,
    )


def _sender(channel: Any, options: Options) -> Send:
    calls = {path: unary(channel, path) for path in (PUT, RANGE, TXN, DELETE)}

    async def send(request: Request) -> None:
        try:
            await calls[request.path](request.body, timeout=options.timeout_s)
        except CallFailed as error:
            raise failure_of(error, writes=request.writes) from None

    return send
