"""One client at each member, which puts, gets and watches.

The load is an open loop with random intervals. With fixed ones, requests would always arrive at the same
phase of a round trip, and the result would depend on how the rate divides the delay.
"""

import asyncio
import random
import time
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import AsyncExitStack
from itertools import product
from typing import Any, Final, NamedTuple

import ngrpc
from bench.authentication import Metadata
from bench.request_mix import Keys, Mix, MixedRequests, ValueSize
from kvstore.key_ranges import prefix_range
from kvstore.pb import rpc_pb2 as pb
from quorumlog_cli.bench.driver import CHANNEL_OPTIONS, DriverError, unary
from quorumlog_cli.bench.histogram import Histogram
from quorumlog_cli.bench.workload import Request

OPS: Final = ("put", "get")
WARMUP_S: Final = 1.0
TIMEOUT_S: Final = 30.0
"""The first timeout ends the load, so this also limits the outstanding requests."""


class Arrival(NamedTuple):
    interval_s: float
    """The time since the previous request was due."""
    member: int
    request: Request
    is_measured: bool


def arrivals(members: int, rate_per_s: float, duration_s: float, seed: int) -> Iterator[Arrival]:
    """Yield the warm-up and the measured load. Each member gets each operation equally often."""
    source = random.Random(seed)
    requests = {
        op: MixedRequests(Mix.parse(op), Keys(), ValueSize(), seed=source.getrandbits(32)) for op in OPS
    }
    pairs = list(product(range(members), OPS))
    for seconds, is_measured in ((WARMUP_S, False), (duration_s, True)):
        load = pairs * max(1, round(rate_per_s * seconds / len(pairs)))
        source.shuffle(load)
        for member, op in load:
            yield Arrival(source.expovariate(rate_per_s), member, requests[op](), is_measured)


class Route(NamedTuple):
    """The member that got a request, and the one that delivered the result. They differ for a watch."""

    workload: str
    sent_to: int
    seen_at: int


class Clients:
    """Runs one load, and keeps its latencies."""

    def __init__(self, endpoints: Sequence[str], metadata: Metadata) -> None:
        self.latencies: dict[Route, Histogram] = defaultdict(Histogram)
        self.lag = Histogram()
        """The time from when a request was due until it was sent."""
        self._endpoints, self._metadata = endpoints, metadata
        self._revision = 0
        """The newest revision that any client has seen."""
        self._puts: dict[int, tuple[int, float]] = {}
        """The member and the due time of each measured put, by revision."""
        self._events: list[dict[int, float]] = [{} for _ in endpoints]
        """For each member, when its watcher received each revision."""
        self._has_new_events = asyncio.Event()

    async def run(self, load: Iterator[Arrival]) -> None:
        """Send the load, and wait for all its responses and events. Raises DriverError."""
        try:
            async with AsyncExitStack() as stack, asyncio.TaskGroup() as group:
                channels = [
                    await stack.enter_async_context(ngrpc.insecure_channel(endpoint, options=CHANNEL_OPTIONS))
                    for endpoint in self._endpoints
                ]
                watchers = [
                    group.create_task(self._receive_events(member, await self._watch(channel)))
                    for member, channel in enumerate(channels)
                ]
                due_s = time.monotonic()
                sent = []
                for arrival in load:
                    due_s += arrival.interval_s
                    await asyncio.sleep(due_s - time.monotonic())
                    sent.append(group.create_task(self._send(channels[arrival.member], arrival, due_s)))
                await asyncio.wait(sent)
                await self._record_events()
                for watcher in watchers:
                    watcher.cancel()
        except ExceptionGroup as errors:
            first = errors.exceptions[0]
            if isinstance(first, ngrpc.AioRpcError):
                raise DriverError(f"a request failed: {first.code().name}: {first.details()}") from None
            if isinstance(first, TimeoutError):
                raise DriverError(
                    f"a watcher was still waiting for a response after {TIMEOUT_S:g} s"
                ) from None
            raise first from None

    async def _send(self, channel: Any, arrival: Arrival, due_s: float) -> None:
        _, member, request, is_measured = arrival
        known, sent_s = self._revision, time.monotonic()
        reply = await unary(channel, request.path)(request.body, timeout=TIMEOUT_S, metadata=self._metadata)
        ended_s = time.monotonic()
        revision = (pb.PutResponse if request.writes else pb.RangeResponse).FromString(reply).header.revision
        if revision < known:
            raise DriverError(f"a {request.op} returned revision {revision} after a client had seen {known}")
        self._revision = max(self._revision, revision)
        if is_measured:
            self.lag.record(_microseconds(sent_s - due_s))
            self.latencies[Route(request.op, member, member)].record(_microseconds(ended_s - due_s))
            if request.writes:
                self._puts[revision] = member, due_s

    async def _watch(self, channel: Any) -> Any:
        """Return a stream that watches all keys, once the member has confirmed it."""
        key, end = prefix_range(b"bench/")
        # etcd refuses a watch whose token this member has not applied yet. A read waits for that.
        read = pb.RangeRequest(key=key).SerializeToString()
        await unary(channel, "/etcdserverpb.KV/Range")(read, timeout=TIMEOUT_S, metadata=self._metadata)
        stream = channel.stream_stream(
            "/etcdserverpb.Watch/Watch", pb.WatchRequest.SerializeToString, pb.WatchResponse.FromString
        )(metadata=self._metadata)
        async with asyncio.timeout(TIMEOUT_S):
            await stream.write(pb.WatchRequest(create_request=pb.WatchCreateRequest(key=key, range_end=end)))
            response = await stream.read()
        if response.canceled:
            raise DriverError(f"a watch was refused: {response.cancel_reason}")
        return stream

    async def _receive_events(self, member: int, stream: Any) -> None:
        async for response in stream:
            for event in response.events:
                self._events[member][event.kv.mod_revision] = time.monotonic()
                self._revision = max(self._revision, event.kv.mod_revision)
            self._has_new_events.set()

    async def _record_events(self) -> None:
        """Wait until every watcher has every measured put, and record how long that took."""
        async with asyncio.timeout(TIMEOUT_S):
            for revision, (writer, due_s) in self._puts.items():
                for member, events in enumerate(self._events):
                    while revision not in events:
                        self._has_new_events.clear()
                        await self._has_new_events.wait()
                    if member != writer:
                        latency_us = _microseconds(events[revision] - due_s)
                        self.latencies[Route("watch", writer, member)].record(latency_us)


def _microseconds(seconds: float) -> int:
    return round(seconds * 1_000_000)
