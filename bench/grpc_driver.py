"""Runs the Python load generator (quorumlog_cli/bench/driver.py) in one or several processes.

It uses one of two gRPC clients. grpcio's needs 250 to 400 us of CPU time per request, so one process sends at
most about 3,000 requests per second, which is less than a cluster can serve. ngrpc's needs about half that.
More processes generate more load as long as cores are idle.
"""

import asyncio
import multiprocessing
import os
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from multiprocessing.connection import Connection, wait
from multiprocessing.synchronize import Barrier
from typing import Any

import grpc.aio

import ngrpc
from bench.figures import Figures, Options
from bench.open_loop import run_open
from bench.request_mix import MixedRequests
from quorumlog_cli.bench.driver import DriverError, connect, preload
from quorumlog_cli.bench.loops import Send, Tally, run_closed

START_TIMEOUT_S = 30.0
REPORT_S = 0.5
CLIENTS: dict[str, Any] = {"grpc": grpc.aio, "ngrpc": ngrpc}
"""The gRPC client of each driver. Both modules have the same API."""


@dataclass(slots=True)
class ProcessResult:
    tally: Tally
    seconds: float
    cpu_cores: float


def measure(options: Options, driver: str = "grpc") -> Figures:
    """Run one measurement with the "grpc" or "ngrpc" client. Raises DriverError if it cannot be run."""
    if options.mix.only != "put":
        requests = _requests(options, options.seed)
        asyncio.run(preload(options.endpoints[0], requests, options.timeout_s, CLIENTS[driver]))
    if options.processes > 1:
        parts = _run_processes(options, driver)
    else:
        tally = Tally()
        with progress(options, lambda: tally.ok_total):
            parts = [_run(options, driver, 0, tally, None)]
    figures = Figures(driver, options, max(part.seconds for part in parts), Tally())
    for part in parts:
        figures.tally.add(part.tally)
        figures.driver_cores += part.cpu_cores
    figures.driver_cores_max = float(min(options.processes, os.cpu_count() or 1))
    return figures


def _run_processes(options: Options, driver: str) -> list[ProcessResult]:
    # Spawn instead of fork, which gRPC's threads do not survive.
    context = multiprocessing.get_context("spawn")
    barrier = context.Barrier(options.processes)
    counted = context.Array("q", options.processes)
    pipes = []
    processes = []
    for number in range(options.processes):
        ours, theirs = context.Pipe(duplex=False)
        process = context.Process(
            target=_child, args=(options, driver, number, barrier, theirs, counted), daemon=True
        )
        process.start()
        theirs.close()
        processes.append(process)
        pipes.append(ours)
    try:
        with progress(options, lambda: sum(counted[:])):
            results = [_receive(pipe) for pipe in _as_completed(pipes)]
    finally:
        for process in processes:
            process.join(START_TIMEOUT_S)
            if process.is_alive():
                process.kill()
    reasons = [result for result in results if isinstance(result, str)]
    if reasons:
        raise DriverError(reasons[0])
    return [result for result in results if isinstance(result, ProcessResult)]


def _as_completed(pipes: list[Connection]) -> Iterator[Connection]:
    pending: list[Any] = list(pipes)
    while pending:
        for pipe in wait(pending):
            pending.remove(pipe)
            yield pipe  # type: ignore[misc] # only connections were waited for


def _receive(pipe: Connection) -> ProcessResult | str:
    try:
        result: ProcessResult | str = pipe.recv()
        return result
    except EOFError:
        return "a load generator process died"


def _child(
    options: Options, driver: str, number: int, barrier: Barrier, pipe: Connection, counted: Any
) -> None:
    tally = Tally()
    stopped = threading.Event()

    def report() -> None:
        while not stopped.wait(REPORT_S):
            counted[number] = tally.ok_total

    reporter = threading.Thread(target=report, daemon=True)
    reporter.start()
    try:
        pipe.send(_run(options, driver, number, tally, barrier))
    except DriverError as error:
        barrier.abort()
        pipe.send(str(error))
    except threading.BrokenBarrierError:
        pipe.send(f"not all {options.processes} processes connected within {START_TIMEOUT_S:g} s")
    finally:
        stopped.set()
        reporter.join()


@contextmanager
def progress(options: Options, ok_total: Callable[[], int] | None) -> Iterator[None]:
    """Report the progress of a long run on standard error, from a thread, since the event loop is busy.

    `ok_total` returns the number of successes so far. It is None if that number is unavailable.
    """
    stopped = threading.Event()

    def report() -> None:
        begun_s = time.monotonic()
        before = 0
        while not stopped.wait(options.progress_s):
            line = f"{options.mix}, {options.load}: {time.monotonic() - begun_s:,.0f} s"
            if ok_total is not None:
                now = ok_total()
                line += f", {now:,} done, {(now - before) / options.progress_s:,.0f}/s"
                before = now
            print(line, file=sys.stderr, flush=True)

    if not options.progress_s:
        yield
        return
    reporter = threading.Thread(target=report, daemon=True)
    reporter.start()
    try:
        yield
    finally:
        stopped.set()
        reporter.join()


def _run(options: Options, driver: str, number: int, tally: Tally, barrier: Barrier | None) -> ProcessResult:
    import uvloop

    def wait_for_others() -> None:
        if barrier is not None:
            barrier.wait(START_TIMEOUT_S)

    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        return runner.run(drive(options, driver, tally, number, wait_for_others))


def share(total: int, parts: int, number: int) -> int:
    """Split `total` into almost equal parts. Return the size of the part with this number."""
    return total // parts + (number < total % parts)


async def drive(
    options: Options,
    driver: str,
    tally: Tally,
    number: int = 0,
    on_connected: Callable[[], object] = lambda: None,
) -> ProcessResult:
    """Generate the share of the load that belongs to process `number`, with one of CLIENTS.

    `on_connected` is called just before the load starts. Raises DriverError if an endpoint is unreachable.
    """
    connections = max(1, share(options.connections, options.processes, number))
    endpoints = [options.endpoints[(number + i) % len(options.endpoints)] for i in range(connections)]
    async with connect(endpoints, options.timeout_s, CLIENTS[driver]) as senders:
        on_connected()
        begun_s, cpu_s = time.monotonic(), time.process_time()
        seconds = await _load(options, number, tally, senders)
        cores = (time.process_time() - cpu_s) / (time.monotonic() - begun_s)
        return ProcessResult(tally, seconds, cores)


def _requests(options: Options, seed: int) -> MixedRequests:
    return MixedRequests(
        options.mix,
        options.keys,
        options.value_size,
        range_keys=options.range_keys,
        serializable=options.serializable,
        seed=seed,
    )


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
