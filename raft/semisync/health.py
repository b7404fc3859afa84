"""Reports whether writes currently meet the ack policy, and which members are responsible if not.

All statuses, alerts and metrics derive from this module. Individual writes are decided in verdict.py.

The policy is met if the *timely* members satisfy it. A member is timely if it responds to the leader, and
acknowledges an entry within the policy's timeout after a majority has it. An idle cluster therefore detects a
missing member, while a distant member that always lags by a few entries raises no alarm.

Every member measures this at each tick, from the leader's reports. Nothing is stored.
"""

import math
from collections import deque
from collections.abc import Mapping, Set
from dataclasses import dataclass, field, replace
from typing import Final

from raft.core.acks.policy import AckView, indexes, judge, next_write, satisfies_policy, unmet_rules
from raft.core.changes import counting
from raft.core.types import LogIndex, NodeId

SAMPLE_TTL_S: Final = 30.0
"""How long a member's last delay remains valid without new writes. A slow member may catch up between writes
even though every write times out."""
SAMPLES_MAX: Final = 1200
"""Per-member limit: one minute of ticks. Only the oldest sample matters, so further samples are skipped."""


@dataclass(frozen=True, slots=True)
class AckHealth:
    """Whether a write that began now would meet the ack policy, as one member sees it."""

    is_met: bool | None = None
    """None if no policy is on, there is no leader, or the leader has yet to hear from a required member."""
    absent: frozenset[NodeId] = frozenset()
    """Members that block the policy because they are unresponsive or have lost data."""
    slow: frozenset[NodeId] = frozenset()
    """Members that block the policy because they exceed its timeout."""
    delays_s: Mapping[NodeId, float] = field(default_factory=dict)
    """For each member, how long after a majority it acknowledges an entry, to within a tick."""


class _Delay:
    """Measures how long after a majority one member acknowledges entries."""

    def __init__(self) -> None:
        self._index: LogIndex = 0
        self._pending: deque[tuple[LogIndex, float]] = deque()
        """Entries that the member lacks, each with the time at which a majority was seen to have it."""
        self._absent_s = -math.inf
        """When the member was last absent."""
        self._last_s = self._last_until_s = 0.0

    def update(self, own_index: LogIndex, majority_index: LogIndex, now_s: float, *, is_heard: bool) -> None:
        pending = self._pending
        if majority_index > self._index and len(pending) < SAMPLES_MAX:
            pending.append((majority_index, now_s))
            self._index = majority_index
        if not is_heard:
            self._absent_s = now_s
        while pending and pending[0][0] <= own_index:
            _, began_s = pending.popleft()
            # An outage's duration does not predict the next write's delay.
            self._last_s = now_s - began_s if began_s > self._absent_s else 0.0
            self._last_until_s = now_s + SAMPLE_TTL_S

    def seconds(self, now_s: float) -> float:
        last_s = self._last_s if now_s < self._last_until_s else 0.0
        return max(last_s, now_s - self._pending[0][1]) if self._pending else last_s


class AckMonitor:
    """Measures the members' delays while a policy is on. The caller supplies the time."""

    def __init__(self) -> None:
        self._delays: dict[NodeId, _Delay] = {}

    def reset(self) -> None:
        self._delays.clear()

    def observe(self, view: AckView, now_s: float) -> None:
        """Take a sample. A view without a leader's report ends all measurements."""
        persisted = {node_id: member.persisted_index for node_id, member in view.members.items()}
        majority_index = view.membership.quorum_index(persisted)
        acked = indexes(view.settings.policy.requirement.stage, view)
        self._delays = {node_id: self._delays.get(node_id) or _Delay() for node_id in acked}
        for node_id, delay in self._delays.items():
            delay.update(acked[node_id], majority_index, now_s, is_heard=view.members[node_id].is_heard)

    def health(self, view: AckView, now_s: float) -> AckHealth:
        policy = view.settings.policy
        if not (policy.is_on and view.members):
            return AckHealth()
        delays_s = {node_id: delay.seconds(now_s) for node_id, delay in self._delays.items()}
        heard = {node_id for node_id, member in view.members.items() if member.is_heard}
        timely = {node_id for node_id in heard if delays_s.get(node_id, 0) * 1000 < policy.wait_timeout_ms}
        if satisfies_policy(timely, view):
            # A new leader counts a member as heard before it has answered.
            answered = {node_id for node_id in timely if view.members[node_id].persisted_index}
            return AckHealth(satisfies_policy(answered, view) or None, delays_s=delays_s)
        needed = _needed_members(timely, view)
        return AckHealth(False, needed - heard, needed & heard, delays_s)


def _needed_members(timely: Set[NodeId], view: AckView) -> frozenset[NodeId]:
    """Return the other members whose acknowledgement would count towards an unmet part of the policy."""
    required, write = view.settings.policy.requirement, next_write(timely, view)
    counted = counting(required, view.membership)
    if not judge(replace(required, rules=()), write, 1).is_met:
        return counted - timely
    labels = dict(view.membership.labels)
    covered = {label for node_id in counted & timely for label in labels.get(node_id, ())}
    return frozenset(
        node_id
        for rule in unmet_rules(required, write, 1)
        for node_id in counted - timely
        for name, value in labels.get(node_id, ())
        if name == rule.label and (value == rule.value if rule.value else (name, value) not in covered)
    )
