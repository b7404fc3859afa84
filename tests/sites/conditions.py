"""What happens to a cluster in two sites while clients use it. Each condition ends with all members up."""

import asyncio
import random
from collections.abc import Callable
from typing import NamedTuple

from kvstore.server.services import ack_status
from raft import OnTimeout
from tests.cluster_simulator.world.machine import peer_urls
from tests.sites.cluster import ONE_WAY_S


class Condition(NamedTuple):
    happen: Callable
    meets_policy: bool = False
    keeps_leader: bool = True
    """Whether there is always a leader, apart from planned moves."""


def timeout_s(sites):
    return sites.policy.wait_timeout_ms / 1000


def check_status(sites, reason):
    """Check what the members of the primary site tell an operator."""
    for name in ("n1", "n2") if sites.policy.is_on else ():
        lines = [*ack_status.status_lines(sites.running[name].context)]
        assert any(reason in line for line in lines) if reason else not lines, f"the status is wrong: {lines}"


async def delay(sites):
    sites.one_way_s = 0.1
    for _ in range(150):
        await asyncio.sleep(0.1)
        check_status(sites, "")


async def outage(sites):
    sites.is_cut = True
    await asyncio.sleep(timeout_s(sites) + 12)
    check_status(sites, "unmet: n3 is down")
    sites.is_cut = False


async def slow_replica(sites):
    while 2 * sites.one_way_s < timeout_s(sites) + 1:  # gradually, so that it never falls silent
        sites.one_way_s += 0.2
        await asyncio.sleep(0.5)
    await asyncio.sleep(timeout_s(sites) + 6)
    check_status(sites, "unmet: n3 takes longer")
    sites.one_way_s = ONE_WAY_S
    await asyncio.sleep(timeout_s(sites))


async def flapping(sites):
    for _ in range(3):
        sites.is_cut = True
        await asyncio.sleep(timeout_s(sites) + random.uniform(0.5, 2))
        sites.is_cut = False
        await asyncio.sleep(random.uniform(2, 6))


async def leader_moves(sites):
    for name in ("n2", "n1", "n3", "n2", "n1", "n2", "n1"):
        await sites.lead(name)
        await asyncio.sleep(random.uniform(1, 2))


async def leader_moves_in_outage(sites):
    sites.is_cut = True
    await asyncio.sleep(timeout_s(sites) / 3)
    await sites.lead("n2")
    await outage(sites)


async def leader_dies(sites):
    sites.kill("n1")
    await asyncio.sleep(8)
    sites.start("n1")


async def replacement(sites):
    old_id = sites.running["n3"].node.node_id
    sites.kill("n3")
    await asyncio.sleep(timeout_s(sites) + 2)
    async with sites.client() as client:
        added = await client.member_replace(old_id, peer_urls("n3"))
    await asyncio.sleep(3)
    check_status(sites, f"unmet: {added.member.member_id:x} is down")
    await sites.join("n3")


async def lost_site(sites):
    """Follow docs/operations/two-data-centres.md."""
    sites.is_cut = True
    await asyncio.sleep(timeout_s(sites) + 4)
    sites.kill(*sites.running)
    sites.force_new_cluster("n3")
    is_safe = sites.policy.is_on and sites.policy.on_timeout is OnTimeout.FAIL
    assert sites.report["may_lack_acknowledged_writes"] is not is_safe
    if not is_safe:
        await asyncio.sleep(lock_ttl_s(sites))
    sites.is_cut = False
    sites.start("n3")
    await sites.ready()
    await sites.leader.process.spawn(sites.leader.coordinator.resume("operator"))
    await asyncio.sleep(5)
    async with sites.client() as client:
        for name in ("n1", "n2"):
            added = await client.member_add(peer_urls(name), is_learner=True)
            await sites.join(name)
            await asyncio.sleep(2)
            await client.member_promote(added.member.member_id)
    check_status(sites, "suspended")
    await sites.configure()


def lock_ttl_s(sites):
    """Return the shortest TTL with which docs/reference/replication.md lets a holder keep its lock."""
    return round(2 * timeout_s(sites)) if sites.policy.wait_point.value == "before_apply" else 3


CONDITIONS = {
    condition.happen.__name__: condition
    for condition in (
        Condition(delay, meets_policy=True),
        Condition(outage),
        Condition(slow_replica),
        Condition(flapping),
        Condition(leader_moves, meets_policy=True),
        Condition(leader_moves_in_outage),
        Condition(leader_dies, keeps_leader=False),
        Condition(replacement),
        Condition(lost_site, keeps_leader=False),
    )
}
