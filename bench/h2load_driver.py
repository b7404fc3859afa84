"""Generates load with h2load (Debian's nghttp2-client), which needs some 10 us of CPU time per request.

h2load knows HTTP/2 but not gRPC, which limits it:

* It sends the same request body every time. So a run puts or gets only one key, and a mixed load takes two
  processes: one puts, the other gets, and each has half of the requests in flight. This fixes the shares of
  the requests in flight, while the server determines the shares of the replies.
* It counts every HTTP status 200 as a success, but gRPC errors have that status, too. They have no body. So
  the driver asks for one reply beforehand, and compares the total size of all replies with their number times
  the size of that one. After puts, the store's revision must also have grown by their number. The driver
  reports what is missing as errors.
* It cannot distinguish failed writes from those with an unknown outcome. Both count as unknown.
* At the end of a run it drops the requests in flight without counting them. So it loses at most as many
  latencies as there are requests in flight.
* It supports only the closed loop. It has an option for a rate, but measures latencies from the time when a
  request was sent, not when it was due. quorumlog_cli/bench/loops.py explains what that hides.
"""

from __future__ import annotations

import asyncio
import os
import re
import resource
import shutil
import struct
import subprocess
import tempfile
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import TypeAlias

import grpc.aio

from bench.grpc_driver import progress
from kvstore.pb.rpc_pb2 import PutRequest, PutResponse, RangeRequest
from quorumlog_cli.bench.driver import DriverError, share, unary
from quorumlog_cli.bench.figures import Figures, Options
from quorumlog_cli.bench.histogram import Histogram
from quorumlog_cli.bench.loops import Tally
from quorumlog_cli.bench.workload import PUT, RANGE, VALUE_BYTES_MAX, key

Metadata: TypeAlias = tuple[tuple[str, str], ...]

HOW_TO_INSTALL = "h2load is not installed (Debian: apt-get install nghttp2-client); or use --driver grpc"
OPS = frozenset({"put", "get"})

_TOTALS = re.compile(r"requests: .* (\d+) done, (\d+) succeeded, (\d+) failed, (\d+) errored, (\d+) timeout")
_DATA = re.compile(r"traffic: .*\((\d+)\) data")
_FRAME_BYTES = 5
ONE_KEY = "one key, since h2load sends one request body per run"
SILENCE_S_MAX = 0.5
"""If no reply arrived for longer than this before the end of a timed run, a note says so."""
OUTPUT_LINES = 3
"""If h2load fails, the error contains this many of its last lines."""


def is_installed() -> bool:
    return shutil.which("h2load") is not None


def why_not(options: Options) -> str | None:
    """Return why h2load cannot run this measurement, or None if it can."""
    if options.is_open:
        return "h2load cannot run an open loop: its latencies count from when a request was sent, not due"
    if not set(options.mix.ops) <= OPS:
        return f"h2load supports only put and get, not {', '.join(set(options.mix.ops) - OPS)}"
    if len({weight for _, weight in options.mix.shares}) > 1:
        return "h2load mixes puts and gets half and half only"
    if options.in_flight < len(options.mix.ops):
        return "h2load needs two processes for a mix, and so at least 2 in flight"
    if options.value_size.low != options.value_size.high:
        return "h2load sends one request body, so all values must have one size"
    return None


@dataclass(frozen=True, slots=True)
class _Stream:
    """The load of one h2load process."""

    op: str
    endpoint: str
    in_flight: int
    connections: int
    count: int
    name: str


@dataclass(frozen=True, slots=True)
class _Replies:
    """The store's revision and the sizes of its replies at one moment."""

    revision: int
    bytes_of: dict[str, int]
    """The size of the first endpoint's reply to each operation."""
    more_of: dict[str, int] = field(default_factory=dict)
    """How many bytes longer the replies of each other endpoint are; negative if shorter. Each reply contains
    the id of a member, which takes eight to ten bytes."""


def measure(options: Options, metadata: Metadata = ()) -> Figures:
    """Run one measurement, with `metadata` on every request.

    Raises ValueError if h2load does not support it, and DriverError if it fails.
    """
    if not is_installed():
        raise ValueError(HOW_TO_INSTALL)
    reason = why_not(options)
    if reason:
        raise ValueError(f"{reason}; use --driver grpc")
    streams = _streams(options)
    with tempfile.TemporaryDirectory(prefix="bench-load-") as name:
        directory = Path(name)
        asyncio.run(_probe(options, metadata))  # reports a failing server before h2load runs
        for op in options.mix.ops:
            body = _bodies(options)[op]
            (directory / op).write_bytes(b"\0" + struct.pack(">I", len(body)) + body)
        # The warm-up is a separate run. From here on the revision must grow by the number of counted puts.
        if options.warmup_s:
            _run(options, directory, streams, options.warmup_s, 0, metadata)
        before = asyncio.run(_probe(options, metadata))
        cpu_s, begun_s = _children_cpu_s(), time.monotonic()
        with progress(options, None):
            outputs = _run(options, directory, streams, options.duration_s, options.count, metadata)
        cores = (_children_cpu_s() - cpu_s) / (time.monotonic() - begun_s)
        after = asyncio.run(_probe(options, metadata))
        tally, seconds, silence_s = _read_logs(directory, streams, options)
    _count_errors(tally, streams, outputs, before, after)
    figures = Figures("h2load", options, seconds, tally)
    figures.driver_cores = cores
    figures.driver_cores_max = float(min(len(streams), os.cpu_count() or 1))
    figures.notes.append(ONE_KEY)
    if silence_s > SILENCE_S_MAX:
        figures.notes.append(
            f"no reply in the last {silence_s:.1f} s; h2load drops what was in flight then, and its latencies"
        )
    return figures


def _streams(options: Options) -> list[_Stream]:
    """Divide the requests in flight among the operations, and then among the endpoints."""
    streams = []
    ops = options.mix.ops
    for i, op in enumerate(ops):
        of_op = share(options.in_flight, len(ops), i)
        endpoints = options.endpoints[:of_op]
        for j, endpoint in enumerate(endpoints):
            in_flight = share(of_op, len(endpoints), j)
            connections = max(1, min(options.connections // (len(ops) * len(endpoints)), in_flight))
            while in_flight % connections:
                connections -= 1
            count = share(share(options.count, len(ops), i), len(endpoints), j)
            streams.append(
                _Stream(op, endpoint, in_flight, connections, max(count, in_flight), f"log-{op}-{j}")
            )
    return streams


def _bodies(options: Options) -> dict[str, bytes]:
    value = bytes(range(256)) * (VALUE_BYTES_MAX // 256)
    put = PutRequest(key=key(0), value=value[: options.value_size.low])
    get = RangeRequest(key=key(0), serializable=options.serializable)
    return {"put": put.SerializeToString(), "get": get.SerializeToString()}


async def _probe(options: Options, metadata: Metadata) -> _Replies:
    """Put the key once, and get it from each endpoint, to learn the sizes of the replies."""
    bodies = _bodies(options)
    async with grpc.aio.insecure_channel(options.endpoints[0]) as channel:
        try:
            written = await unary(channel, PUT)(bodies["put"], timeout=options.timeout_s, metadata=metadata)
            read = await unary(channel, RANGE)(bodies["get"], timeout=options.timeout_s, metadata=metadata)
        except grpc.aio.AioRpcError as error:
            raise DriverError(f"{options.endpoints[0]}: {error.code().name}: {error.details()}") from None
    more_of = {}
    for endpoint in options.endpoints[1:]:
        async with grpc.aio.insecure_channel(endpoint) as channel:
            try:
                there = await unary(channel, RANGE)(
                    bodies["get"], timeout=options.timeout_s, metadata=metadata
                )
            except grpc.aio.AioRpcError as error:
                raise DriverError(f"{endpoint}: {error.code().name}: {error.details()}") from None
            more_of[endpoint] = len(there) - len(read)
    return _Replies(
        PutResponse.FromString(written).header.revision,
        {"put": len(written) + _FRAME_BYTES, "get": len(read) + _FRAME_BYTES},
        more_of,
    )


def _run(
    options: Options,
    directory: Path,
    streams: Sequence[_Stream],
    duration_s: float,
    count: int,
    metadata: Metadata,
) -> list[str]:
    processes = []
    for stream in streams:
        amount = ["-D", f"{round(duration_s * 1000)}ms"]
        if count:
            # With -N, h2load closes an idle connection. Otherwise a stalled server would block it forever.
            # Runs with -D end by themselves, and there -N makes h2load 1.52 abort at the end.
            amount = ["-n", str(stream.count), "-N", f"{max(1, round(options.timeout_s * 1000))}ms"]
        log = directory / stream.name
        log.unlink(missing_ok=True)
        processes.append(
            subprocess.Popen(
                [
                    *("h2load", *amount, "-t", "1"),
                    *("-c", str(stream.connections), "-m", str(stream.in_flight // stream.connections)),
                    *("-d", str(directory / stream.op), f"--log-file={log}"),
                    *("-H", "content-type: application/grpc", "-H", "te: trailers"),
                    *(f"--header={name}: {value}" for name, value in metadata),
                    f"http://{stream.endpoint}{PUT if stream.op == 'put' else RANGE}",
                ],
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                text=True,
            )
        )
    outputs = [process.communicate()[0] for process in processes]
    for process, output in zip(processes, outputs, strict=True):
        if process.returncode or not _TOTALS.search(output):
            last_lines = " / ".join(output.strip().splitlines()[-OUTPUT_LINES:])
            raise DriverError(f"h2load failed, status {process.returncode}: {last_lines}")
    return outputs


def _read_logs(directory: Path, streams: Sequence[_Stream], options: Options) -> tuple[Tally, float, float]:
    """Return the tally, the seconds of the window, and the seconds at its end without any reply.

    A line of h2load's log has the start in us, the HTTP status, and the us until the end of the reply.
    """
    tally = Tally()
    first_us, last_us = 1 << 62, 0
    for stream in streams:
        histogram = tally.latency.setdefault(stream.op, Histogram())
        with (directory / stream.name).open() as log:
            for line in log:
                start, status, latency = line.split("\t")[:3]
                if status == "200":
                    histogram.record(int(latency))
                    tally.ok[stream.op] += 1
                    first_us = min(first_us, int(start))
                    last_us = max(last_us, int(start) + int(latency))
    used_s = (last_us - first_us) / 1e6 if tally.ok else 0.0
    if options.count and tally.ok:
        return tally, used_s, 0.0
    return tally, options.duration_s, options.duration_s - used_s


def _count_errors(
    tally: Tally, streams: Sequence[_Stream], outputs: Sequence[str], before: _Replies, after: _Replies
) -> None:
    """Add the errors to the tally, including those that h2load counted as successes."""
    for op in {stream.op for stream in streams}:
        failed = tally.unknown if op == "put" else tally.errors
        done = empty = 0
        for stream, output in zip(streams, outputs, strict=True):
            if stream.op != op:
                continue
            totals, data = _TOTALS.search(output), _DATA.search(output)
            assert totals is not None and data is not None
            done += int(totals[1])
            # Replies contain the revision, and sometimes grow by a byte with it. Division by the smallest
            # size never gives too few replies, so no success counts as an error.
            smallest = min(one.bytes_of[op] + one.more_of.get(stream.endpoint, 0) for one in (before, after))
            empty += max(0, int(totals[1]) - int(data[1]) // smallest)
            for name, count in (("failed", totals[3]), ("errored", totals[4]), ("timeout", totals[5])):
                if int(count):
                    failed[f"h2load: {name}"] += int(count)
        if empty:
            failed["reply without a body: a gRPC error"] += empty
        lost = done - (after.revision - before.revision - 1) if op == "put" else 0
        if lost > empty:
            failed["answered, but the revision did not grow by it"] += lost - empty
        tally.ok[op] -= max(empty, lost)


def _children_cpu_s() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime
