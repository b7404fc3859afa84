"""Compare the latency of quorumlog and etcd when the members are in different zones or regions.

    python -m bench.distance --json distance.json
    python -m bench.distance --link-delay 15 --rate 200 --auth on --rounds 1
    python -m bench.distance --link-delay 15 --semi-sync

A relay delays every link between three members. A client at each member puts, gets and watches. The table
shows the leader and the followers separately, and is followed by the cases in which quorumlog does worst.
"""

import argparse
import asyncio
import sys
from collections import defaultdict
from collections.abc import Sequence
from contextlib import nullcontext, suppress
from functools import partial
from itertools import product, starmap
from typing import Final

from bench import runner
from bench.authentication import authenticated
from bench.distance import summary
from bench.distance.clients import TIMEOUT_S, Clients, arrivals
from bench.distance.cluster import delayed_cluster
from bench.distance.relay import run_with_precise_timers
from bench.distance.summary import SYSTEMS, WORKLOADS, Scenario
from bench.reports import Report
from bench.request_mix import ValueSize
from kvstore.client import AckRule, AckSettings, Client, ClientError
from quorumlog_cli.bench.driver import DriverError, preload
from quorumlog_cli.bench.workload import Requests
from quorumlog_cli.commands.bench import DELAY_MS_MAX
from tests.support.cluster.cluster import ClusterError, Kind, etcd_version

SCHEMA: Final = "quorumlog-bench-distance/1"
RATE_PER_S_MAX: Final = 5000
"""The highest rate that one process can send on schedule."""
_AUTH: Final = {"off": [False], "on": [True], "both": [False, True]}


def main(argv: Sequence[str] | None = None) -> int:
    parser = runner.new_parser(__doc__, rounds=3)
    parser.add_argument(
        "--link-delay",
        type=partial(_numbers, 0, DELAY_MS_MAX),
        default="0,1,15",
        metavar="MS,...",
        help="one-way delay of every link (default 0,1,15)",
    )
    parser.add_argument(
        "--rate",
        type=partial(_numbers, 1, RATE_PER_S_MAX),
        default="10,200",
        metavar="N,...",
        help="requests per second, of which half are puts (default 10,200)",
    )
    parser.add_argument("--auth", choices=_AUTH, default="both", help="authentication (default both)")
    parser.add_argument(
        "--semi-sync",
        action="store_true",
        help="give each quorumlog member its own zone, and require zone:2. etcd has no such policy",
    )
    parser.add_argument(
        "--duration",
        type=runner.positive_int,
        default=10,
        metavar="SECONDS",
        help="length of each measurement (default 10)",
    )
    return runner.run(_benchmark, parser.parse_args(argv), starts_etcd=True)


def _numbers(low: int, high: int, text: str) -> list[float]:
    with suppress(ValueError):
        numbers = list(dict.fromkeys(map(float, text.split(","))))
        if all(low <= number <= high for number in numbers):
            return numbers
    raise argparse.ArgumentTypeError(f"{text!r} is not a list of numbers from {low} to {high}")


def _benchmark(arguments: argparse.Namespace) -> runner.Result:
    version = etcd_version()
    scenarios = list(starmap(Scenario, product(arguments.link_delay, arguments.rate, _AUTH[arguments.auth])))
    rows: dict[tuple[Scenario, str], list[Report]] = defaultdict(list)
    failures = []
    for number, order in enumerate(runner.alternating(SYSTEMS, arguments.rounds), start=1):
        for scenario in scenarios:
            measured = {}
            for system in order:
                at = f"round {number}, {scenario}, {system}"
                runner.progress(at)
                try:
                    measured[system] = _measure(system, scenario, arguments, seed=number)
                except (DriverError, ClusterError, ClientError) as error:
                    failures.append(f"{at}: {error}")
            for workload in WORKLOADS:
                figures = {system: one[workload] for system, one in measured.items()}
                rows[scenario, workload].append({"order": order, "figures": figures})
    report = {
        "schema": SCHEMA,
        "settings": runner.settings(arguments),
        **summary.summarize(rows),
        "failures": failures,
    }
    policy = " (ack policy zone:2)" if arguments.semi_sync else ""
    text = f"Three members of quorumlog{policy} and of etcd {version}\n\n{summary.text(report)}"
    return runner.Result(text, report, failures, {"servers": {"etcd": version}})


def _measure(system: Kind, scenario: Scenario, arguments: argparse.Namespace, seed: int) -> dict[str, Report]:
    """Return the figures of each workload on a new cluster. Raises DriverError, ClusterError, ClientError."""
    with delayed_cluster(system, arguments.directory, scenario.link_delay_ms) as cluster:
        endpoints = tuple(cluster.endpoints)
        asyncio.run(preload(endpoints[0], Requests(ValueSize().high), TIMEOUT_S))
        if arguments.semi_sync and system == "quorumlog":
            asyncio.run(_require_two_zones(endpoints))
        term, leader = asyncio.run(cluster.term()), asyncio.run(cluster.leader())
        with authenticated(endpoints[leader]) if scenario.auth else nullcontext(()) as metadata:
            clients = Clients(endpoints, metadata)
            load = arrivals(len(endpoints), scenario.rate_per_s, arguments.duration, seed)
            run_with_precise_timers(clients.run(load))
        if asyncio.run(cluster.term()) != term:
            raise DriverError("an election took place during the measurement")
    return {name: summary.figures(name, clients.latencies, clients.lag, leader) for name in WORKLOADS}


async def _require_two_zones(endpoints: Sequence[str]) -> None:
    async with Client(endpoints, timeout_s=TIMEOUT_S) as client:
        for member in (await client.member_list()).members:
            await client.ack_set_labels(member.member_id, [("zone", f"{member.member_id:x}")])
        await client.ack_set(AckSettings(rules=(AckRule("zone", "", 2),)))


if __name__ == "__main__":
    sys.exit(main())
