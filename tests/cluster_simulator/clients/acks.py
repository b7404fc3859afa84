"""Compares what a response says about the replicas of a write with the files on the disks, at that moment."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from itertools import count

from kvstore.client import ClientError, PolicyUnmet
from tests.cluster_simulator.tolerance import meets


async def acked_writes(cluster):
    for number in count():
        await asyncio.sleep(cluster.random.uniform(0, 3))
        value = cluster.random.randbytes(48)
        with suppress(ClientError):
            async with cluster.client() as client:
                try:
                    report = (await client.put(f"acked/{number}", value)).ack
                except PolicyUnmet as error:
                    report = error.ack
                _check(cluster, report, [each for each in cluster.machines if each.disk.holds(value[16:32])])


def _check(cluster, report, holders):
    settings, names = cluster.settings, [each.name for each in holders]
    assert 2 * len(holders) > settings.voters, f"an acknowledged write is only on {names}"
    assert report or not settings.policy, "a response says nothing of the ack policy"
    if report:
        is_met = meets(settings.policy, [cluster.zones[each] for each in holders])
        assert report.acked <= len(holders) and (is_met or report.met != "yes"), (
            f"{report}, but only on {names}"
        )
        cluster.counts[f"ack policy met: {report.met}"] += 1
