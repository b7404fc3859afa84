"""The measurement plan of `quorumlog bench`: its steps and their order.

A round starts each cluster in turn, runs every step on it, and removes it. Every round has new clusters,
so that rounds are independent samples: a reused cluster would carry its leader and its growing store into
every round. Steps that are compared swap places in alternate rounds, so that neither always benefits from the
warmer cache or the smaller store.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final, Literal, NamedTuple, get_args

from kvstore.client import AckSettings

Workload = Literal["put", "get", "semi-sync put", "saga"]
Target = Literal["leader", "followers"]

_ROUND_S: Final = 0.5
_LONG_ROUND_S: Final = 2.0
_LONG_ROUND_BYTES: Final = 1024 * 1024
"""With more than this in flight, a single put may take as long as a short round."""
_BURSTS_MIN: Final = 20
"""The minimum number of bursts per round. Responses that wait for delayed messages arrive in bursts, and at
this count a difference of one burst changes the throughput by 5%."""
_WARMUP_S_MIN: Final = 0.1
_WARMUP_S_MAX: Final = 0.3


class Topology(NamedTuple):
    """The shape of a cluster."""

    nodes: int
    delay_ms: int = 0
    """The delay of one follower's messages, in each direction."""

    def __str__(self) -> str:
        size = "1 node" if self.nodes == 1 else f"{self.nodes} nodes"
        return f"{size} (one {self.delay_ms} ms away)" if self.delay_ms else size


class Step(NamedTuple):
    """One row of the table. It is measured once in each round."""

    topology: Topology
    workload: Workload
    in_flight: int
    target: Target | None = None
    """The nodes that receive the requests, if the leader and the followers are measured separately."""

    def __str__(self) -> str:
        return f"{self.heading}, {self.workload}, {self.in_flight} in flight"

    @property
    def heading(self) -> str:
        """The cluster and the target, by which the rows are grouped."""
        return f"{self.topology} at the {self.target}" if self.target else str(self.topology)

    @property
    def ack_policy(self) -> AckSettings:
        """The step's ack policy. Semi-sync waits for all followers, and fails rather than degrades: a
        degraded policy would be measured as if it were met."""
        replicas = self.topology.nodes - 1 if self.workload == "semi-sync put" else 0
        return AckSettings(replicas=replicas, on_timeout="fail")


@dataclass(frozen=True, slots=True)
class Settings:
    sizes: Sequence[int]
    """The cluster sizes. The first is the baseline for comparisons."""
    in_flight: Sequence[int]
    rounds: int
    duration_s: float
    """The measured time of each step, in all rounds together."""
    value_bytes: int
    timeout_s: float
    """The timeout of a put or get."""
    delay_ms: int = 0
    workloads: Sequence[Workload] = get_args(Workload)
    link_delay_ms: int | None = None
    """The delay of every link, in each direction. Unless it is None, each step has a target."""

    @property
    def network_wait_s(self) -> float:
        """How long a put may wait for delayed messages: one round trip to a distant replica, or two if a
        follower forwards it over delayed links."""
        return (2 * self.delay_ms + 4 * (self.link_delay_ms or 0)) / 1000

    @property
    def shortest_duration_s(self) -> float:
        """The duration below which the delays make the throughput inaccurate."""
        return round(self.rounds * _BURSTS_MIN * self.network_wait_s, 3)

    @property
    def default_duration_s(self) -> float:
        """A duration whose rounds are short, but much longer than a request."""
        round_s = _LONG_ROUND_S if max(self.in_flight) * self.value_bytes > _LONG_ROUND_BYTES else _ROUND_S
        return max(self.rounds * round_s, self.shortest_duration_s)

    @property
    def round_s(self) -> float:
        """The measured time of a step in one round."""
        return self.duration_s / self.rounds

    @property
    def warmup_s(self) -> float:
        """The time under load before each measurement, which is not counted."""
        return max(_WARMUP_S_MIN, min(self.round_s / 5, _WARMUP_S_MAX), 2 * self.network_wait_s)

    @property
    def steps(self) -> list[Step]:
        """The rows of the table. A single node has no follower to delay or to wait for."""
        return [
            Step(Topology(nodes, delay_ms), workload, in_flight, target)
            for nodes in self.sizes
            for delay_ms in sorted({0, self.delay_ms})
            for target in ((None,) if self.link_delay_ms is None else get_args(Target))
            for workload in self.workloads
            if nodes > 1 or not (delay_ms or workload == "semi-sync put")
            for in_flight in self.in_flight
        ]

    @property
    def topologies(self) -> list[Topology]:
        return list(dict.fromkeys(step.topology for step in self.steps))

    @property
    def headings(self) -> list[str]:
        return list(dict.fromkeys(step.heading for step in self.steps))

    def schedule(self, round_index: int) -> dict[Topology, list[int]]:
        """Return a round's clusters in running order, each with the ordered indices of its `steps`.

        The two kinds of put run back to back, since they are compared. Sagas come last, so that their records
        and their cleanup affect no other workload.
        """
        steps, direction = self.steps, -1 if round_index % 2 else 1

        def position(index: int) -> tuple[bool, bool, int, int]:
            step = steps[index]
            return step.workload == "saga", step.workload == "get", step.in_flight, direction * index

        order = sorted(range(len(steps)), key=position)
        return {
            topology: [index for index in order if steps[index].topology == topology]
            for topology in self.topologies[::direction]
        }
