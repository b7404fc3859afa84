"""bench: measures the throughput and latency of a temporary cluster on this machine."""

from __future__ import annotations

import argparse
import os
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from quorumlog_cli.cluster.numbering import SIZE_MAX
from quorumlog_cli.console.arguments import add_command, count, duration_s
from quorumlog_cli.console.exits import UsageError
from quorumlog_cli.console.output import Output

IN_FLIGHT_MAX: Final = 1024
"""Beyond this, one load generator adds only queueing delay."""
VALUE_BYTES_MAX: Final = 64 * 1024
"""Larger values would fill gigabytes of disk within a run."""

_HELP: Final = """\
Measure throughput and latency on this machine, and print a table. This takes about 30 seconds.

The command starts a temporary cluster on free loopback ports, and removes it afterwards, also after Ctrl-C.
It never connects to a cluster of yours, which can keep running meanwhile.

workloads:
  put            a write to one of 1,000 keys, acknowledged when a majority has synced it to disk
  get            a linearizable read of one of these keys
  semi-sync put  a put under an ack policy that waits for all nodes (see `quorumlog manual semi-sync`)
  saga           a distributed transaction of two steps, which call a service that does no work

Each workload runs as a closed loop: a fixed number of requests is in flight, and each response triggers the
next request. The load generator is one Python process that shares the CPUs with the nodes. The table marks
the rows in which it was the bottleneck.
"""

_EXAMPLES: Final = """\
examples:
  quorumlog bench
  quorumlog bench --nodes 5 --in-flight 64 --duration 10s
  quorumlog bench --value-bytes 4096 --directory /mnt/ssd -o json

exit status: 0 if all requests succeeded; 1 if some failed, or the cluster did; 2 for a bad argument
"""


def add_arguments(subparsers: Any) -> None:
    """Register bench."""
    summary = "measure throughput and latency on a temporary cluster"
    parser = add_command(subparsers, "bench", run_bench, summary, _HELP, _EXAMPLES, asks_endpoints=False)
    parser.add_argument(
        "--duration",
        type=duration_s,
        default=2.0,
        metavar="TIME",
        help="how long each row is measured, e.g. 10, 10s, 500ms (default: 2 s)",
    )
    parser.add_argument(
        "--in-flight",
        type=_levels,
        default=[1, 32, 256],
        metavar="N,...",
        help=f"concurrent requests, up to {IN_FLIGHT_MAX}; each number gets a row (default: 1,32,256)",
    )
    parser.add_argument(
        "--value-bytes",
        type=_between(0, VALUE_BYTES_MAX),
        default=256,
        metavar="N",
        help=f"size of the values of puts and gets, up to {VALUE_BYTES_MAX} (default: 256)",
    )
    parser.add_argument(
        "--nodes",
        type=_between(1, SIZE_MAX),
        default=3,
        metavar="N",
        help=f"size of the cluster, 1 to {SIZE_MAX} (default: 3)",
    )
    parser.add_argument(
        "--directory",
        type=_writable_directory,
        metavar="DIR",
        help="a directory on the disk to measure; the data goes into a temporary subdirectory (default: the "
        "system's temporary directory, or /var/tmp if that is in memory)",
    )


def run_bench(args: argparse.Namespace) -> int:
    if args.endpoints is not None:  # ignoring it would pass off our figures as those of that cluster
        raise UsageError("--endpoints does not apply: bench measures only a temporary cluster of its own")
    from quorumlog_cli.bench.run import run
    from quorumlog_cli.bench.suite import Settings

    settings = Settings(args.nodes, args.in_flight, args.duration, args.value_bytes, args.timeout)
    return run(settings, args.directory, Output(args.output or "table", is_hex=False))


def _between(low: int, high: int) -> Callable[[str], int]:
    def parse(text: str) -> int:
        with suppress(argparse.ArgumentTypeError):
            if low <= (number := count(text)) <= high:
                return number
        raise argparse.ArgumentTypeError(f"{text!r} is not a whole number from {low} to {high}")

    return parse


def _levels(text: str) -> list[int]:
    return [_between(1, IN_FLIGHT_MAX)(word.strip()) for word in text.split(",")]


def _writable_directory(text: str) -> Path:
    if not os.path.isdir(text) or not os.access(text, os.W_OK | os.X_OK):
        raise argparse.ArgumentTypeError(f"{text!r} is not a directory that you can write to")
    return Path(text).resolve()
