"""What a seed chooses. Each seed enables only some faults and clients, so that those meet often."""

from __future__ import annotations

import math
from typing import NamedTuple

from kvstore.client.acks import AckRule, AckSettings

DEAD_VOTER_S = 5
THIN_BYTES_PER_S = 500_000


class Settings(NamedTuple):
    voters: int
    zones: str
    """A letter for each member, the voters first."""
    priorities: tuple[int, ...]
    delays_s: dict[str, float]
    """By zone. From one zone to another, a packet takes the sum of both."""
    learners: int = 0
    bytes_per_s: float = math.inf
    """Between two machines in different zones."""
    policy: AckSettings | None = None
    has_users: bool = False
    auto_join: bool = False
    has_target: bool = False
    other_flags: tuple[str, ...] = ()
    faults: tuple[str, ...] = ()
    fault_interval_s: float = math.inf
    is_degraded: bool = False
    """Whether one follower stays down, while the faults strike the other followers."""
    replaces: str = ""
    """What an operator replaces amid the faults: "disk", "machine" or nothing."""
    has_minority_phase: bool = False
    clients: tuple[str, ...] = ()
    rest_s: float = 0.0
    """How long a client rests between two calls, on average."""

    def __str__(self):
        return "\n".join(f"{name}: {value}" for name, value in self._asdict().items())

    @property
    def flags(self):
        target = f"--target-voters={self.voters}", f"--dead-voter-timeout={DEAD_VOTER_S}"
        return self.other_flags + ("--auto-join",) * self.auto_join + target * self.has_target

    @property
    def round_trip_s(self):
        """The longest between two machines, plus 10 ms for a disk and the way to the client."""
        return 2 * sum(sorted(self.delays_s.values())[-2:]) + 0.01


def draw_settings(random, fault_families, clients):
    def chance(share):
        return random.random() < share

    zones = random.choice((*["abc"] * 4, "aab", random.choice(("aabbc", "aabbc", "abcde", "aaabb"))))
    voters, learners = len(zones), int(chance(0.2))
    zones += random.choice(zones) * learners
    required = random.choice(({"replicas": voters - 1}, {"rules": (AckRule("zone", "", 2),)}))
    auto_join = chance(0.55)
    is_degraded = chance(0.25)
    has_target = auto_join and chance(0.7)
    _, network, disk, _ = fault_families
    if is_degraded:
        faults = random.choice((network, disk, disk))
    else:
        faults = [each for family in fault_families for each in random.sample(family, random.choice((1, 3)))]
    return Settings(
        voters=voters,
        learners=learners,
        zones=zones,
        priorities=tuple(random.choices(random.choice(((1,), (1,), (0, 1, 2))), k=len(zones))),
        delays_s={zone: random.choice((0.001, 0.005, 0.015, 0.04)) for zone in zones},
        bytes_per_s=THIN_BYTES_PER_S if chance(0.5) else math.inf,
        policy=AckSettings(**required, **draw_waiting(random)) if chance(0.4) else None,
        has_users=not auto_join and chance(0.8),  # both together need TLS
        auto_join=auto_join,
        has_target=has_target,
        other_flags=(
            f"--log-bytes-max={64 << 10 if chance(0.85) else 64 << 20}",
            f"--log-segment-bytes={64 << 10 if chance(0.8) else 256 << 10}",
            f"--state-flush-bytes={64 << 10 if chance(0.8) else 1 << 20}",
            f"--disk-reserve-bytes={16 << 20}",
            f"--follower-commit={str(chance(0.9)).lower()}",
            f"--auto-compaction-retention={random.choice(('0', '40s'))}",
            f"--heartbeat-interval={random.choice((100, 200, 200, 200))}",
            f"--max-learners={learners + 1}",  # a new machine joins as a learner
            "--corrupt-check-time=10s",
        ),
        faults=tuple(each.__name__ for each in faults),
        fault_interval_s=random.choice((1, 1.5, 3)),
        is_degraded=is_degraded,
        replaces="" if is_degraded else random.choice(("disk", *["machine" * has_target] * 3, "machine")),
        has_minority_phase=chance(0.35),
        clients=tuple(name for name, share in clients.items() if chance(share)),
        rest_s=random.choice((0.05, 0.15, 0.3)),
    )


def draw_waiting(random):
    """Return the settings of an ack policy that say how writes wait."""
    return {
        "wait_point": random.choice(("after_apply", "before_apply")),
        "on_timeout": random.choice(("fail", "degrade")),
        "wait_timeout_ms": random.choice((1000, 3000)),
        "recover_hold_ms": random.choice((500, 2000)),
    }
