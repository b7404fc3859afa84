"""Judges failed calls: each needs a fault that explains it.

A member is *impaired* while it has a fault or is joining, and after that until it has caught up. The
cluster has an *outage* while its leader is impaired, or the other voters are too few for a majority or the
ack policy. A call may fail only during an outage, or at an impaired member. So an election excuses nothing
unless the old leader was impaired, and the faults of a minority excuse nothing at the other members.

To find the leader and to see who has caught up, this looks inside the members.
"""

import asyncio
import math
from collections import defaultdict
from contextlib import contextmanager

from tests.cluster_simulator.tolerance import meets
from tests.cluster_simulator.world.loop import now_s
from tests.cluster_simulator.world.machine import peer_urls

POLL_S = 0.25
AFTERMATH_S = 4
"""For how long after an impairment connections may still be down, and the ack policy degraded."""
OUTAGE, ANY_MEMBER, CONGESTION = "an outage", "any member is impaired", "a bulk load is in flight"


class Health:
    def __init__(self, cluster):
        self._cluster = cluster
        self.voters = []
        self._members, self._impaired, self._bulk_loads = {}, [], 0
        self._seen_s = defaultdict(lambda: -math.inf)
        """When each machine was last seen impaired, and when each of the conditions above last held."""

    async def observe(self):
        cluster, leader, committed = self._cluster, self._cluster.leader, 0
        while True:
            leader, former_members = cluster.leader or leader, self._members
            listed = {each.peer_urls: each for each in leader.node.members.values()}
            self._members = {
                each: listed[urls] for each in cluster.machines if (urls := peer_urls(each.name)) in listed
            }
            self.voters = [machine for machine, member in self._members.items() if not member.is_learner]
            troubled = [each.machine for each in cluster.troubles if each.is_felt(now_s() - POLL_S)]
            troubled += [each for each in self._members if former_members and each not in former_members]
            self._impaired = [
                each for each in cluster.machines if each in troubled or self._is_behind(each, committed)
            ]
            committed = leader.node.status().commit_index
            healthy = [self._members[each] for each in self.voters if each not in self._impaired]
            zones = [dict(each.labels).get("zone") for each in healthy]
            voters = sum(not each.is_learner for each in listed.values())
            has_quorum = 2 * len(zones) > voters and meets(cluster.settings.policy, zones)
            conditions = {
                OUTAGE: leader in self._impaired or not has_quorum,
                ANY_MEMBER: troubled
                or any(each in self._impaired for each in former_members | self._members),
                CONGESTION: self._bulk_loads,
            }
            seen = (*self._impaired, *(name for name, holds in conditions.items() if holds))
            self._seen_s |= dict.fromkeys(seen, now_s())
            await asyncio.sleep(POLL_S)

    def _is_behind(self, machine, committed):
        """Whether a machine is no member, or has not caught up after a fault or with a bulk load."""
        if machine not in self._members:
            return True
        if not machine.is_ready:
            return self._was_seen([machine], now_s())
        is_loaded = self._bulk_loads or self._seen_s[CONGESTION] > now_s() - 2 * POLL_S
        if machine not in self._impaired and not is_loaded:
            return False
        status, leader = machine.node.status(), self._cluster.leader
        is_joining = machine.node.is_learner and machine not in self._cluster.learners
        return (
            is_joining
            or not leader
            or status.leader != leader.node.node_id
            or status.applied_index < committed
        )

    @contextmanager
    def bulk_load(self):
        """Enclose a load that congests thin links, and may outrun a small log."""
        self._bulk_loads += 1
        try:
            yield
        finally:
            self._bulk_loads -= 1
            self._seen_s[CONGESTION] = now_s()  # it may have been too short for a poll

    def is_calm(self):
        """Whether a call that begins now must succeed at every voter."""
        return not self._was_seen([OUTAGE, *self.voters], now_s())

    def judge(self, failure, began_s, machines, *, is_late=True):
        """End the run with the text `failure` unless a fault explains it. The call began at `began_s`, and
        went to `machines`, or to ANY_MEMBER. If `is_late`, something has timed out, as in a congestion."""

        async def decide():
            await asyncio.sleep(2 * POLL_S)  # a client may see a fault first
            assert self._was_seen([OUTAGE, *machines, *[CONGESTION] * is_late], began_s), (
                f"no fault explains that {failure} (the call began at {began_s:.2f})"
            )
            self._cluster.counts["failures that a fault explains"] += 1

        self._cluster.world.spawn(decide())

    def _was_seen(self, causes, since_s):
        return any(self._seen_s[each] > since_s - AFTERMATH_S for each in causes)
