#!/usr/bin/env python3
"""Measure distributed transactions: their throughput, latency and CPU time.

    python bench/coordinator.py                             # sagas; 1, 32 and 256 in flight
    python bench/coordinator.py --base ../old --rounds 3    # compare with another checkout
    python bench/coordinator.py --etcd --rounds 3           # add the coordinator on a three-member etcd
    python bench/coordinator.py --grpc --rounds 3           # add sagas over gRPC, with a gRPC participant
    python bench/coordinator.py --aged --nodes 1 --rounds 5 # add a store that is full of old transactions
    python bench/coordinator.py --dbos ../dbos/bin/python   # add DBOS on PostgreSQL
    python bench/coordinator.py --model workflow --dbos ../dbos/bin/python    # durable functions in both
    python bench/coordinator.py --model workflow --steps 200 --in-flight 1 --nodes 1
    python bench/coordinator.py --model tcc msg --in-flight 32 --json result.json

Each transaction has two steps (or --steps), whose participant does no work and responds immediately. It
is counted once its outcome is known. A measurement ends after --count transactions or --duration seconds,
whichever comes first.

The systems take turns, and their order alternates between rounds. Ratios compare figures of the same round.
Systems that are not being measured are paused with SIGSTOP.

The report shows the CPU time per transaction for the whole system, its busiest node or process, and the
load generator and participant, which run on the same machine.

DBOS, Restate's SDK and the nodes of --base must run on the same Python binary as this program, because builds
differ in speed. For DBOS: .venv/bin/python -m venv ../dbos && ../dbos/bin/pip install dbos
Restate also needs a network namespace: see bench/README.md.

Exit status: 0 for success; 1 if a transaction failed or a system did not start; 2 for a bad argument.
"""

import argparse
import signal
import sys
import tempfile
from collections.abc import Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any

if __name__ == "__main__":
    sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from bench import ROOT, runner
from bench.aged_store import Age, AgedCoordinators
from bench.application import ApplicationDied, Load
from bench.interpreter import mismatch
from bench.reports import columns, ratio, ratios
from bench.restate_system import LAYOUTS, Installation, Restate, is_isolated
from bench.runner import Result, positive_int, progress
from bench.transaction_models import MODELS
from bench.transaction_systems import (
    STEPS,
    WORKFLOW,
    Coordinators,
    CoordinatorsOnEtcd,
    CoordinatorsOverGrpc,
    Dbos,
    DurableFunctions,
    Participant,
    System,
    idle_participant,
)

SCHEMA = "quorumlog-bench-coordinator/2"
IN_FLIGHT = (1, 32, 256)
AGED = "aged"
COSTS = ("system", "busiest", "generator", "participant")


def measure(systems: Sequence[System], load: Load, rounds: int) -> dict[str, Any]:
    """Run the same load against each system in turn, and compare the first one with the others."""
    measured: list[dict[str, Any]] = []
    for order in runner.alternating(systems, rounds):
        figures = {}
        for system in order:
            figures[system.name] = system.measure(load)
            rate = figures[system.name]["throughput_per_s"]
            progress(f"{load.model}, {load.in_flight} in flight, {system.name}: {rate:,.0f}/s")
        measured.append({"order": [system.name for system in order], "figures": figures})
    first, *others = (system.name for system in systems)
    compared = {other: ratios(measured, first, other) for other in others}
    if AGED in others:
        cpu = ratio(measured, AGED, first, lambda run: max(run["cpu_us"]["system"], 1))
        overall = _mean_cpu_us(measured, AGED) / _mean_cpu_us(measured, first)
        compared[AGED]["cpu_of_aged"] = cpu and {**cpu, "overall": round(overall, 3)}
    return {
        "model": load.model,
        "in_flight": load.in_flight,
        "systems": {
            system.name: {"version": system.version, "remarks": system.remarks} for system in systems
        },
        "rounds": measured,
        "ratios": compared,
    }


def _mean_cpu_us(measured: Sequence[dict[str, Any]], name: str) -> float:
    """Return the mean CPU time per transaction over all rounds. A median would hide rare compactions."""
    runs = [round_["figures"][name] for round_ in measured]
    total_us: int = sum(run["cpu_us"]["system"] * run["ok"] for run in runs)
    count: int = sum(run["ok"] for run in runs)
    return max(total_us, 1) / max(count, 1)


def table(points: Sequence[dict[str, Any]]) -> str:
    """Return a table of the medians over all rounds."""
    rows = [["model", "in flight", "system", "per s", "ratio", "p50 ms", "p99 ms", "max ms"]]
    rows[0] += [f"{process} cpu ms" for process in COSTS]
    for point in points:
        for name in point["rounds"][0]["figures"]:
            runs = [round_["figures"][name] for round_ in point["rounds"]]
            rate = (point["ratios"].get(name) or {}).get("throughput")
            row = [point["model"], str(point["in_flight"]), name]
            row.append(f"{median(run['throughput_per_s'] for run in runs):,.0f}")
            row.append(f"{rate['median']:.2f}" if rate else "")
            row += [
                f"{median(run['latency_us'][key] for run in runs) / 1000:.1f}"
                for key in ("p50", "p99", "max")
            ]
            row += [
                f"{median(run['cpu_us'][process] for run in runs) / 1000:.2f}"
                if process in runs[0]["cpu_us"]
                else "-"
                for process in COSTS
            ]
            rows.append(row)
    return columns(rows)


def errors(points: Sequence[dict[str, Any]]) -> list[str]:
    """Return one message per distinct transaction error."""
    return [
        f"{point['model']}, {point['in_flight']} in flight, {name}: {times} failed: {reason}"
        for point in points
        for round_ in point["rounds"]
        for name, figures in round_["figures"].items()
        for reason, times in figures["errors"].items()
    ]


def _program(text: str) -> Path:
    if not Path(text).is_file():
        raise argparse.ArgumentTypeError(f"no such program: {text}")
    return Path(text).absolute()


def _python_with(name: str, package: str, text: str) -> Path:
    python = _program(text)
    remedy = f"{sys.executable} -m venv ../{name} && ../{name}/bin/pip install {package}"
    _require_our_interpreter(Path(text), remedy)
    return python


def _checkout(text: str) -> Path:
    if not (Path(text) / ".venv/bin/quorumlog").is_file():
        raise argparse.ArgumentTypeError(f"{text} has no .venv/bin/quorumlog: run ./setup.sh dev there")
    environment = Path(text) / ".venv"
    remedy = f"{sys.executable} -m venv --clear {environment} && {Path(text) / 'setup.sh'} dev"
    _require_our_interpreter(environment / "bin/python", remedy)
    return Path(text).resolve()


def _require_our_interpreter(python: Path, remedy: str) -> None:
    if problem := mismatch(python):
        raise argparse.ArgumentTypeError(
            f"{problem}. Recreate its environment with this interpreter: {remedy}"
        )


def _parser() -> argparse.ArgumentParser:
    parser = runner.new_parser(__doc__, rounds=1, has_directory=False)
    parser.set_defaults(directory=Path(tempfile.gettempdir()))
    parser.add_argument(
        "--model", nargs="+", choices=[*MODELS, WORKFLOW], default=["saga"], help="default saga"
    )
    parser.add_argument("--in-flight", nargs="+", type=positive_int, metavar="N", default=list(IN_FLIGHT))
    parser.add_argument("--count", type=positive_int, metavar="N", default=10_000, help="default 10,000")
    parser.add_argument("--duration", type=positive_int, metavar="SECONDS", default=10, help="default 10")
    parser.add_argument(
        "--base", type=_checkout, metavar="CHECKOUT", help="also measure the nodes of this checkout"
    )
    parser.add_argument("--etcd", action="store_true", help="also measure `quorumlog coordinator` on etcd")
    parser.add_argument("--grpc", action="store_true", help="also measure sagas over gRPC")
    parser.add_argument("--aged", action="store_true", help="also measure nodes with a prefilled store")
    parser.add_argument(
        "--finished",
        type=positive_int,
        metavar="N",
        default=1_000_000,
        help="finished sagas to prefill for --aged (default 1,000,000)",
    )
    parser.add_argument(
        "--remembered",
        type=positive_int,
        metavar="N",
        default=5_000_000,
        help="tombstones to prefill for --aged (default 5,000,000)",
    )
    parser.add_argument(
        "--dbos",
        type=partial(_python_with, "dbos", "dbos"),
        metavar="PYTHON",
        help="also measure DBOS, using this Python interpreter",
    )
    parser.add_argument(
        "--restate",
        type=partial(_python_with, "restate", "'restate-sdk[serve]'"),
        metavar="PYTHON",
        help="also measure Restate on one node and on three, using this Python interpreter",
    )
    parser.add_argument("--restate-server", type=_program, metavar="PROGRAM", help="required by --restate")
    parser.add_argument(
        "--steps",
        type=positive_int,
        metavar="N",
        default=STEPS,
        help=f"steps per durable function (default {STEPS})",
    )
    parser.add_argument("--nodes", type=int, choices=(1, 3), default=3, help="cluster size (default 3)")
    parser.add_argument(
        "--target",
        choices=("all", "leader"),
        default="all",
        help="which nodes get the requests (default all nodes)",
    )
    return parser


def _options(argv: Sequence[str] | None) -> argparse.Namespace:
    parser = _parser()
    options = parser.parse_args(argv)
    if options.steps != STEPS and options.model != [WORKFLOW]:
        parser.error(f"--steps requires --model {WORKFLOW}, and no other model")
    if options.etcd and (WORKFLOW in options.model or options.target != "all"):
        parser.error(f"--etcd cannot be combined with --model {WORKFLOW} or --target leader")
    if options.grpc and options.model != ["saga"]:
        parser.error("--grpc requires --model saga, and no other model")
    if options.aged and WORKFLOW in options.model:
        parser.error(f"--aged cannot be combined with --model {WORKFLOW}")
    if bool(options.restate) != bool(options.restate_server):
        parser.error("--restate and --restate-server must be used together")
    if options.restate and not is_isolated():
        parser.error("--restate needs a network namespace with only loopback: see bench/README.md")
    return options


def _systems(
    model: str, options: argparse.Namespace, directory: Path, participant: Participant
) -> list[System]:
    """Return the systems to measure with this model, ours first."""
    ours = ("quorumlog", ROOT, directory / f"{model}-quorumlog", participant, options.nodes)
    systems: list[System]
    if model == WORKFLOW:
        systems = [DurableFunctions(*ours, steps=options.steps)]
    else:
        systems = [Coordinators(*ours, target=options.target)]
        if options.aged:
            aged = (AGED, ROOT, directory / f"{model}-aged", participant, options.nodes)
            age = Age(options.finished, options.remembered)
            systems.append(AgedCoordinators(*aged, target=options.target, age=age))
        if options.base:
            base = ("base", options.base, directory / f"{model}-base", participant, options.nodes)
            systems.append(Coordinators(*base, target=options.target))
        if options.grpc:
            over_grpc = ("over gRPC", ROOT, directory / f"{model}-grpc", participant, options.nodes)
            systems.append(CoordinatorsOverGrpc(*over_grpc, target=options.target))
        if options.etcd:
            on_etcd = ("on etcd", ROOT, directory / f"{model}-etcd", participant, options.nodes)
            systems.append(CoordinatorsOnEtcd(*on_etcd, target=options.target))
    if options.dbos:
        systems.append(Dbos(options.dbos, participant, options.steps))
    if options.restate:
        programs = Installation(options.restate, options.restate_server)
        systems += [
            Restate(layout, programs, directory / f"{model}-restate-{number}", participant, options.steps)
            for number, layout in enumerate(LAYOUTS)
            if layout.nodes <= options.nodes
        ]
    return systems


def _benchmark(options: argparse.Namespace) -> Result:
    """Run all measurements. Raises ClusterError, MemberDied, ApplicationDied."""
    points = []
    for model in options.model:
        with runner.temporary_directory(options.directory) as directory, ExitStack() as stack:
            systems = _systems(model, options, directory, stack.enter_context(idle_participant()))
            for system in systems:
                stack.callback(system.close)
                system.open()
                system.pause()
            for in_flight in options.in_flight:
                load = Load(model, in_flight, options.count, options.duration)
                points.append(measure(systems, load, options.rounds))
    settings = {"nodes": options.nodes, "steps": options.steps}
    return Result(text(points), {"schema": SCHEMA, "settings": settings, "points": points}, errors(points))


def text(points: Sequence[dict[str, Any]]) -> str:
    """Return the text report: the figures, followed by notes on how the systems' guarantees differ."""
    remarks = {
        f"{point['model']}, {name}: {system['version']}; {system['remarks']}."
        for point in points
        for name, system in point["systems"].items()
    }
    caption = (
        "medians of all rounds; ratio: median of quorumlog's rate divided by this system's in each round"
    )
    ageing = [
        f"{point['model']}, {point['in_flight']} in flight: the aged store takes {cpu['overall']:.2f} times"
        f" the CPU time of the empty one (rounds: {cpu['min']:.2f} to {cpu['max']:.2f})"
        for point in points
        if (cpu := point["ratios"].get(AGED, {}).get("cpu_of_aged"))
    ]
    return "\n".join([table(points), caption, *ageing, "", *sorted(remarks)])


def main(argv: Sequence[str] | None = None) -> int:
    options = _options(argv)
    try:
        return 1 if runner.run(_benchmark, options, starts_etcd=options.etcd) else 0
    except ApplicationDied as error:
        return runner.cannot_measure(error)


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # so that cleanup stops the child processes
    sys.exit(main())
