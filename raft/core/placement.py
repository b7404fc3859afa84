"""Leader placement: which member should lead, by its priority, its speed and the ack policy.

Each member has a *priority*, a label in the configuration. A member that is much slower than a majority
counts as priority 0 (`Speed`). The leader transfers leadership to a voter with a higher priority than its
own, once that voter has been *fit* for a hold time: it responds, keeps up with the log, has applied it, and
reaches a majority (links.py).

The ack policy takes precedence over priorities. If some voter could meet it as leader, the voters that could
not are unfit, and a leader that cannot meet it steps aside regardless of priority (acks/reachability.py).

    situation                                   hold time, in election timeouts
    the leader cannot meet the ack policy       3
    the leader has priority 0 or is slow        1
    the leader has any other priority           10
    the leader has chosen this voter before     30, doubled with each further transfer

The last row keeps leadership from flapping, whatever the cause: a member that keeps crashing, a transfer that
keeps failing, or a load that slows down whichever member leads. Writes may fail while the ack policy is
unmet, so a transfer made for the policy backs off only after earlier transfers made for the same reason.
After an operator has moved the leader, priorities are ignored for `OPERATOR_HOLD`.

A member with priority 0 also campaigns later than the others. It can still be elected, because it may have
the only surviving copy of a committed entry. None of this module's state is persisted.
"""

from collections import Counter
from collections.abc import Iterable, Mapping
from enum import IntEnum
from typing import Final

from raft.core.config import Config
from raft.core.types import Labels, Membership, NodeId

PRIORITY_LABEL: Final = "leader-priority"
DEFAULT_PRIORITY: Final = 1

SLOW_FACTOR: Final = 4
"""A member is slow if its log writes take over a tick, and this many times as long as a majority's."""

# In election timeouts:
SLOW_AFTER: Final = 3
"""How long a member must be slow before it loses its priority."""
URGENT_HOLD: Final = 1
ACK_POLICY_HOLD: Final = 3
"""Allows for a restarting member, which may connect to another voter before it connects to the leader."""
HOLD: Final = 10
REPEATED_HOLD: Final = 30
HOLD_MAX: Final = 1800
OPERATOR_HOLD: Final = 300
BACKOFF_RESET: Final = 2 * HOLD_MAX
"""Hold times return to their initial values after this long without a transfer."""


class LeaderReason(IntEnum):
    """Why the leader of a term was elected. On the wire: never renumber."""

    UNKNOWN = 0
    """The leader has not reported a reason yet."""
    START = 1
    TIMEOUT = 2
    GONE = 3
    REQUESTED = 4
    STOPPING = 5
    REMOVED = 6
    STALLED = 7
    SLOW = 8
    PRIORITY = 9
    ACK_POLICY = 10
    STATE_LOST = 11

    @classmethod
    def _missing_(cls, value: object) -> LeaderReason:
        return cls.UNKNOWN  # a reason that a later release has added

    @property
    def explanation(self) -> str:
        return _EXPLANATIONS[self]


_EXPLANATIONS: Final = {
    LeaderReason.UNKNOWN: "",
    LeaderReason.START: "it found no leader when it started",
    LeaderReason.TIMEOUT: "it heard from no leader for an election timeout",
    LeaderReason.GONE: "the previous leader's process ended",
    LeaderReason.REQUESTED: "an operator moved the leader",
    LeaderReason.STOPPING: "the previous leader was shutting down",
    LeaderReason.REMOVED: "the previous leader was removed from the voters",
    LeaderReason.STALLED: "the previous leader's disk hung",
    LeaderReason.SLOW: "the previous leader was much slower than the other members",
    LeaderReason.PRIORITY: "it has a higher priority than the previous leader",
    LeaderReason.ACK_POLICY: "the previous leader could not reach the members that the ack policy requires",
    LeaderReason.STATE_LOST: "the previous leader had no usable state",
}


def parse_priority(labels: Labels) -> int | None:
    """Return the priority that a member's labels give it; None if the label is not a number."""
    text = dict(labels).get(PRIORITY_LABEL, str(DEFAULT_PRIORITY))
    return int(text) if text.isdecimal() else None


class Speed:
    """Detects whether this member is much slower than a majority."""

    __slots__ = ("_config", "_slow_ticks", "delay_ms", "quorum_delay_ms")

    def __init__(self, config: Config) -> None:
        self._config = config
        self.delay_ms = 0
        """How long this member's log writes have taken recently, as its driver reports."""
        self.quorum_delay_ms = 0
        """The lowest delay that a quorum achieves, at least 1, as the leader reports; 0 if it is unknown."""
        self._slow_ticks = 0

    @property
    def is_slow(self) -> bool:
        """Whether this member has been slow for `SLOW_AFTER`."""
        return self._slow_ticks >= SLOW_AFTER * self._config.election_timeout_ticks

    def is_slow_delay(self, delay_ms: int) -> bool:
        return delay_ms > self._config.tick_ms and 0 < SLOW_FACTOR * self.quorum_delay_ms <= delay_ms

    def compare(self, membership: Membership, delays_ms: Mapping[NodeId, int]) -> None:
        """At the leader: compute the quorum's delay from the delays that peers have recently reported."""
        known = {**delays_ms, self._config.node_id: self.delay_ms}
        ceiling = max(known.values()) + 1
        margin = membership.quorum_index({member: ceiling - delay for member, delay in known.items()})
        self.quorum_delay_ms = max(ceiling - margin, 1) if margin else 0

    def tick(self) -> None:
        self._slow_ticks = self._slow_ticks + 1 if self.is_slow_delay(self.delay_ms) else 0


class Placement:
    """One member's view of who should lead. It outlives terms, since it remembers earlier transfers."""

    __slots__ = (
        "_config",
        "_fit_ticks",
        "_operator_ticks",
        "_policy_fit_ticks",
        "_policy_transfers",
        "_priorities",
        "_quiet_ticks",
        "_transfers",
        "meets_policy",
        "speed",
    )

    def __init__(self, config: Config, membership: Membership) -> None:
        self._config = config
        self.speed = Speed(config)
        self._transfers: Counter[NodeId] = Counter()
        """For each member, how often we recently transferred to it, or took over because it was slow."""
        self._policy_transfers: Counter[NodeId] = Counter()
        """How many of those transfers were for the ack policy."""
        self._quiet_ticks = 0
        self._fit_ticks: dict[NodeId, int] = {}
        self.meets_policy: Mapping[NodeId, bool] = {}
        """At the leader: whether each voter could meet the ack policy as leader, where known."""
        self._policy_fit_ticks: dict[NodeId, int] = {}
        """How long each fit voter has been able to meet the ack policy while this member has not."""
        self._operator_ticks = 0
        self.reconfigure(membership)

    def reconfigure(self, membership: Membership) -> None:
        priorities = ((member, parse_priority(labels)) for member, labels in membership.labels)
        self._priorities = {member: priority for member, priority in priorities if priority is not None}

    def priority(self, member: NodeId) -> int:
        return self._priorities.get(member, DEFAULT_PRIORITY)

    @property
    def own_priority(self) -> int:
        return 0 if self.speed.is_slow else self.priority(self._config.node_id)

    def tick(self) -> None:
        self.speed.tick()
        self._operator_ticks = max(self._operator_ticks - 1, 0)
        self._quiet_ticks += 1
        if self._quiet_ticks == BACKOFF_RESET * self._config.election_timeout_ticks:
            self._transfers.clear()
            self._policy_transfers.clear()

    def elected(self, reason: LeaderReason) -> None:
        """Begin a term as its leader."""
        self._fit_ticks, self._policy_fit_ticks, self.meets_policy = {}, {}, {}
        is_requested = reason is LeaderReason.REQUESTED
        self._operator_ticks = OPERATOR_HOLD * self._config.election_timeout_ticks if is_requested else 0

    def back_off_from(self, member: NodeId, reason: LeaderReason) -> None:
        """Lengthen and restart the hold time of `member`."""
        self._transfers[member] += 1
        if reason is LeaderReason.ACK_POLICY:
            self._policy_transfers[member] += 1
        self._fit_ticks.pop(member, None)
        self._policy_fit_ticks.pop(member, None)
        self._quiet_ticks = 0

    def may_yield_to(self, voters: Iterable[NodeId]) -> bool:
        """Whether priority or speed may soon make this leader hand over to one of `voters`."""
        own = 0 if self.speed.is_slow_delay(self.speed.delay_ms) else self.own_priority
        return any(self.priority(voter) > own for voter in voters)

    def successors(self, fit: list[NodeId]) -> tuple[list[NodeId], LeaderReason]:
        """Given the other voters that are `fit`, return those that should replace this leader, and why.
        Called once per tick."""
        meets = self.meets_policy
        if any(meets.values()):
            fit = [member for member in fit if meets.get(member, True)]
        satisfying = (
            [] if meets.get(self._config.node_id, True) else [voter for voter in fit if meets.get(voter)]
        )
        self._fit_ticks = {member: self._fit_ticks.get(member, 0) + 1 for member in fit}
        self._policy_fit_ticks = {member: self._policy_fit_ticks.get(member, 0) + 1 for member in satisfying}
        if due := self._eligible(self._policy_fit_ticks, ACK_POLICY_HOLD, self._policy_transfers):
            return due, LeaderReason.ACK_POLICY
        own, is_slow = self.own_priority, self.speed.is_slow
        if is_slow or not self._operator_ticks:
            held = self._eligible(self._fit_ticks, HOLD if own else URGENT_HOLD, self._transfers)
            due = [member for member in held if self.priority(member) > own]
        return due, LeaderReason.SLOW if is_slow else LeaderReason.PRIORITY

    def _eligible(
        self, ticks: Mapping[NodeId, int], first_hold: int, transfers: Counter[NodeId]
    ) -> list[NodeId]:
        """Return the members whose `ticks` have reached their hold time."""
        timeout_ticks = self._config.election_timeout_ticks
        return [
            member
            for member in ticks
            if ticks[member] >= _hold(first_hold, transfers[member]) * timeout_ticks
        ]


def _hold(first_hold: int, transfers: int) -> int:
    return min(REPEATED_HOLD << transfers - 1, HOLD_MAX) if transfers else first_hold
