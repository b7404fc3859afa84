"""bench: measures the throughput and latency of temporary clusters on this machine, and compares them."""

import argparse
import os
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from quorumlog_cli.cluster.numbering import SIZE_MAX
from quorumlog_cli.console.arguments import add_command, duration_s, int_in_range
from quorumlog_cli.console.exits import UsageError
from quorumlog_cli.console.output import Output
from quorumlog_server.faults.client import delay_ms

IN_FLIGHT_MAX: Final = 1024
"""Beyond this, one load generator adds only queueing delay."""
VALUE_BYTES_MAX: Final = 64 * 1024
"""Larger values would fill gigabytes of disk within a run."""
ROUNDS_MAX: Final = 100
"""Each round of each row keeps a histogram in memory."""
DELAY_MS_MAX: Final = 200
"""Enough for any distance on earth, yet keeps a round trip well below the election timeout."""

_WORKLOADS: Final = {"put": "put", "get": "get", "semi-sync": "semi-sync put", "saga": "saga"}

_HELP: Final = """\
Measure throughput and latency on this machine, and show what more members, distance and semi-sync cost.
Without options, this takes less than a minute. Comparing clusters takes a few minutes.

The command starts temporary clusters on free loopback ports, and removes them afterwards, also after Ctrl-C.
It never connects to a cluster of yours, which can keep running meanwhile.

workloads:
  put            a write to one of 1,000 keys, acknowledged when a majority has synced it to disk
  get            a read of one of these keys, which is never stale (linearizable)
  semi-sync put  a put under an ack policy that waits for all members (see `quorumlog manual semi-sync`)
  saga           a distributed transaction of two steps, which call a service that does no work

Each workload runs as a closed loop: a fixed number of requests is in flight, and each response triggers the
next request. The load generator is one Python process that shares the CPUs with the members. The table marks
the rows in which it was the bottleneck.

Each round measures every row on a new cluster. Rows that are compared take turns in alternating order. A
change is reported only if its 99% confidence interval (a paired t-test over the rounds) excludes zero.
Otherwise it is "within noise". More rounds detect smaller changes.
"""

_EXAMPLES: Final = """\
examples:
  quorumlog bench
  quorumlog bench --nodes 3,5 --chart nodes.svg           # what do five members cost?
  quorumlog bench --delay 10ms --workload put,semi-sync   # what does semi-sync cost with a distant replica?
  quorumlog bench --link-delay 15ms --in-flight 1,32      # what if each member is in another region?
  quorumlog bench --nodes 5 --in-flight 64 --duration 10s
  quorumlog bench --value-bytes 4096 --directory /mnt/ssd -o json

exit status: 0 if all requests succeeded; 1 if some failed, or the cluster did; 2 for a bad argument
"""


def add_arguments(subparsers: Any) -> None:
    summary = "measure throughput and latency on a temporary cluster"
    parser = add_command(subparsers, "bench", run_bench, summary, _HELP, _EXAMPLES, uses_endpoints=False)
    parser.add_argument(
        "--duration",
        type=duration_s,
        metavar="TIME",
        help="how long each row is measured in all rounds together, e.g. 10, 10s, 500ms (default: 0.5 s per "
        "round, or 2 s with over 1 MiB in flight, and at least 20 round trips of --delay or 40 of "
        "--link-delay)",
    )
    parser.add_argument(
        "--rounds",
        type=int_in_range(1, ROUNDS_MAX),
        metavar="N",
        help="how often each row is measured; comparisons need 3 (default: 4, or 8 with several clusters)",
    )
    parser.add_argument(
        "--workload",
        type=_parse_workloads,
        default=tuple(_WORKLOADS.values()),
        metavar="NAME,...",
        help=f"the workloads to measure (default: {','.join(_WORKLOADS)})",
    )
    parser.add_argument(
        "--in-flight",
        type=_parse_levels,
        default=[1, 32, 256],
        metavar="N,...",
        help=f"concurrent requests, up to {IN_FLIGHT_MAX}; each number gets a row (default: 1,32,256)",
    )
    parser.add_argument(
        "--value-bytes",
        type=int_in_range(0, VALUE_BYTES_MAX),
        default=256,
        metavar="N",
        help=f"size of the values of puts and gets, up to {VALUE_BYTES_MAX} (default: 256)",
    )
    _add_cluster_arguments(parser)
    parser.add_argument(
        "--chart", type=_svg_file, metavar="FILE.svg", help="also draw the results as a chart"
    )


def _add_cluster_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--nodes",
        type=_parse_sizes,
        default=[3],
        metavar="N,...",
        help=f"cluster sizes, 1 to {SIZE_MAX}; the others are compared with the first (default: 3)",
    )
    parser.add_argument(
        "--delay",
        type=_parse_delay_ms,
        default=0,
        metavar="MS",
        help="also measure each size with a distant replica: a follower whose messages take this long in "
        f"each direction, e.g. 10 or 10ms, up to {DELAY_MS_MAX}",
    )
    parser.add_argument(
        "--link-delay",
        type=_parse_delay_ms,
        metavar="MS",
        help="delay every link between the members by this much in each direction, from 0 to "
        f"{DELAY_MS_MAX}, and measure at the leader and at the followers separately; not with --delay",
    )
    parser.add_argument(
        "--directory",
        type=_writable_directory,
        metavar="DIR",
        help="a directory on the disk to measure; the data goes into a temporary subdirectory (default: the "
        "system's temporary directory, or /var/tmp if that is in memory)",
    )


def run_bench(args: argparse.Namespace) -> int:
    if args.endpoints is not None:  # ignoring it would suggest that the results describe that cluster
        raise UsageError("--endpoints does not apply: bench measures only a temporary cluster of its own")
    if args.nodes == [1] and (args.delay or args.workload == ("semi-sync put",)):
        raise UsageError(
            f"{'--delay' if args.delay else 'semi-sync'} needs a follower: use --nodes 2 or more"
        )
    if args.link_delay is not None and 1 in args.nodes:
        raise UsageError("--link-delay needs a follower in every cluster: use --nodes 2 or more")
    if args.link_delay is not None and args.delay:
        raise UsageError("use either --delay, for one distant replica, or --link-delay, for all links")
    from dataclasses import replace

    from quorumlog_cli.bench.plan import Settings
    from quorumlog_cli.bench.run import run

    rounds = args.rounds or (8 if args.delay or len(args.nodes) > 1 else 4)
    settings = Settings(
        sizes=args.nodes,
        in_flight=args.in_flight,
        rounds=rounds,
        duration_s=args.duration or 0.0,
        value_bytes=args.value_bytes,
        timeout_s=args.timeout,
        delay_ms=args.delay,
        workloads=args.workload,
        link_delay_ms=args.link_delay,
    )
    if not args.duration:
        settings = replace(settings, duration_s=settings.default_duration_s)
    return run(settings, args.directory, args.chart, Output(args.output or "table", is_hex=False))


def _parse_levels(text: str) -> list[int]:
    return [int_in_range(1, IN_FLIGHT_MAX)(word.strip()) for word in text.split(",")]


def _parse_sizes(text: str) -> list[int]:
    sizes = [int_in_range(1, SIZE_MAX)(word.strip()) for word in text.split(",")]
    if len(set(sizes)) < len(sizes):
        raise argparse.ArgumentTypeError(f"{text!r} has the same size twice")
    return sizes


def _parse_workloads(text: str) -> tuple[str, ...]:
    chosen = {_WORKLOADS.get(word, word) for word in map(str.strip, text.split(","))}
    if unknown := chosen.difference(_WORKLOADS.values()):
        raise argparse.ArgumentTypeError(f"{min(unknown)!r} is not one of {', '.join(_WORKLOADS)}")
    return tuple(workload for workload in _WORKLOADS.values() if workload in chosen)


def _parse_delay_ms(text: str) -> int:
    with suppress(ValueError):
        if (delay := delay_ms(text)) <= DELAY_MS_MAX:
            return delay
    raise argparse.ArgumentTypeError(
        f"{text!r} is not a whole number of milliseconds from 0 to {DELAY_MS_MAX}"
    )


def _svg_file(text: str) -> Path:
    """Check the chart's path now, rather than after minutes of measuring."""
    path = Path(text)
    if path.suffix.lower() != ".svg":
        raise argparse.ArgumentTypeError(f"{text!r} does not end in .svg, which is the format of the chart")
    if not os.path.exists(path):
        _writable_directory(str(path.parent))
    elif path.is_dir() or not os.access(path, os.W_OK):
        raise argparse.ArgumentTypeError(f"{text!r} is not a file that you can write to")
    return path


def _writable_directory(text: str) -> Path:
    if not os.path.isdir(text) or not os.access(text, os.W_OK | os.X_OK):
        raise argparse.ArgumentTypeError(f"{text!r} is not a directory that you can write to")
    return Path(text).resolve()
