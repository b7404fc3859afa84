"""What a seed chooses, within the bounds of its load (loads.py)."""

import math
from typing import NamedTuple

from kvstore.client.ack_policy import AckRule, AckSettings
from tests.cluster_simulator.loads import ALL_FAULTS, LOADS, THIN_BYTES_PER_S
from tests.cluster_simulator.world.disk import JOB_S

DEAD_VOTER_S = 5
EXTRA_CLIENTS = ("writer", "bursts", "revisions", "leases", "locks", "sagas", "watches", "leader reads")
"""Some seeds add one of these to their load, so that features still meet."""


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
    client_delays_s: tuple[float, ...] = ()
    """If there are any, each link between a client and a member draws one, whatever their zones."""
    disks_s: tuple[float, ...] = (JOB_S,)
    """How long a job takes on a healthy disk, in ascending order."""
    policy: AckSettings | None = None
    has_users: bool = False
    auto_join: bool = False
    has_target: bool = False
    other_flags: tuple[str, ...] = ()
    load: str = ""
    faults: tuple[str, ...] = ()
    faults_s: float = 0.0
    """The length of their phase."""
    fault_s: tuple[float, float] = (0, 0)
    """The least and the most that one lasts."""
    fault_interval_s: float = math.inf
    is_degraded: bool = False
    """Whether one follower stays down, while the faults strike the other followers."""
    replaces: str = ""
    """What an operator replaces amid the faults: "disk", "machine" or nothing."""
    heals_quietly: bool = False
    """Whether clients stop before the faults end, so that no later write wakes what is still waiting."""
    has_minority_phase: bool = False
    clients: tuple[str, ...] = ()
    rest_s: float = 0.0
    """How long a client rests between two calls, on average."""
    deadlines_s: tuple[int, ...] = ()
    """Those of transactions."""

    def __str__(self):
        return "\n".join(f"{name}: {value}" for name, value in self._asdict().items())

    @property
    def flags(self):
        target = f"--target-voters={self.voters}", f"--dead-voter-timeout={DEAD_VOTER_S}"
        return self.other_flags + ("--auto-join",) * self.auto_join + target * self.has_target

    @property
    def round_trip_s(self):
        """The longest between two machines, plus the slowest disk, and 9 ms for the way to the client."""
        return 2 * sum(sorted(self.delays_s.values())[-2:]) + max(self.disks_s) + 0.009


def draw_settings(random, load, **conditions):
    """`conditions` replace what the load says, in the same form."""
    forms = LOADS[load]
    given = {"faults": ALL_FAULTS} | (random.choice(forms) if isinstance(forms, list) else forms) | conditions

    def draw(name, *usual):
        options = given.pop(name, [*usual])
        return random.choice(options) if isinstance(options, list) else options

    zones = draw("zones", *["abc"] * 5, "aab", random.choice(("aabbc", "aabbc", "abcde", "aaabb")))
    voters, learners = len(zones), draw("learners", 0, 0, 0, 0, 1)
    zones += random.choice(zones) * learners
    delays_s, faults = draw("delays_s", (0.001, 0.005, 0.015, 0.04)), draw("faults")
    delays_s = {zone: random.choice(delays_s) for zone in zones}
    delays_s[max(zones)] = draw("last_delay_s", delays_s[max(zones)])
    auto_join = draw("auto_join", False, False, True)
    settings = Settings(
        load=load,
        voters=voters,
        learners=learners,
        zones=zones,
        priorities=tuple(random.choices(draw("priorities", (1,), (1,), (0, 1, 2)), k=len(zones))),
        delays_s=delays_s,
        client_delays_s=draw("client_delays_s", ()),
        bytes_per_s=draw("bytes_per_s", THIN_BYTES_PER_S, math.inf, math.inf),
        disks_s=draw("disks_s", (JOB_S,)),
        policy=draw_policy(random, zones[:voters]) if draw("has_policy", False, False, True) else None,
        has_users=draw("has_users", False, True) and not auto_join,  # both together need TLS
        auto_join=auto_join,
        has_target=draw("has_target", False) and auto_join,
        other_flags=(
            f"--log-bytes-max={draw('log_bytes_max', *[64 << 10] * 5, 64 << 20)}",
            f"--log-segment-bytes={draw('log_segment_bytes', *[64 << 10] * 4, 256 << 10)}",
            f"--state-flush-bytes={draw('state_flush_bytes', *[64 << 10] * 4, 1 << 20)}",
            f"--disk-reserve-bytes={16 << 20}",
            f"--follower-commit={draw('follower_commit', *['true'] * 9, 'false')}",
            f"--auto-compaction-retention={draw('retention', '0', '40s')}",
            f"--heartbeat-interval={draw('heartbeat_ms', 100, 200, 200, 200)}",
            f"--max-learners={learners + 1}",  # a new machine joins as a learner
            "--corrupt-check-time=10s",
        ),
        faults=tuple(random.sample(faults, min(len(faults), random.choice((2, 3, 5))))),
        faults_s=draw("faults_s", 12),
        fault_s=draw("fault_s", (0, 2), (0, 5), (0, 9)),
        fault_interval_s=draw("fault_interval_s", 1, 1.5, 3),
        is_degraded=draw("is_degraded", *[False] * 5, True),
        replaces=draw("replaces", ""),
        heals_quietly=draw("heals_quietly", False, False, True),
        has_minority_phase=draw("has_minority_phase", False, False, False, True),
        clients=draw("clients") + draw("extra_clients", (), (), (random.choice(EXTRA_CLIENTS),)),
        rest_s=draw("rest_s", 0.1, 0.3),
        deadlines_s=draw("deadlines_s", (1, 2, 3, 5)),
    )
    assert not given, f"no such settings: {given}"
    return settings


def draw_policy(random, zones):
    """Return an ack policy that voters in these zones can meet."""
    rules = (AckRule("zone", "", random.randint(2, len({*zones}))),)
    required = random.choice(({"replicas": len(zones) - 1, "rules": ()}, {"replicas": 0, "rules": rules}))
    return AckSettings(**required, **draw_waiting(random))


def draw_waiting(random):
    """Return the settings of an ack policy that say how writes wait."""
    ways = [("after_apply", "persisted"), ("before_apply", "persisted")] * 2 + [("after_apply", "applied")]
    wait_point, stage = random.choice(ways)
    return {
        "wait_point": wait_point,
        "stage": stage,
        "on_timeout": random.choice(("fail", "degrade")),
        "wait_timeout_ms": random.choice((1000, 3000)),
        "recover_hold_ms": random.choice((500, 2000)),
    }
