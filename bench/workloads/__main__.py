"""Run typical etcd workloads against three-member clusters of quorumlog and etcd, alternating between them.

The load comes from etcd's own Go client, and its replies are verified. The first run installs etcd and builds
the generator. A ratio above 1 means that quorumlog is better. bench/README.md describes the workloads.

Exit status: 0 for success; 1 if the measurement could not be run; 2 for bad arguments; 3 if a request failed,
a reply was wrong, or a member died. With status 3 the program still prints what it measured.
"""

import argparse
import math
import sys
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Any

from bench import runner
from bench.reports import Report
from bench.runner import progress
from bench.workloads import OURS, PEER, program, summary
from bench.workloads.catalog import Workload, base_fill, catalog, select
from bench.workloads.chart import draw
from bench.workloads.systems import System, fresh_system
from quorumlog_cli.bench.driver import DriverError

SCHEMA = "quorumlog-bench-workloads/1"


def main(argv: Sequence[str] | None = None) -> int:
    parser = program.new_parser("bench.workloads", __doc__, keys=100_000, rounds=3, chart_flag="--chart")
    parser.add_argument(
        "--only",
        default="*",
        metavar="PATTERN,...",
        help=f"for example 'put,lock-*'. The workloads are {', '.join(catalog(0))}",
    )
    parser.add_argument("--duration", type=float, default=1.5, metavar="S", help="round length (default 1.5)")
    arguments = parser.parse_args(argv)
    if not 0 < arguments.duration < math.inf:
        parser.error("--duration must be positive")
    try:
        workloads = select(catalog(arguments.keys), arguments.only.split(","))
    except ValueError as error:
        parser.error(str(error))

    settings = {name: getattr(arguments, name) for name in ("only", "rounds", "duration", "keys")}
    report: Report = {"schema": SCHEMA, "settings": settings, "points": []}
    measure = partial(_measure_all, arguments, workloads, report=report)
    return program.run(arguments, report, measure, _summarize, draw)


def _summarize(report: Report) -> str:
    summary.evaluate(report)
    return summary.as_text(report)


def _measure_all(
    arguments: argparse.Namespace, workloads: dict[str, Workload], generator: Path, report: Report
) -> None:
    for has_tls in dict.fromkeys(workload.has_tls for workload in workloads.values()):
        with (
            fresh_system(OURS, generator, arguments.directory, has_tls=has_tls) as ours,
            fresh_system(PEER, generator, arguments.directory, has_tls=has_tls) as peer,
        ):
            prepared = set()
            for number, (name, workload) in enumerate(workloads.items(), 1):
                if workload.has_tls != has_tls:
                    continue
                progress(f"[{number}/{len(workloads)}] {name}")
                for setup in (base_fill(arguments.keys), workload.setup):
                    if setup and setup not in prepared:
                        progress(f"  preparing {setup.keys.count:,} keys under {setup.keys.prefix}")
                        ours.run(setup)
                        peer.run(setup)
                        prepared.add(setup)
                _measure(arguments, name, workload, [ours, peer] if number % 2 else [peer, ours], report)


def _measure(
    arguments: argparse.Namespace, name: str, workload: Workload, systems: list[System], report: Report
) -> None:
    rounds: list[dict[str, Any]] = []
    report["points"].append({"workload": name, "fixed_rate": workload.has_fixed_rate, "rounds": rounds})
    for number, order in enumerate(runner.alternating(systems, arguments.rounds), 1):
        figures: dict[str, Any] = {}
        rounds.append({"order": [system.name for system in order], "figures": figures})
        for system in order:
            try:
                figures[system.name] = system.run(workload.load, arguments.duration)
            except DriverError as error:
                report["failures"].append(f"{name}, round {number}: {error}")
                progress(f"  round {number}, {error}")
            else:
                progress(
                    f"  round {number}, {system.name}: {figures[system.name]['throughput_per_s']:,.0f}/s"
                )


if __name__ == "__main__":
    sys.exit(main())
