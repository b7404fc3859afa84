"""The ack policies that the explorer sets, and whether one is met, without the code under test."""

from collections.abc import Set
from functools import partial

from raft.core.acks.types import AckPolicy, AckRequirement, AckStage, LabelRule, OnTimeout, WaitPoint
from raft.core.types import Labels, Membership, NodeId

degrading = partial(AckPolicy, on_timeout=OnTimeout.DEGRADE, wait_timeout_ms=1, recover_hold_ms=1)
"""Makes a policy whose state changes after one tick."""

_TWO_ZONES = (LabelRule("zone", "", 2),)

POLICIES = (
    AckPolicy(),
    AckPolicy(AckRequirement(rules=_TWO_ZONES)),
    AckPolicy(AckRequirement(replicas=1)),
    AckPolicy(AckRequirement(rules=(LabelRule("zone", "1", 1),)), wait_no_replica=False),
    AckPolicy(AckRequirement(rules=_TWO_ZONES, counts_learners=True)),
    AckPolicy(AckRequirement(replicas=1, stage=AckStage.APPLIED)),
    degrading(AckRequirement(rules=_TWO_ZONES)),
    degrading(AckRequirement(rules=_TWO_ZONES), wait_point=WaitPoint.BEFORE_APPLY),
    degrading(AckRequirement(replicas=2)),
)
"""Events and setups name a policy by its position."""


def in_zone(zone: int) -> Labels:
    return (("zone", str(zone)),)


def is_met(required: AckRequirement, membership: Membership, leader: NodeId, holders: Set[NodeId]) -> bool:
    learners = membership.learners | membership.learners_next if required.counts_learners else frozenset()
    counted = holders & (membership.voters | learners)
    zones = [zone for node_id, labels in membership.labels if node_id in counted for _, zone in labels]
    return len(counted - {leader}) >= required.replicas and all(
        (zones.count(rule.value) if rule.value else len(set(zones))) >= rule.count for rule in required.rules
    )
