"""Fill three members of quorumlog with many keys, then three of etcd, and compare the cost of a large store.

The report shows a follower's memory, disk space and restart time. Then every key is overwritten, and it shows
the cost of a compaction, a backup and a new member's catch-up. Everything is measured with a tenth of the
keys, and again with all of them. The smaller store is also measured under sustained overwrites, with a
compaction every ten seconds. Values are 256 bytes long, and the keys are written in random order.

Exit status: as for `python -m bench.workloads`.
"""

import argparse
import asyncio
import os
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import grpc

from bench.memory import rss_mib
from bench.reports import Report, markdown
from bench.runner import progress
from bench.workloads import OURS, PEER, program
from bench.workloads.catalog import LEADER, Keys, LoadSpec, base_fill
from bench.workloads.systems import System, fresh_system
from kvstore.pb import rpc_pb2
from quorumlog_cli.bench.driver import DriverError
from quorumlog_cli.history.rpc import Rpc
from tests.support.cluster.cluster import LocalCluster, patiently

SCHEMA = "quorumlog-bench-growth/1"
CATCH_UP_TIMEOUT_S = 1800.0
WRITE_INTERVAL_S = 0.1
SMALL_DIVISOR = 10
SETTLING_SAMPLES = 12
SAMPLE_INTERVAL_S = 0.25
LABELS = {
    "fill_s": "writing the keys, s",
    "rss_mib": "a follower's resident memory, MiB",
    "anonymous_mib": "the same without mapped files, MiB",
    "disk_mib": "its disk space, MiB",
    "peak_disk_mib": "its peak until it has settled, MiB",
    "json_disk_mib": "the same with JSON values, MiB",
    "peak_json_disk_mib": "its peak until it has settled, MiB",
    "restart_s": "restart time of a killed follower, s",
    "overwrite_s": "overwriting the keys, s",
    "compaction_s": "physical compaction of the old versions, s",
    "compaction_cpu_s": "its CPU time, s",
    "compacted_disk_mib": "a follower's disk space afterwards, MiB",
    "peak_compacted_disk_mib": "its peak until it has settled, MiB",
    "backup_s": "a backup, s",
    "catch_up_s": "catch-up time of a new member, s",
}
SUSTAINED_LABELS = {
    "sustained_per_s": "sustained overwrites with compactions, per second",
    "sustained_cpu_us": "CPU time for each, µs",
    "sustained_state_mib": "peak state size, MiB",
    "sustained_disk_mib": "a follower's disk space afterwards, MiB",
    "peak_sustained_disk_mib": "its peak until it has settled, MiB",
}

Figures = dict[str, float]


def main(argv: Sequence[str] | None = None) -> int:
    arguments = _parser().parse_args(argv)
    keys, small_keys = arguments.keys, arguments.keys // SMALL_DIVISOR
    large: dict[str, Figures] = {OURS: {}, PEER: {}}
    small: dict[str, Figures] = {OURS: {}, PEER: {}}
    settings = {"keys": keys, "small_keys": small_keys, "sustain_s": arguments.sustain}
    report: Report = {"schema": SCHEMA, "settings": settings, "figures": large, "small_figures": small}
    parts: list[tuple[Callable[[System, int, Figures], None], int, dict[str, Figures]]] = [
        (_measure_maintenance, small_keys, small),
        (_measure_json, small_keys, small),
        (partial(_measure_sustained, duration_s=arguments.sustain), small_keys, small),
        (_measure_maintenance, keys, large),
        (_measure_json, keys, large),
    ]
    if arguments.footprint:
        parts = [(_measure_footprint, keys, large)]

    def measure_both(generator: Path) -> None:
        for measure, count, figures in parts:
            for kind in (OURS, PEER):
                with fresh_system(kind, generator, arguments.directory) as system:
                    measure(system, count, figures[kind])

    return program.run(arguments, report, measure_both, as_text)


def _parser() -> argparse.ArgumentParser:
    parser = program.new_parser("bench.workloads.growth", __doc__, keys=1_000_000)
    parser.add_argument(
        "--sustain",
        type=_seconds,
        default=100,
        metavar="SECONDS",
        help="how long the sustained overwrites last (default 100)",
    )
    parser.add_argument(
        "--footprint", action="store_true", help="only write all keys once, and report memory and disk space"
    )
    return parser


def _seconds(text: str) -> int:
    if not text.isdecimal() or not int(text):
        raise argparse.ArgumentTypeError("must be a positive integer")
    return int(text)


def _follower(system: System) -> int:
    return system.cluster.others(system.pauser.resume())[0]


def _measure_disk(system: System, name: str, figures: Figures) -> None:
    """Measure a follower's disk space once it has settled, and its peak until then. A member gives back its
    reserve only when writes have paused."""
    directory, samples = system.cluster.members[_follower(system)].data_dir, []
    for _ in range(SETTLING_SAMPLES):
        samples.append(disk_mib(directory))
        time.sleep(SAMPLE_INTERVAL_S)
    figures[name] = disk_mib(directory)
    figures[f"peak_{name}"] = max(*samples, figures[name])


def _measure_footprint(system: System, keys: int, figures: Figures) -> None:
    progress(f"{system.name}: writing {keys:,} keys")
    figures["fill_s"] = system.run(base_fill(keys))["seconds"]
    member = system.cluster.members[_follower(system)]
    figures["rss_mib"] = rss_mib(member.pid)
    figures["anonymous_mib"] = rss_mib(member.pid, "RssAnon")
    _measure_disk(system, "disk_mib", figures)


def _measure_maintenance(system: System, keys: int, figures: Figures) -> None:
    cluster = system.cluster
    _measure_footprint(system, keys, figures)

    progress(f"{system.name}: restarting a follower")
    follower = _follower(system)
    cluster.kill(follower)
    figures["restart_s"] = asyncio.run(_seconds_until_serving(cluster, follower))

    progress(f"{system.name}: overwriting the keys, and compacting")
    figures["overwrite_s"] = system.run(base_fill(keys))["seconds"]
    compaction = system.run(LoadSpec("compact"))
    figures["compaction_s"] = compaction["seconds"]
    figures["compaction_cpu_s"] = compaction["cpu_us"] / 1e6
    _measure_disk(system, "compacted_disk_mib", figures)

    progress(f"{system.name}: taking a backup")
    figures["backup_s"] = system.run(LoadSpec("backup"))["seconds"]

    progress(f"{system.name}: adding a member")
    figures["catch_up_s"] = catch_up_s(cluster)


def _measure_json(system: System, keys: int, figures: Figures) -> None:
    progress(f"{system.name}: writing {keys:,} keys with JSON values")
    system.run(LoadSpec("fill", Keys(count=keys, is_json=True)))
    _measure_disk(system, "json_disk_mib", figures)


def _measure_sustained(system: System, keys: int, figures: Figures, duration_s: float) -> None:
    progress(f"{system.name}: overwriting {keys:,} keys for {duration_s:g} s, with compactions")
    system.run(base_fill(keys))
    done = system.run(LoadSpec("put-and-compact", Keys(count=keys), LEADER), duration_s)
    figures["sustained_per_s"] = done["throughput_per_s"]
    figures["sustained_cpu_us"] = done["cpu_us"]
    figures["sustained_state_mib"] = max(done["state_bytes"]) / 2**20
    _measure_disk(system, "sustained_disk_mib", figures)


def disk_mib(directory: Path) -> float:
    """Return the disk space of the files below `directory`, which may be in use."""
    blocks = 0
    for parent, _, names in os.walk(directory):
        for name in names:
            with suppress(FileNotFoundError):
                blocks += Path(parent, name).stat().st_blocks
    return blocks * 512 / 2**20


def catch_up_s(cluster: LocalCluster) -> float:
    """Add a member, and return the time from its start until it serves."""
    return asyncio.run(_seconds_until_serving(cluster, asyncio.run(_add_member(cluster))))


async def _seconds_until_serving(cluster: LocalCluster, index: int) -> float:
    """Start a member, and wait until it answers a linearizable read."""
    writing = asyncio.create_task(_keep_writing(cluster.members[cluster.others(index)[0]].endpoint))
    try:
        begun_s = time.monotonic()
        cluster.start(index)
        await cluster.wait_healthy([index], CATCH_UP_TIMEOUT_S)
        return time.monotonic() - begun_s
    finally:
        writing.cancel()


async def _keep_writing(endpoint: str) -> None:
    """Put a small key at intervals, until cancelled.

    A new member of etcd 3.7.4 that has received a snapshot does not serve until another write arrives.
    """
    async with Rpc(endpoint) as rpc:
        while True:
            with suppress(grpc.aio.AioRpcError):  # such as during an election: the next put will do
                await rpc.put(rpc_pb2.PutRequest(key=b"catch-up"))
            await asyncio.sleep(WRITE_INTERVAL_S)


async def _add_member(cluster: LocalCluster) -> int:
    """Return the index of a new member, which is not started yet."""
    leader = cluster.members[await cluster.leader()]
    index = cluster.make_member(joins=True)
    request = rpc_pb2.MemberAddRequest(peerURLs=[cluster.members[index].peer_url])
    async with Rpc(leader.endpoint, timeout_s=60.0) as rpc:

        async def add() -> None:
            await rpc.start("Cluster/MemberAdd", request, rpc_pb2.MemberAddResponse.FromString)

        try:
            await patiently(add, "a member is added")  # etcd refuses for 5 s after a member has reconnected
        except grpc.aio.AioRpcError as error:
            raise DriverError(f"{cluster.kind} did not add a member: {error.details()}") from None
    return index


def as_text(report: dict[str, Any]) -> str:
    settings = report["settings"]
    sizes = (settings["small_keys"], report["small_figures"]), (settings["keys"], report["figures"])
    return "\n\n".join(_table(keys, figures) for keys, figures in sizes if any(figures.values()))


def _table(keys: int, by_system: dict[str, Figures]) -> str:
    rows = [[f"{keys:,} keys", *by_system]]
    for name, label in (LABELS | SUSTAINED_LABELS).items():
        if any(name in one for one in by_system.values()):
            rows.append([label, *(f"{one[name]:,.1f}" if name in one else "-" for one in by_system.values())])
    return markdown(rows)


if __name__ == "__main__":
    sys.exit(main())
