"""Permanent faults, which are not repaired for the liveness phase at the end of a run (simulator.py).

Raft guarantees progress as long as a majority is up and connected. If every node were repaired, even a
cluster that needs all of its members would pass. Some seeds therefore repair only a quorum, as TigerBeetle's
simulator does, and leave each of the other nodes in one of these states:

    down, paused        stopped permanently, or hung.
    cut_off             isolated from all other nodes.
    mute                receives messages, but none that it sends arrive.
    deaf                sends messages, but receives none: it keeps requesting votes (known bug 24, 25 c).
    few_links           connected to too few nodes to form a majority (known bug 25 a).
    slow                has a disk fifty times slower, but is connected and must still catch up.
    stalled             has a disk that never responds, and so must not lead (known bug 31).

Nodes that can still request votes are harmless only with pre-vote and check-quorum. Without both, Raft
guarantees nothing (dissertation 6.4.2 and 9.6), so such nodes are cut off instead.

No fault persists if the membership may change: a change requested earlier could still take effect, and
give the quorum to the broken nodes.
"""

from collections.abc import Collection
from dataclasses import dataclass, field
from random import Random

from raft.core.types import NodeId
from raft.testing.faults.partitions import Link, isolating_links
from raft.testing.nodes.node import SimNode
from raft.testing.world.clock import TICK
from raft.testing.world.interface import World

NEED_PRE_VOTE = ("deaf", "few_links", "stalled")

SLOW_DISK_FACTOR = 50

FOREVER = 1_000_000 * TICK


@dataclass(slots=True)
class LastingFaults:
    """The nodes and links that stay faulty in the liveness phase."""

    kinds: dict[NodeId, str] = field(default_factory=dict)
    links: list[Link] = field(default_factory=list)

    @property
    def still_broken(self) -> frozenset[NodeId]:
        """The nodes that are exempt from the liveness checks."""
        return frozenset(node_id for node_id, kind in self.kinds.items() if kind != "slow")


def draw_lasting_faults(world: World, random: Random) -> LastingFaults:
    """Choose which nodes stay faulty, and in what way. A quorum always remains healthy."""
    lasting = LastingFaults()
    profile, membership = world.profile, world.cluster.configurations.newest
    kinds = profile.environment.lasting
    if not kinds or not profile.membership.is_fixed:
        return lasting
    if any(record.is_recovering for record in world.cluster.nodes.values()):
        # The recovering member does not count towards a quorum, which may need all the others.
        return lasting
    voters = sorted(membership.voters)
    minority = (len(voters) - 1) // 2
    victims = random.sample(voters, random.randrange(1, minority + 1)) if minority else []
    if not victims or not world.cluster.may_remove(victims):
        # The victims may hold the only copy of a state that the others lost.
        return lasting
    resists_disruption = profile.core.pre_vote and profile.core.check_quorum
    for node_id in victims:
        kind = random.choice(kinds)
        if kind in NEED_PRE_VOTE and not resists_disruption:
            kind = "cut_off"
        lasting.kinds[node_id] = kind
    for node_id in victims:
        lasting.links += _links(node_id, lasting.kinds[node_id], victims, voters, random)
    return lasting


def _links(
    node_id: NodeId, kind: str, broken: Collection[NodeId], ids: list[NodeId], random: Random
) -> list[Link]:
    """Return the links that are cut forever because `node_id` has a fault of this kind."""
    others = [other for other in ids if other != node_id]
    if kind == "cut_off":
        return isolating_links(node_id, ids)
    if kind == "mute":
        return [(node_id, other) for other in others]
    if kind == "deaf":
        return [(other, node_id) for other in others]
    if kind == "few_links":
        # The node and its remaining neighbours fall short of a majority.
        healthy = [other for other in others if other not in broken]
        kept = random.sample(healthy, random.randrange(len(ids) // 2))
        return [link for link in isolating_links(node_id, ids) if not set(link) & set(kept)]
    return []


def break_node(node: SimNode, kind: str) -> None:
    """Give `node` a permanent fault. The network cuts its links separately."""
    if kind == "down" or (kind == "paused" and not node.up):
        node.crash(power_cut=False)
    elif kind == "paused":
        node.pause()
    elif kind == "slow":
        node.slow_disk_factor = SLOW_DISK_FACTOR
    elif kind == "stalled":
        node.stalled_until = FOREVER
