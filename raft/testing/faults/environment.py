"""Faults of machines and networks besides crashes, pauses and plain cuts: hanging disks, slow nodes, wrong
clocks, and partitions of unusual shapes.

They are drawn separately from the rest of a profile (profile.py), and after it, so they do not affect seeds
without them. Lengths are in ticks. A tick is half a virtual second here, so a stall of 0.2 to
60 ticks takes 0.1 to 30 s.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from random import Random

from raft.testing.faults.partitions import PLANS, SHAPES

STALL_TICKS_MIN, STALL_TICKS_MAX = 0.2, 60.0
"""How long a write or a sync hangs."""

GARBLE = 0.3

SPEED_MAX = 2.0
"""Clocks run from 1 / SPEED_MAX to SPEED_MAX times as fast as the others."""

LASTING = ("down", "paused", "cut_off", "deaf", "mute", "few_links", "slow", "stalled")
"""What may still be wrong with some nodes when faults have stopped for a quorum. See lasting.py."""


@dataclass(frozen=True, slots=True)
class EnvironmentFaults:
    """Rates are mean intervals in ticks; 0 switches a fault off."""

    stall_ticks: float = 0.0
    """Mean interval between hanging disks."""
    stall_ticks_max: float = STALL_TICKS_MAX
    garble: float = 0.0
    """Probability that a piece of a write is garbled if the power fails in it."""
    slow_node_ticks: float = 0.0
    """Mean interval between nodes that become slow in everything, or recover from it."""
    speeds: float = 1.0
    """Above 1: each node's clock runs at its own speed, from 1 / `speeds` to `speeds`."""
    shape_ticks: float = 0.0
    """Mean interval between partitions of one of `shapes`."""
    shapes: tuple[str, ...] = tuple(sorted((*SHAPES, *PLANS)))
    lasting: tuple[str, ...] = ()
    """What may stay broken in the liveness phase. If it is empty, nothing does."""

    @property
    def is_quiet(self) -> bool:
        """Whether none of these faults strikes before the liveness phase."""
        return not (self.stall_ticks or self.slow_node_ticks or self.shape_ticks or self.speeds > 1)


NO_FAULTS = EnvironmentFaults()


def draw_environment(random: Random) -> EnvironmentFaults:
    """Draw some kinds of these faults. No kind is in every seed (swarm testing, as in profile.py)."""
    stalls, slow, skewed, shaped = (random.random() < share for share in (0.4, 0.3, 0.4, 0.6))
    shapes = random.sample(NO_FAULTS.shapes, random.choice((1, 2, len(NO_FAULTS.shapes))))
    drawn = EnvironmentFaults(
        stall_ticks=random.choice((10.0, 30.0, 100.0)),
        stall_ticks_max=random.choice((3.0, 15.0, STALL_TICKS_MAX)),
        slow_node_ticks=random.choice((15.0, 40.0)),
        speeds=random.choice((1.1, 1.5, SPEED_MAX)),
        shape_ticks=random.choice((10.0, 30.0, 80.0)),
        shapes=tuple(sorted(shapes)),
        garble=GARBLE,
    )
    return replace(
        drawn,
        stall_ticks=drawn.stall_ticks if stalls else 0.0,
        slow_node_ticks=drawn.slow_node_ticks if slow else 0.0,
        speeds=drawn.speeds if skewed else 1.0,
        shape_ticks=drawn.shape_ticks if shaped else 0.0,
    )


def draw_lasting(random: Random) -> tuple[str, ...]:
    return tuple(sorted(random.sample(LASTING, random.choice((1, 3, len(LASTING))))))


def draw_speed(random: Random, speed_max: float) -> float:
    """Draw the speed of a clock, from 1 / `speed_max` to `speed_max`, and often one of the two."""
    return float(speed_max ** random.choice((-1.0, 1.0, random.uniform(-1, 1))))
