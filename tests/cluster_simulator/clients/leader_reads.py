"""A small read at the leader waits for a majority's answer to a heartbeat, and for no backlog of writes."""

import asyncio
from contextlib import suppress

from kvstore.client import ClientError
from tests.cluster_simulator.world.loop import now_s

ROUND_TRIPS = 3
QUEUED_BYTES = 128 << 10
"""A read may also wait while so much crosses a link: twice the limit of follower commit."""
AFTERMATH_S = 5
"""For how long after a fault its machine may still be reconnecting."""
SILENCING = ("kill", "reboot", "pause", "isolation", "maintenance", "new_machine")


async def leader_reads(cluster):
    while True:
        await asyncio.sleep(0.3)
        if leader := cluster.leader:
            with suppress(ClientError):
                async with cluster.client([leader.endpoint], timeout_s=20) as client:
                    await _read_during_term(cluster, leader, client)


async def _read_during_term(cluster, leader, client):
    settings = cluster.settings
    limit_s = ROUND_TRIPS * settings.round_trip_s + QUEUED_BYTES / settings.bytes_per_s
    first = await client.status(leader.endpoint)
    members = await cluster.members([leader.endpoint])  # waits until the leader has committed in its term
    while first.is_leader:
        began_s, ready = now_s(), [each for each in members if each.is_ready]
        await client.get("setting")
        took_s = now_s() - began_s
        status = await client.status(leader.endpoint)
        if not status.is_leader or status.raft_term != first.raft_term:
            return
        troubles = [each for each in cluster.troubles if each.ended_s > began_s - AFTERMATH_S]
        if _must_be_prompt(leader, members, ready, troubles, began_s + limit_s):
            cluster.counts["timed reads at the leader"] += 1
            if took_s > limit_s:
                beside = ", ".join(map(str, troubles)) or "no fault"
                has_changed = members != await cluster.members([leader.endpoint])
                assert has_changed, (
                    f"a small read at the leader {leader.name} took {took_s:.2f} s, with {beside}"
                )
                return
        await asyncio.sleep(cluster.random.uniform(0, 1.2))


def _must_be_prompt(leader, members, ready, troubles, due_s):
    """A read may wait for a follower's disk only if all voters answered when that became slow
    (docs/reference/replication.md)."""
    voters = [machine for machine, member in members.items() if not member.is_learner]
    troubles = [each for each in troubles if each.machine in voters and each.began_s < due_s]
    troubles = [each for each in troubles if each.kind != "damaged_value"]
    silent = [each for each in troubles if each.kind in SILENCING and each.ended_s > due_s]
    excuses = [
        each.machine
        for each in troubles
        if each.machine is leader
        or each.kind != "slow_disk"
        or not any(other.began_s + 1 < each.began_s for other in silent)
    ]
    healthy = [each for each in voters if each in ready and each not in excuses]
    return leader not in excuses and 2 * len(healthy) > len(voters)
