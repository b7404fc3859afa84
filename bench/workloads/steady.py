"""Run a steady Kubernetes-like load against a three-member cluster of quorumlog, then one of etcd.

Each cluster is filled with values of 1 to 100 KB: 140 keys make a megabyte. Then come phases of requests at
fixed rates, with watchers, leases and compactions. bench/README.md describes the method.

Exit status: as for `python -m bench.workloads`, except that failed requests are only counted.
"""

import argparse
import asyncio
import json
import os
import re
import sys
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path
from typing import Any, NamedTuple

from bench.memory import rss_mib
from bench.reports import Report
from bench.runner import progress
from bench.workloads import OURS, PEER, program, samples, steady_summary
from bench.workloads.catalog import Clients, Keys, LoadSpec
from bench.workloads.growth import catch_up_s, disk_mib
from bench.workloads.systems import System, fresh_system
from quorumlog_cli.bench.cpu import cpu_s
from quorumlog_cli.history.rpc import Rpc
from tests.support.cluster.cluster import LocalCluster

SCHEMA = "quorumlog-bench-steady/1"
PHASES = "10:60,0:5,100:10,1000:20,1000+backup:15,1000+relist:10,3000:10,0:5,1000+join:20"
"""The first compaction stalls etcd and would distort later phases, so it gets a quiet minute of its own.
An idle phase would not do: the generator compacts only after writes."""
LIGHT_KEYS, LIGHT_PHASES = 14_000, "50:15,200:20,500:20"
SAMPLING_INTERVAL_S = 2.0


class Phase(NamedTuple):
    name: str
    rate: int = 0
    seconds: int = 0
    activity: str = ""


def parse_phases(text: str) -> list[Phase]:
    """Parse the argument of --phases. A phase of over a minute becomes one phase for each minute."""
    phases = []
    for word in text.split(","):
        match = re.fullmatch(r"(\d+)(?:\+(backup|relist|join))?:([1-9]\d*)", word)
        if not match:
            raise argparse.ArgumentTypeError(f"{word!r} is not RATE[+backup|+relist|+join]:SECONDS")
        rate, activity, seconds = int(match[1]), match[2] or "", int(match[3])
        for begin_s in range(0, seconds, 60):
            parts = f"{rate:,}/s", activity, f"minute {begin_s // 60 + 1}" if seconds > 60 else ""
            phases.append(Phase(", ".join(filter(None, parts)), rate, min(60, seconds - begin_s), activity))
    if any(phase.activity == "join" for phase in phases[:-1]):
        raise argparse.ArgumentTypeError("a phase with +join must come last, and take at most 60 seconds")
    return phases


def parse_arguments(argv: Sequence[str] | None) -> argparse.Namespace:
    parser = program.new_parser("bench.workloads.steady", __doc__, keys=140_000)
    parser.add_argument(
        "--phases",
        type=parse_phases,
        default=PHASES,
        metavar="RATE[+ACTIVITY]:SECONDS,...",
        help=f"a long phase is reported minute by minute (default {PHASES})",
    )
    parser.add_argument("--system", choices=(OURS, PEER), help="measure only this system")
    parser.add_argument(
        "--light",
        action="store_true",
        help=f"a nearly idle cluster: the defaults become --keys {LIGHT_KEYS} --phases {LIGHT_PHASES}",
    )
    if parser.parse_args(argv).light:
        parser.set_defaults(keys=LIGHT_KEYS, phases=LIGHT_PHASES)
    return parser.parse_args(argv)


def main(argv: Sequence[str] | None = None) -> int:
    arguments = parse_arguments(argv)
    phases = [Phase("fill", activity="fill"), *arguments.phases]
    points = [{**phase._asdict(), "figures": {}} for phase in phases]
    systems = [arguments.system] if arguments.system else [OURS, PEER]
    settings = {"keys": arguments.keys, "systems": systems}
    report: Report = {"schema": SCHEMA, "settings": settings, "phases": points}

    def measure_all(generator: Path) -> None:
        for kind in systems:
            with fresh_system(kind, generator, arguments.directory) as system:
                _measure(system, arguments.keys, points)

    return program.run(arguments, report, measure_all, _summarize)


def _summarize(report: Report) -> str:
    steady_summary.evaluate(report)
    return steady_summary.as_text(report)


def _measure(system: System, keys: int, phases: list[dict[str, Any]]) -> None:
    """Add the system's figures to each phase."""
    load = LoadSpec("steady", Keys(count=keys), Clients(timeouts=f"{samples.TIMEOUT_US}us"))
    measured: dict[Path, dict[str, Any]] = {}
    pool = ThreadPoolExecutor()  # outlasts the phases, since a member dies with the thread that started it
    try:
        with system.run_interactive(load) as send_line:
            for number, phase in enumerate(phases):
                progress(f"{system.name}: {phase['name']}")
                path = system.cluster.directory / f"samples-{number}.csv"
                figures = _run_phase(system, pool, send_line, phase | {"samples": str(path)})
                measured[path] = phase["figures"][system.name] = figures
    finally:  # not between the phases, where it would give the cluster a rest
        pool.shutdown(wait=False)
        for path, figures in measured.items():
            with path.open(encoding="utf-8", newline="") as lines:
                figures |= samples.summarize(lines, figures["seconds"])


def _run_phase(
    system: System, pool: ThreadPoolExecutor, send_line: Callable[[str], str], phase: dict[str, Any]
) -> dict[str, Any]:
    """Return what the generator reports of a phase, and the resources that the members have used."""
    members, directory = list(system.cluster.members), system.cluster.directory
    cpu_before_s, written_before_mib = sum(cpu_s(member.pid) for member in members), _written_mib(directory)
    memory_mib = space_mib = 0.0
    reply = pool.submit(send_line, json.dumps(phase))
    joining = pool.submit(catch_up_s, system.cluster) if phase["activity"] == "join" else None
    is_over = False
    while not is_over:
        is_over = bool(wait([reply], SAMPLING_INTERVAL_S).done)
        system.pauser.check_members(members)
        memory_mib = max(memory_mib, *(rss_mib(member.pid, "RssAnon") for member in members))
        space_mib = max(space_mib, *(disk_mib(member.data_dir) for member in members))
    if joining and joining.done():
        system.pauser.check_members(system.cluster.members)
    figures: dict[str, Any] = json.loads(reply.result())
    return figures | {
        "server_cores": (sum(cpu_s(member.pid) for member in members) - cpu_before_s) / figures["seconds"],
        "written_mib": (_written_mib(directory) - written_before_mib) or None,
        "anonymous_mib": memory_mib,
        "disk_mib": space_mib,
        "catch_up_s": joining.result() if joining else None,
        "leader_reason": asyncio.run(_leader_reason(system.cluster)) if figures["elections"] else "",
    }


async def _leader_reason(cluster: LocalCluster) -> str:
    """Return why the current leader was elected; "" for etcd, which does not report it."""
    async with Rpc(cluster.members[await cluster.leader()].endpoint) as rpc:
        reason: str = (await rpc.status()).leaderReason
        return reason


def _written_mib(directory: Path) -> float:
    """Return how much has been written to the block device of `directory`; 0 if there is no such device."""
    device = directory.stat().st_dev
    counters = Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/stat")
    return int(counters.read_text(encoding="ascii").split()[6]) * 512 / 2**20 if counters.exists() else 0.0


if __name__ == "__main__":
    sys.exit(main())
