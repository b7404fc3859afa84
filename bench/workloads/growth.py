"""Fill three members of quorumlog with many keys, then three of etcd, and compare what the size costs.

The report has a follower's memory and disk space, and how long a restart, a new member's catch-up and a
compaction take. Each is measured once. Values have 256 bytes, and the keys are written in random order.

Exit status: as for `python -m bench.workloads`.
"""

from __future__ import annotations

import asyncio
import os
import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import grpc

from bench.contenders import rss_mib
from bench.reports import Report, markdown
from bench.runner import progress
from bench.workloads import OURS, PEER, program
from bench.workloads.catalog import Load, base_fill
from bench.workloads.systems import System, fresh_system
from kvstore.pb import rpc_pb2
from quorumlog_cli.bench.driver import DriverError
from quorumlog_cli.history.rpc import Rpc
from tests.support.cluster.cluster import LocalCluster, patiently

SCHEMA = "quorumlog-bench-growth/1"
CATCH_UP_TIMEOUT_S = 1800.0
WRITE_INTERVAL_S = 0.1
LABELS = {
    "fill_s": "writing the keys, s",
    "rss_mib": "a follower's resident memory, MiB",
    "anonymous_mib": "the same without mapped files, MiB",
    "disk_mib": "its disk space, MiB",
    "restart_s": "a killed follower serves after, s",
    "catch_up_s": "a new member serves after, s",
    "compaction_s": "physical compaction, s",
}


def main(argv: Sequence[str] | None = None) -> int:
    arguments = program.new_parser("bench.workloads.growth", __doc__, keys=1_000_000).parse_args(argv)
    figures: dict[str, dict[str, float]] = {OURS: {}, PEER: {}}
    report: Report = {"schema": SCHEMA, "settings": {"keys": arguments.keys}, "figures": figures}

    def measure_both(generator: Path) -> None:
        for kind in (OURS, PEER):
            with fresh_system(kind, generator, arguments.directory) as system:
                _measure(system, arguments.keys, figures[kind])

    return program.run(arguments, report, measure_both, as_text)


def _measure(system: System, keys: int, figures: dict[str, float]) -> None:
    cluster = system.cluster
    progress(f"{system.name}: writing {keys:,} keys")
    figures["fill_s"] = system.run(base_fill(keys))["seconds"]

    follower = cluster.others(system.turns.resume())[0]
    member = cluster.members[follower]
    figures["rss_mib"] = rss_mib(member.pid)
    figures["anonymous_mib"] = rss_mib(member.pid, "RssAnon")
    figures["disk_mib"] = disk_mib(member.data_dir)

    progress(f"{system.name}: restarting a follower")
    cluster.kill(follower)
    figures["restart_s"] = asyncio.run(_seconds_until_serving(cluster, follower))

    progress(f"{system.name}: adding a member")
    figures["catch_up_s"] = catch_up_s(cluster)

    progress(f"{system.name}: compacting")
    figures["compaction_s"] = system.run(Load("compact"))["seconds"]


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
    rows = [[f"{report['settings']['keys']:,} keys", *report["figures"]]]
    for name, label in LABELS.items():
        rows.append(
            [label, *(f"{one[name]:,.1f}" if name in one else "-" for one in report["figures"].values())]
        )
    return markdown(rows)


if __name__ == "__main__":
    sys.exit(main())
