"""Pure functions that compute how many member and zone failures a configuration tolerates.

A zone is the set of members that share a value of the `zone` label, or of a label named in the ack policy.
Other labels are not interpreted.
"""

from collections import Counter
from collections.abc import Set
from typing import Final, NamedTuple

from raft.core.changes import counting
from raft.core.types import Membership, NodeId

ZONE_LABEL: Final = "zone"


class Tolerance(NamedTuple):
    """How many more arbitrary members can fail. Negative if too many have already failed."""

    majority: int
    policy: int
    """For writes that meet the ack policy, which need a majority too."""


def fault_tolerance(membership: Membership, lost: Set[NodeId] = frozenset()) -> Tolerance:
    """Return how many more failures the majority and the ack policy survive, once `lost` have failed."""
    majority = len(membership.voters - lost) - (len(membership.voters) // 2 + 1)
    required = membership.ack.policy.requirement
    surviving = counting(required, membership) - lost
    labels = [label for node_id, labels in membership.labels if node_id in surviving for label in labels]
    margins = [majority, len(surviving) - 1 - required.replicas]
    for rule in required.rules:
        sizes = Counter(value for name, value in labels if name == rule.label)
        if rule.value:
            margins.append(sizes[rule.value] - rule.count)
        else:  # the rule fails once only the largest `count - 1` zones are left
            margins.append(sum(size for _, size in sizes.most_common()[rule.count - 1 :]) - 1)
    return Tolerance(majority, min(margins))


def zone_label_names(membership: Membership) -> set[str]:
    """Return the names of the labels whose values are zones."""
    return {ZONE_LABEL, *(rule.label for rule in membership.ack.policy.requirement.rules)}


def zones_of(membership: Membership) -> dict[str, dict[str, set[NodeId]]]:
    """Return the members of each zone, keyed by label name and then by value."""
    names = zone_label_names(membership)
    zones: dict[str, dict[str, set[NodeId]]] = {}
    for node_id, labels in membership.labels:
        for name, value in labels:
            if name in names:
                zones.setdefault(name, {}).setdefault(value, set()).add(node_id)
    return zones


def survives_more(one: Membership, other: Membership) -> bool:
    """Whether `one` tolerates some failure better than `other`, and none worse. Both must include the labels
    of all members of either. False if any voter's zone is unknown."""
    zones = zones_of(one).values()
    if any((one.voters | other.voters).difference(*by_value.values()) for by_value in zones):
        return False

    def margins(membership: Membership) -> list[int]:
        without_zone = [fault_tolerance(membership, zone) for by_value in zones for zone in by_value.values()]
        return [
            *fault_tolerance(membership),
            *(min(margin, 0) for tolerance in without_zone for margin in tolerance),
        ]

    gains = [a - b for a, b in zip(margins(one), margins(other), strict=True)]
    return any(gains) and min(gains) >= 0
