"""While a majority is reachable, no call fails, none takes effect twice, and no lock is lost.

Each fault lasts until all calls have returned, so no call can pass by waiting for its end.
"""

import asyncio
import os
from functools import partial

import pytest

from kvstore.client import connection
from quorumlog_cli.testing import LocalCluster
from tests.process.minority import service_calls, store_calls
from tests.process.minority.case import TIMEOUT_S, Case

pytestmark = pytest.mark.slow

TABLES = [store_calls, service_calls]
PROCESSES_MAX = 3
"""More commands at once would take the processors from the other rows."""
SNAPSHOT_BYTES_PER_S = 65536


def fall_behind(cluster, node):
    """Leave the node with a leader, and with a snapshot to receive that takes minutes."""
    client = cluster.client(timeout_s=60)
    for number in range(8):
        client.put(f"ballast/{number}", os.urandom(16 * SNAPSHOT_BYTES_PER_S))
    cluster.force_snapshot(node)
    cluster.heal()


FAULTS = {
    "killed-leader": LocalCluster.kill,
    "hung-leader": LocalCluster.pause,
    "hung-follower": LocalCluster.pause,
    "isolated-leader": LocalCluster.isolate,
    "isolated-follower": LocalCluster.isolate,
    "lost-response": partial(LocalCluster.lose_response, repeat=True),
    "lost-response-and-silence": partial(LocalCluster.lose_response, repeat=True, hang=True),
    "catching-up": fall_behind,
}


@pytest.mark.quorumlog_cluster(flags=[f"--snapshot-bytes-per-second={SNAPSHOT_BYTES_PER_S}"])
@pytest.mark.parametrize("fault", FAULTS)
async def test_every_call_survives(quorumlog_cluster, fault, tmp_path, monkeypatch):
    monkeypatch.setattr(connection, "_KEEPALIVE_INTERVAL_MS", 600_000)  # it would rescue calls, but late
    cluster = quorumlog_cluster
    leader, (one, other) = cluster.leader(), cluster.followers()
    nodes = [leader, one, other] if fault.endswith("leader") else [one, other, leader]
    processes, cases = asyncio.Semaphore(PROCESSES_MAX), []

    async def arrival(phases):
        try:
            async with asyncio.timeout(2 * TIMEOUT_S):
                for phase in phases.values():
                    await phase.arrived.wait()
        except TimeoutError:
            stuck = [name for name, phase in phases.items() if not phase.arrived.is_set()]
            raise AssertionError(f"these rows hang: {stuck}") from None

    async def between(phases, action):
        await arrival(phases)
        await asyncio.to_thread(action)
        for phase in phases.values():
            phase.released.set()

    async with asyncio.timeout(5 * TIMEOUT_S), asyncio.TaskGroup() as rows:
        for row in (row for table in TABLES for row in table.ROWS):
            folder = tmp_path / row.__name__
            folder.mkdir()
            cases.append(Case(nodes, f"{row.__name__}-{fault}", folder, processes))
            rows.create_task(cases[-1].run(row))
            # If all rows connected at once, this event loop could take longer than their connect timeout.
            await arrival({cases[-1].name: cases[-1].fault})
        await between({case.name: case.fault for case in cases}, partial(FAULTS[fault], cluster, nodes[0]))
        recover = cluster.heal if fault == "catching-up" else cluster.recover
        await between({case.name: case.recovery for case in cases}, recover)
