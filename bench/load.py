#!/usr/bin/env python3
"""Load-test any etcd v3 endpoint, and measure throughput, latency percentiles and failures.

    python bench/load.py --endpoints 127.0.0.1:2379 --op put --in-flight 1,32,256
    python bench/load.py --rate 500 --op put=50,get=45,txn=5 --key-distribution zipf --duration 60
    python bench/load.py --driver ngrpc --op get --in-flight 256 --json result.json

--in-flight N is a closed loop: N requests are always outstanding, and each reply triggers the next request.
When the server stalls, so does the load, and the percentiles hide how long other clients would have waited.
--rate R is an open loop: requests are due at fixed times, and latency is measured from then. The closed loop
shows the peak throughput, and the open loop the latency below saturation.

The driver `grpc` is grpcio's client, and `ngrpc` the project's own, which needs about half the CPU time.
The report shows how many cores the driver used. If it was busy all the time, the figures show its limit and
not the server's.

Exit status: 0 for success; 1 if the measurement could not be run; 2 for bad arguments; 3 if requests failed
or have an unknown outcome. With status 3 the program still prints the figures.
"""

import argparse
import asyncio
import os
import sys
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

if __name__ == "__main__":  # a script has its own directory on the path, but not the project's
    sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import grpc
import grpc.aio

from bench import grpc_driver, runner
from bench.figures import Figures, Options
from bench.reports import table
from bench.request_mix import Keys, Mix, ValueSize
from bench.runner import Result
from kvstore.pb.rpc_pb2 import StatusRequest, StatusResponse

SCHEMA = "quorumlog-bench-load/1"
STATUS_TIMEOUT_S = 2.0


def _parser() -> argparse.ArgumentParser:
    parser = runner.new_parser(__doc__, has_directory=False)
    parser.add_argument(
        "--endpoints",
        default=os.environ.get("QUORUMLOG_ENDPOINTS", "127.0.0.1:2379"),
        metavar="HOST:PORT,...",
        help="default QUORUMLOG_ENDPOINTS, else 127.0.0.1:2379",
    )
    parser.add_argument("--driver", choices=("grpc", "ngrpc"), default="grpc", help="default grpc")
    loop = parser.add_mutually_exclusive_group()
    loop.add_argument(
        "--in-flight",
        default="32",
        metavar="N,...",
        help="closed loop: requests in flight; each value is a separate run (default 32)",
    )
    loop.add_argument("--rate", metavar="N,...", help="open loop: requests per second, one run per value")
    parser.add_argument(
        "--outstanding-max",
        type=int,
        default=10_000,
        metavar="N",
        help="open loop: the most requests in flight (default 10000)",
    )
    parser.add_argument(
        "--count", type=int, default=0, help="total number of requests, instead of --duration"
    )
    parser.add_argument(
        "--progress",
        type=float,
        default=5.0,
        metavar="S",
        help="interval of progress lines on stderr (default 5; 0: none)",
    )
    parser.add_argument(
        "--directory",
        type=Path,
        help="the servers' data directory, if local, so that the report can describe its disk",
    )
    parser.add_argument(
        "--duration", type=float, default=5.0, metavar="S", help="measured seconds (default %(default)g)"
    )
    parser.add_argument(
        "--warmup", type=float, default=1.0, metavar="S", help="seconds of warm-up (default 1)"
    )
    parser.add_argument(
        "--timeout", type=float, default=10.0, metavar="S", help="request timeout (default 10)"
    )
    parser.add_argument("--connections", type=int, default=4, help="total over all endpoints (default 4)")
    parser.add_argument(
        "--processes",
        type=int,
        default=1,
        help="load generator processes (default 1)",
    )
    parser.add_argument("--seed", type=int, default=0, help="seed of the random requests")
    _add_workload_arguments(parser)
    return parser


def _add_workload_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--op",
        default="put",
        metavar="OP[=SHARE],...",
        help="put, get, txn, delete, range; mixed is put=50,get=50 (default put)",
    )
    parser.add_argument("--range-keys", type=int, default=10, metavar="N", help="keys per range (default 10)")
    parser.add_argument(
        "--serializable", action="store_true", help="serializable instead of linearizable reads"
    )
    parser.add_argument("--value-bytes", default="256", metavar="N|LOW-HIGH", help="default 256")
    parser.add_argument("--keys", type=int, default=1000, help="number of distinct keys (default 1000)")
    parser.add_argument(
        "--key-distribution",
        default="uniform",
        metavar="uniform|zipf[:EXPONENT]",
        help="how each request's key is chosen (default uniform)",
    )


def main(argv: Sequence[str] | None = None) -> int:
    return runner.run(_benchmark, _parser().parse_args(argv), creates_directory=False)


def _benchmark(arguments: argparse.Namespace) -> Result:
    options = _options(arguments)
    measured = [measure(arguments.driver, point) for point in _points(arguments, options)]
    servers = asyncio.run(_server_versions(options.endpoints))
    versions = "; ".join(f"{endpoint} reports version {version}" for endpoint, version in servers.items())
    failed = sum(figures.has_failures for figures in measured)
    return Result(
        f"{table(measured)}\n{versions}",
        {"schema": SCHEMA, "runs": [figures.summary() for figures in measured]},
        failures=[f"{failed} of {len(measured)} runs had failures"] if failed else [],
        conditions={"servers": servers},
    )


def _options(arguments: argparse.Namespace) -> Options:
    words = [word.strip() for word in arguments.endpoints.split(",")]
    endpoints = tuple(word.removeprefix("http://").rstrip("/") for word in words if word)
    if not endpoints:
        raise ValueError("--endpoints is empty")
    for name in ("duration", "timeout", "connections", "processes"):
        if getattr(arguments, name) <= 0:
            raise ValueError(f"--{name} must be positive")
    if arguments.warmup < 0:
        raise ValueError("--warmup must not be negative")
    if (
        min(arguments.count, arguments.progress) < 0
        or min(arguments.outstanding_max, arguments.range_keys) < 1
    ):
        raise ValueError(
            "--count and --progress must be at least 0, --outstanding-max and --range-keys at least 1"
        )
    return Options(
        endpoints=endpoints,
        keys=Keys.parse(arguments.keys, arguments.key_distribution),
        value_size=ValueSize.parse(arguments.value_bytes),
        connections=arguments.connections,
        processes=arguments.processes,
        duration_s=arguments.duration,
        warmup_s=arguments.warmup,
        timeout_s=arguments.timeout,
        seed=arguments.seed,
        mix=Mix.parse(arguments.op),
        range_keys=arguments.range_keys,
        serializable=arguments.serializable,
        outstanding_max=arguments.outstanding_max,
        count=arguments.count,
        progress_s=arguments.progress,
    )


def _points(arguments: argparse.Namespace, options: Options) -> list[Options]:
    if arguments.rate is None:
        return [replace(options, in_flight=n) for n in in_flight_list(arguments.in_flight)]
    try:
        rates = [float(word) for word in arguments.rate.split(",")]
    except ValueError:
        rates = [0.0]
    if not 0 < min(rates) <= max(rates) <= 1e6:
        raise ValueError(f"--rate {arguments.rate}: expected comma-separated rates in (0, 1000000]")
    return [replace(options, rate_per_s=rate) for rate in rates]


def in_flight_list(text: str) -> list[int]:
    try:
        numbers = [int(word) for word in text.split(",")]
    except ValueError:
        numbers = [0]
    if min(numbers) < 1:
        raise ValueError(f"--in-flight {text}: expected comma-separated positive integers")
    return numbers


def measure(driver: str, options: Options) -> Figures:
    """Run one measurement with this driver. Raises ValueError, DriverError."""
    if not options.is_open and options.processes > options.in_flight:
        raise ValueError(f"--processes {options.processes} exceeds --in-flight {options.in_flight}")
    if 0 < options.count < options.processes:
        raise ValueError(f"--processes {options.processes} exceeds --count {options.count}")
    return grpc_driver.measure(options, driver)


async def _server_versions(endpoints: Sequence[str]) -> dict[str, str]:
    """Ask each endpoint for its version. quorumlog reports the version of etcd that it is compatible with."""

    async def ask(endpoint: str) -> str:
        async with grpc.aio.insecure_channel(endpoint) as channel:
            call: Any = channel.unary_unary(
                "/etcdserverpb.Maintenance/Status",
                request_serializer=StatusRequest.SerializeToString,
                response_deserializer=StatusResponse.FromString,
            )
            try:
                return str((await call(StatusRequest(), timeout=STATUS_TIMEOUT_S)).version)
            except grpc.aio.AioRpcError as error:
                return f"unknown ({error.code().name})"

    return dict(zip(endpoints, await asyncio.gather(*map(ask, endpoints)), strict=True))


if __name__ == "__main__":
    sys.exit(main())
