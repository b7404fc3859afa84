"""Adapts the runner to the programs of this package, which need the Go generator and etcd."""

import argparse
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import Any

from bench import ROOT, runner
from bench.charts import Draw
from bench.reports import Report
from bench.runner import Result
from bench.workloads.catalog import KEYS_MIN
from quorumlog_cli.bench.cpu import MemberDied
from quorumlog_cli.bench.driver import DriverError
from tests.support.cluster.cluster import ClusterError
from tests.support.servers.process import find


def new_parser(module: str, description: str | None, *, keys: int, **common: Any) -> argparse.ArgumentParser:
    parser = runner.new_parser(description, **common)
    parser.prog = f"python -m {module}"
    parser.add_argument("--keys", type=_key_count, default=keys, help=f"keys in the store (default {keys})")
    return parser


def _key_count(text: str) -> int:
    if not text.isdecimal() or int(text) < KEYS_MIN:
        raise argparse.ArgumentTypeError(f"must be an integer of at least {KEYS_MIN}")
    return int(text)


def _build_generator() -> Path:
    """Return the generator's path. Go's cache makes this quick if nothing has changed. Raises DriverError."""
    source, generator = ROOT / "bench/workloads/generator", ROOT / "build/workloads/generator"
    go = find("go")
    if not go or subprocess.run([go, "-C", source, "build", "-buildvcs=false", "-o", generator]).returncode:
        raise DriverError("could not build the load generator, which needs Go 1.27 or later")
    return generator


def run(
    arguments: argparse.Namespace,
    report: Report,
    measure: Callable[[Path], None],
    summarize: Callable[[Report], str],
    draw: Draw | None = None,
) -> int:
    """Call `measure` with the generator's path to fill `report`, which is published even if the run ends
    early. Return the exit status."""
    try:
        generator = _build_generator()
    except (DriverError, OSError) as error:
        return runner.cannot_measure(error)

    def benchmark(_: argparse.Namespace) -> Result:
        report["failures"] = []
        try:
            measure(generator)
        except (DriverError, MemberDied, ClusterError) as error:
            report["failures"].append(f"the run ended early: {error}")
        return Result(summarize(report), report, report["failures"], draw=draw)

    return runner.run(benchmark, arguments, starts_etcd=True)
