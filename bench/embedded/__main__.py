"""Benchmark a ledger on three processes that embed the Raft library, against PySyncObj.

The systems take turns. A ratio above 1 means that a command takes less CPU time than with PySyncObj.
"""

import argparse
import json
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from statistics import median
from typing import Any

from bench import interpreter, runner
from bench.embedded import member
from bench.reports import Report, markdown, ratio
from quorumlog_cli.bench.driver import DriverError
from tests.support.ports import free_ports

SCHEMA = "quorumlog-bench-embedded/1"
PEER = "pysyncobj"
NAMES = {"rows": "`RowMachine`", "json": "`JsonMachine`", PEER: "PySyncObj"}
IN_FLIGHT = (1, 64, 512)
ELECTION_S_MAX = 60

type Member = subprocess.Popen[str]


def ask(process: Member, *request: object) -> Any:
    assert process.stdout is not None
    print(json.dumps(request), file=process.stdin, flush=True)
    if not (line := process.stdout.readline()):
        raise DriverError(f"a member has exited instead of answering {request}")
    return json.loads(line)


@contextmanager
def group(system: str, python: Path, directory: Path) -> Iterator[list[Member]]:
    """Start three members. They exit when their input is closed."""
    addresses = [f"127.0.0.1:{port}" for port in free_ports(3)]
    with ExitStack() as stack:
        members = []
        for number in "123":
            command = [python, member.__file__, system, directory / f"{system}-{number}", number, *addresses]
            process = subprocess.Popen(
                map(str, command), stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
            )
            members.append(stack.enter_context(process))
        yield members


def leader_of(members: list[Member]) -> Member:
    end_s = time.monotonic() + ELECTION_S_MAX
    while not (leaders := [each for each in members if ask(each, "leads")]):
        if time.monotonic() > end_s:
            raise DriverError("the members have elected no leader")
        time.sleep(0.1)
    return leaders[0]


def measure_one(members: list[Member], accounts: int, in_flight: int, seconds: float) -> Report:
    leader = leader_of(members)
    for each in members:
        ask(each, "prepare", in_flight)
    before, begin_s = [ask(each, "usage") for each in members], time.monotonic()
    count = ask(leader, "pay", accounts, in_flight, seconds)
    elapsed_s, after = time.monotonic() - begin_s, [ask(each, "usage") for each in members]
    for each in members:
        ask(each, "prepare", 1)  # the settings with which it is quiet during the other systems' turns
    cpu_s = sum(cpu_s for cpu_s, _ in after) - sum(cpu_s for cpu_s, _ in before)
    return {
        "ok": count,
        "throughput_per_s": round(count / elapsed_s),
        "cpu_us": round(1e6 * cpu_s / max(count, 1), 1),
        "rss_mib": round(max(mib for _, mib in after)),
    }


def measure(arguments: argparse.Namespace) -> runner.Result:
    pythons = dict.fromkeys(arguments.machines, Path(sys.executable))
    if arguments.pysyncobj:
        if problem := interpreter.mismatch(arguments.pysyncobj):
            raise ValueError(problem)
        pythons[PEER] = arguments.pysyncobj.absolute()
    rounds: dict[int, list[Report]] = {in_flight: [] for in_flight in IN_FLIGHT}
    with runner.temporary_directory(arguments.directory) as directory, ExitStack() as stack:
        groups = {
            name: stack.enter_context(group(name, python, directory)) for name, python in pythons.items()
        }
        for name, members in groups.items():
            runner.progress(f"{name}: opening {arguments.keys:,} accounts")
            ask(leader_of(members), "fill", arguments.keys)
        for number, order in enumerate(runner.alternating(list(groups), arguments.rounds), 1):
            runner.progress(f"round {number} of {arguments.rounds}")
            for in_flight, results in rounds.items():
                load = arguments.keys, in_flight, arguments.duration
                results.append({"figures": {name: measure_one(groups[name], *load) for name in order}})
        failures = [
            f"the balances of {name} do not add up"
            for name, members in groups.items()
            if any(ask(each, "total") != member.BALANCE * arguments.keys for each in members)
        ]
    points = [
        {
            "in_flight": in_flight,
            "rounds": results,
            "ratios": {
                name: ratio(results, PEER, name, lambda f: f["cpu_us"]) for name in arguments.machines
            },
        }
        for in_flight, results in rounds.items()
    ]
    settings = {name: vars(arguments)[name] for name in ("keys", "rounds", "duration")}
    report = {"schema": SCHEMA, "settings": settings, "points": points, "failures": failures}
    return runner.Result(as_text(points), report, failures)


def as_text(points: Sequence[Report]) -> str:
    rows = [["system", "in flight", "commands per second", "CPU µs per command", "ratio", "peak MiB"]]
    for point in points:
        for name in point["rounds"][0]["figures"]:
            runs = [round_["figures"][name] for round_ in point["rounds"]]
            medians = (f"{median(run[key] for run in runs):,.0f}" for key in ("throughput_per_s", "cpu_us"))
            to_peer = f"{found['median']:.2f}" if (found := point["ratios"].get(name)) else ""
            rows.append([NAMES[name], str(point["in_flight"]), *medians, to_peer, str(runs[-1]["rss_mib"])])
    return markdown(rows)


def main() -> int:
    parser = runner.new_parser(__doc__, rounds=3)
    parser.prog = "python -m bench.embedded"
    parser.add_argument("--keys", type=runner.positive_int, default=100_000, help="accounts (default 100000)")
    parser.add_argument("--duration", type=float, default=3.0, help="seconds of each turn (default 3)")
    parser.add_argument(
        "--machines", nargs="+", choices=("rows", "json"), default=["rows", "json"], help="default: both"
    )
    parser.add_argument("--pysyncobj", type=Path, metavar="PYTHON", help="an interpreter that has PySyncObj")
    return runner.run(measure, parser.parse_args())


if __name__ == "__main__":
    sys.exit(main())
