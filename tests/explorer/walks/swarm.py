"""What a seed draws before its walk: the cluster, the kinds of events, and how often each occurs.

Each walk leaves out about half of the features, and has much of a few. That reaches more states than an
even mix, in which the features get in each other's way (Groce et al., "Swarm Testing", ISSTA 2012).
"""

from random import Random
from typing import NamedTuple

from tests.explorer.member import Setup
from tests.explorer.policies import POLICIES

ALWAYS = {"tick": 5, "campaign": 1, "write": 4, "cut": 0.7, "reconnect": 1.5, "catch-up": 1}
"""Events that every walk has, with their weights."""

FEATURES = (
    {"read": 6},
    {"write-many": 2, "busy": 0.3},
    {"write-large": 3},
    {"cut": 2},
    {"cut": 1, "disconnect": 2},
    {"late": 4},
    {"late": 1},
    {"restart": 1.5, "power-cut": 0.5, "restart-holding-votes": 0.2},
    {"slow-disk": 1, "sync": 6},
    {"slow-disk": 2, "sync": 4, "campaign": 2},
    {"slow-apply": 1, "apply": 2},
    {"begin-batch": 2},
    {"lose": 1.2},
    {"copy-disk": 1, "roll-back": 1},
    {"compact": 4, "disconnect": 1},
    {"transfer": 2.5, "stall": 0.2},
    {"add": 1, "remove": 0.7, "replace": 1, "make-learner": 0.7, "enter-joint": 0.7, "leave-joint": 0.5},
    {"require-acks": 0.7},
    {"suspect": 1, "timeout": 0.5, "disconnect": 0.5},
)
"""Events that a walk has together or not at all: those of member.py, and the network's in walk.py."""

OFFERS = {
    "write": 6,
    "read": 5,
    "tick": 1.5,
    "hold": 3,
    "release": 3,
    "reconnect": 1,
    "catch-up": 0.3,
    "late": 1,
}
"""Offers need a cluster that is healthy most of the time, so this theme replaces ALWAYS and FEATURES."""

OFFER_FEATURES = (
    {"slow-disk": 1, "sync": 6},
    {"write-many": 3},
    {"restart": 0.4},
    {"campaign": 0.4},
    {"suspect": 0.4, "disconnect": 0.3},
    {"lose": 0.2},
)

ACK_CHANGES = {"label": 0.7, "set-policy": 0.3, "want-acks": 0.2}

THEMES = (
    {},
    {"write-many": 3, "disconnect": 4, "cut": 2},
    {"lose": 2, "copy-disk": 0.5, "roll-back": 0.5, "late": 6, "tick": 8, "cut": 1, "campaign": 1},
    OFFERS,
)
"""Each walk adds one of these, because some rules need several kinds of events together: probes of a log with
an unacknowledged tail, the end of a recovery, and follower commit."""

LIMITS = {
    "election_timeout_ticks": (3, 5),
    "append_bytes_max": (1, 1, 100, 10_000),
    "inflight_messages_max": (1, 2, 64),
    "uncommitted_bytes_max": (150, 10_000, 10_000),
    "apply_bytes_max": (1, 10_000),
    "apply_inflight_bytes_max": (1, 10_000),
    "recent_bytes_max": (1, 500, 50_000),
}
"""Choices for the core's Config. An entry takes about 40 bytes."""


class Swarm(NamedTuple):
    setup: Setup
    weights: dict[str, float]
    haste: float
    """The probability that an event comes before the next message."""
    ambush: float
    """The probability that a fault follows at once when a member's role, term or commit index changes."""
    focus: float
    """The probability that an event goes to the walk's favourite member, so that several meet there."""
    loss: float
    duplication: float
    reordering: float
    seeks_offers: bool = False
    """Whether callers prefer followers, and faults the members that wait for an offer's commit."""


def draw_swarm(random: Random) -> Swarm:
    if (theme := random.choice(THEMES)) is OFFERS:
        return _draw_for_offers(random)
    weights = _draw_weights(random, ALWAYS, theme, *(one for one in FEATURES if random.random() < 0.5))
    setup = _draw_setup(random, has_spares="add" in weights)
    if setup.defers:
        weights["send-deferred"] = 1
    return Swarm(
        setup,
        weights,
        haste=random.choice((0.05, 0.15, 0.3)),
        ambush=random.choice((0, 0.05, 0.2)),
        focus=random.choice((0, 0.7)),
        loss=random.choice((0, 0.03, 0.15)),
        duplication=random.choice((0, 0.2, 1)),
        reordering=random.choice((0, 0.1, 0.7)),
    )


def _draw_for_offers(random: Random) -> Swarm:
    has_policies = random.random() < 0.5
    rare = {event: weight / 4 for one in random.sample(FEATURES, 3) for event, weight in one.items()}
    features = [one for one in OFFER_FEATURES if random.random() < 0.6] + [ACK_CHANGES] * has_policies
    learners = random.choice(((), (), (), (4,)))
    setup = Setup(
        learners=learners,
        zones=(*random.sample((0, 1, random.randrange(3)), 3), *[1] * len(learners)),
        policy=random.choice((1, 2, *range(1, len(POLICIES)))) if has_policies else 0,
        pre_vote=random.random() < 0.35,
        defers=random.random() < 0.5,
        forwards=True,
        offers=True,
        without_offers=(3,) if random.random() < 0.15 else (),
        options={"election_timeout_ticks": 5, "append_bytes_max": random.choice((1, 10_000, 10_000))},
    )
    return Swarm(
        setup,
        _draw_weights(random, OFFERS, rare, *features, {"send-deferred": setup.defers}),
        haste=random.choice((0.1, 0.2)),
        ambush=random.choice((0.05, 0.15)),
        focus=random.choice((0, 0.7)),
        loss=random.choice((0, 0, 0.02)),
        duplication=random.choice((0.2, 1)),
        reordering=random.choice((0, 0, 0.1)),
        seeks_offers=True,
    )


def _draw_weights(random: Random, *features: dict[str, float]) -> dict[str, float]:
    weights: dict[str, float] = {}
    for feature in features:
        for event, weight in feature.items():
            weights[event] = weights.get(event, 0) + weight * random.choice((0.4, 1, 2.5))
    return weights


def _draw_setup(random: Random, *, has_spares: bool) -> Setup:
    voters = random.choice((1, 2, 3, 3, 3, 4) if has_spares else (2, 3, 3, 3, 3, 4, 5, 5))
    learners = random.choice((0, 0, 1))
    ids = range(1, voters + learners + 2 * has_spares + 1)
    options = {name: random.choice(values) for name, values in LIMITS.items()}
    return Setup(
        voters=tuple(ids[:voters]),
        learners=tuple(ids[voters : voters + learners]),
        spares=tuple(ids[voters + learners :]),
        older=tuple(node_id for node_id in ids if random.random() < 0.15),
        pre_vote=random.random() < 0.4,
        defers=random.random() < 0.5,
        forwards=True,
        offers=random.random() < 0.9,
        without_offers=tuple(node_id for node_id in ids if random.random() < 0.1),
        options=options,
    )
