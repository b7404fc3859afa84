"""Environment faults beyond crashes, pauses and simple partitions: stalled disks, slow nodes, clock drift,
and unusual partition topologies, called *shapes* (partitions.py).

These settings are chosen after the rest of the profile (profile.py), so they do not affect seeds without
these faults. Durations are in ticks of half a virtual second: a stall of 0.2 to 60 ticks takes 0.1 to 30 s.
"""

from dataclasses import dataclass, replace
from random import Random

from raft.testing.faults.partitions import PLANS, SHAPES

STALL_TICKS_MIN, STALL_TICKS_MAX = 0.2, 60.0

GARBLE = 0.3
"""The value of `EnvironmentFaults.garble` in seeds that have these faults."""

SPEED_MAX = 2.0
"""Clocks run from 1 / SPEED_MAX to SPEED_MAX times as fast as the others."""

LASTING = ("down", "paused", "cut_off", "deaf", "mute", "few_links", "slow", "stalled")
"""The kinds of permanent fault that a minority of the nodes may be left with. See lasting.py."""


@dataclass(frozen=True, slots=True)
class EnvironmentFaults:
    """The environment faults of one seed. Rates are mean intervals in ticks; 0 disables a fault."""

    stall_ticks: float = 0.0
    stall_ticks_max: float = STALL_TICKS_MAX
    garble: float = 0.0
    """Probability that part of a write is garbled if the power fails during the write."""
    slow_node_ticks: float = 0.0
    """Mean interval between the starts and ends of whole-node slowdowns."""
    speeds: float = 1.0
    """If above 1, each node's clock runs at its own speed, from 1 / `speeds` to `speeds`."""
    shape_ticks: float = 0.0
    """Mean interval between partitions whose topology is picked from `shapes`."""
    shapes: tuple[str, ...] = tuple(sorted((*SHAPES, *PLANS)))
    lasting: tuple[str, ...] = ()
    """The kinds of permanent fault that this seed may use in the liveness phase (simulator.py)."""

    @property
    def is_quiet(self) -> bool:
        """Whether stalls, slowdowns, clock drift and unusual partitions are all disabled."""
        return not (self.stall_ticks or self.slow_node_ticks or self.shape_ticks or self.speeds > 1)


NO_FAULTS = EnvironmentFaults()


def draw_environment(random: Random) -> EnvironmentFaults:
    """Draw a random subset of these faults. No fault is in every seed (swarm testing, as in profile.py)."""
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
    """Draw a clock speed from 1 / `speed_max` to `speed_max`, favouring the extremes."""
    return float(speed_max ** random.choice((-1.0, 1.0, random.uniform(-1, 1))))
