"""Compares what a response says about the replicas of a write with the files on the disks, at that moment."""

import asyncio
from contextlib import suppress

from kvstore.client import ClientError, Compare, NothingWritten, PolicyUnmet, Put, Txn
from tests.cluster_simulator.tolerance import meets
from tests.cluster_simulator.world.loop import now_s

CHANGES = ("new_disk", "new_labels")
"""These faults change what counts as a copy, and may leave the same list of members behind."""


async def acked_writes(cluster):
    while True:
        await asyncio.sleep(cluster.random.uniform(0, 1))
        with suppress(ClientError, TimeoutError):
            async with asyncio.timeout(10):
                await _write_some(cluster, cluster.pick())
                await _compete(cluster)


async def _compete(cluster):
    """Three callers claim one seat. At most one is told that it has won, and only that one "applied"."""
    seat = b"seat/" + cluster.random.randbytes(8).hex().encode()

    async def has_won():
        with suppress(ClientError):
            async with cluster.client([cluster.pick().endpoint]) as client:
                try:
                    txn = Txn().when(Compare("VERSION", seat, "=", 0)).then(Put(seat))
                    return (await client.txn(txn)).succeeded
                except (PolicyUnmet, NothingWritten) as error:
                    assert error.succeeded == (error.applied == "yes"), f"{error}, but {error.succeeded=}"
                    return error.succeeded
        return False

    winners = sum(await asyncio.gather(has_won(), has_won(), has_won()))
    assert winners <= 1, f"{winners} callers are told that they have won one seat"


async def _write_some(cluster, machine):
    random, began_s, found = cluster.random, now_s(), []
    voters = await cluster.zones_of_voters(machine)
    async with cluster.client([machine.endpoint]) as client:
        while len(found) < 8 and now_s() < began_s + 2:
            value, leader = random.randbytes(random.choice((48, 48, 2000))), cluster.leader
            txn = Txn().then(Put("a", value), Put("b"))
            try:
                report = (await (client.put("a", value) if random.random() < 0.7 else client.txn(txn))).ack
            except PolicyUnmet as error:
                report = error.ack
            except ClientError:
                break
            holders = [each for each in voters if each.holds(value[16:32])]
            found.append((report, holders, leader is cluster.leader and leader in holders))
    if voters == await cluster.zones_of_voters(machine) and not _has_changed(cluster, began_s):
        for each in found:
            _check(cluster, voters, *each)


def _has_changed(cluster, since_s):
    changes = (each for each in cluster.troubles if each.kind in CHANGES)
    return any(
        each.ended_s > since_s and (each.began_s > since_s or each.should_end.is_set()) for each in changes
    )


def _check(cluster, voters, report, holders, leader_has_it):
    policy, names = cluster.settings.policy, [each.name for each in holders]
    assert 2 * len(holders) > len(voters), f"an acknowledged write is only on {names}"
    assert report or not policy, "a response says nothing of the ack policy"
    if report:
        is_met = meets(policy, [voters[each] for each in holders])
        assert report.acked <= len(holders) - leader_has_it and (is_met or report.met != "yes"), (
            f"{report}, but only on {names}"
        )
        cluster.counts[f"ack policy met: {report.met}"] += 1
