"""Partition topologies ("shapes"): the patterns of links to cut.

A complete partition into two halves is the easy case: each member reaches all of its half, and one half has
no majority. Real outages come from partitions that every member sees differently: a partial partition, in
which a member reaches only some nodes that all reach each other (Cloudflare, 2020-11-02: 6 h 33 min, from one
switch; known bug 25), an asymmetric link, or a flapping link.

A shape is a list of cut links, each one-way. A plan is a shape that changes over time: FoundationDB's
"swizzle-clog" (clog some members one by one, unclog them in another order) finds bugs that no single cut
does.
"""

from collections.abc import Callable, Sequence
from itertools import combinations, pairwise
from random import Random

from raft.core.types import NodeId

Link = tuple[NodeId, NodeId]
"""A one-way link: (source, target)."""

type Plan = list[tuple[float, list[Link]]]
"""A sequence of phases: the share of the plan's duration, and the links to cut."""


def isolating_links(member: NodeId, ids: Sequence[NodeId]) -> list[Link]:
    return [link for other in ids if other != member for link in ((member, other), (other, member))]


def links_except(kept: set[frozenset[NodeId]], ids: Sequence[NodeId]) -> list[Link]:
    """Return every link except those between the pairs in `kept`."""
    return [(a, b) for a in ids for b in ids if a != b and frozenset((a, b)) not in kept]


def chain(ids: Sequence[NodeId], random: Random) -> list[Link]:
    """Link each member only to its two neighbours, in random order (known bug 25 b)."""
    order = random.sample(ids, len(ids))
    return links_except({frozenset(pair) for pair in pairwise(order)}, ids)


def ring(ids: Sequence[NodeId], random: Random) -> list[Link]:
    order = random.sample(ids, len(ids))
    return links_except({frozenset(pair) for pair in zip(order, order[1:] + order[:1], strict=True)}, ids)


def bridge(ids: Sequence[NodeId], random: Random) -> list[Link]:
    """Form two disconnected groups, with one member linked to both."""
    order = random.sample(ids, len(ids))
    middle, others = order[0], order[1:]
    group = set(others[: len(others) // 2])
    return [(a, b) for a in ids for b in ids if middle not in (a, b) and (a in group) != (b in group)]


def partial(ids: Sequence[NodeId], random: Random) -> list[Link]:
    """Form a fully connected majority, and link every other member to just one member of that majority (known
    bug 25 a)."""
    order = random.sample(ids, len(ids))
    majority = order[: len(order) // 2 + 1]
    kept = {frozenset(pair) for pair in combinations(majority, 2)}
    for number, other in enumerate(order[len(majority) :]):
        # Use a different majority member each time, while there are enough.
        kept.add(frozenset((other, majority[-1 - number % len(majority)])))
    return links_except(kept, ids)


def asymmetric(ids: Sequence[NodeId], random: Random) -> list[Link]:
    """Cut one direction of the link between some pairs of members."""
    share = random.uniform(0.3, 1.0)
    return [random.choice((pair, pair[::-1])) for pair in combinations(ids, 2) if random.random() < share]


SHAPES: dict[str, Callable[[Sequence[NodeId], Random], list[Link]]] = {
    "chain": chain,
    "ring": ring,
    "bridge": bridge,
    "partial": partial,
    "asymmetric": asymmetric,
}
"""Shapes that do not depend on the leader. The others are in injector.py."""

FLAPS_MAX = 12


def flapping(ids: Sequence[NodeId], random: Random) -> Plan:
    """Repeatedly cut and heal the same links, sometimes faster than an election."""
    shape = random.choice(sorted(SHAPES))
    links = SHAPES[shape](ids, random)
    if random.random() < 0.5:
        links = isolating_links(random.choice(ids), ids)
    flaps = random.randrange(2, FLAPS_MAX)
    return [(random.random() / flaps, links if turn % 2 == 0 else []) for turn in range(2 * flaps)]


def swizzle(ids: Sequence[NodeId], random: Random) -> Plan:
    """Isolate some members one by one, and reconnect them in a different order."""
    group = random.sample(ids, random.randrange(1, len(ids) + 1))
    plan: Plan = []
    clogged: list[NodeId] = []
    for member in group:
        clogged.append(member)
        plan.append((random.random() / len(group), _clog(clogged, ids)))
    for member in random.sample(group, len(group)):
        clogged.remove(member)
        plan.append((random.random() / len(group), _clog(clogged, ids)))
    return plan


def _clog(members: Sequence[NodeId], ids: Sequence[NodeId]) -> list[Link]:
    return sorted({link for member in members for link in isolating_links(member, ids)})


PLANS: dict[str, Callable[[Sequence[NodeId], Random], Plan]] = {"flapping": flapping, "swizzle": swizzle}
