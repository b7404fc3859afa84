"""Determines a recovery's effect on revisions and the ack policy, and which acknowledged writes it can lose.

These are pure functions. `force-new-cluster` and the restores print their results, and `doctor` repeats them.
"""

import time
from collections.abc import Mapping, Set
from dataclasses import replace
from typing import Final, NamedTuple

from kvstore.pb.ack_pb2 import Recovery
from kvstore.server.services.ack_status import policy_flags
from kvstore.snapshots.backup import SnapshotSummary
from raft import Membership, NodeId, OnTimeout
from raft.internal import unsatisfiable_reasons

_YEAR_2026_S: Final = 1_767_225_600
_CLOCK_REVISION_MAX: Final = 2**52
"""The highest clock-derived revision, reached in 2168. A float can still represent it exactly."""
BUMP_WITHOUT_CLOCK: Final = 2**30
"""The revision bump that force-new-cluster falls back on if `safe_bump` returns None. A wrong clock must not
block a failover."""


def safe_bump(revision: int, saved_s: float, now_s: float) -> int | None:
    """Return how much to add to `revision` so that it exceeds every revision created since the data was
    saved. Return None if the clock is out of range or not later than `saved_s`.

    The new revision is the number of microseconds since 2026. No cluster writes that fast, so it exceeds the
    revisions of the old cluster and of every earlier recovery, from any backup. No fixed margin is added,
    since that would put the cluster ahead of the clock, and the next recovery could not overtake it. If
    `revision` was already ahead of the clock when it was saved, or `saved_s` is unknown (0), that lead is
    preserved.
    """
    saved, now = (int((unix_s - _YEAR_2026_S) * 1_000_000) for unix_s in (saved_s, now_s))
    bump = now - min(revision, max(saved, 0))
    return bump if bump > 0 and saved <= now <= _CLOCK_REVISION_MAX else None


class Survivor(NamedTuple):
    """The sole surviving member of a cluster, with the last configuration in its log."""

    node_id: NodeId
    membership: Membership
    names: Mapping[NodeId, str]
    has_lost_data: bool = False
    suspended_policy: str = ""
    """The ack policy that an earlier recovery suspended, unless an operator has since set or disabled it."""

    @property
    def has_all_writes(self) -> bool:
        """Whether the survivor has every write that was acknowledged under this configuration."""
        return not self.has_lost_data and self._is_required({self.node_id})

    def recovery(self) -> Recovery:
        ack = self.membership.ack
        policy = policy_flags(ack.policy) or self.suspended_policy
        if ack.policy.is_on:
            text = f"the ack policy is suspended: it was `{policy}`, last known as {ack.state.value}"
        elif policy:
            text = f"the ack policy `{policy}` stays suspended, as it has been since an earlier recovery"
        else:
            text = "the ack policy was off, and stays off"
        return Recovery(policy=policy, report=f"{text}. {self._describe_data_loss()}")

    def _describe_data_loss(self) -> str:
        name, policy = self._name(self.node_id), self.membership.ack.policy
        if self.has_all_writes:
            return (
                f"No acknowledged write is missing: each needed {name}, unless the policy, the labels or the "
                "members were changed while it was cut off"
            )
        if self.has_lost_data:
            reason = f"{name} has lost the end of its log"
        elif policy.is_on and policy.on_timeout is OnTimeout.DEGRADE:
            reason = f"the policy may have degraded without {name} learning of it"
        elif site := self._required_site():
            listed = ", ".join(sorted(map(self._name, site)))
            reason = f"each needed only one of {listed}, and only the newest of their logs has all"
        else:
            reason = f"they did not need {name}"
        return f"Acknowledged writes can be missing: {reason}"

    def _is_required(self, members: Set[NodeId]) -> bool:
        """Return whether no write could be acknowledged without at least one of `members` storing it."""
        old = self.membership
        if not old.has_quorum(old.members - members):
            return True
        others = replace(
            old,
            voters=old.voters - members,
            learners=old.learners - members,
            learners_next=old.learners_next - members,
        )
        policy = old.ack.policy
        # The policy guarantees nothing under a joint configuration, which ends automatically and whose leader
        # may be a member that does not count towards the policy.
        is_enforced = policy.on_timeout is OnTimeout.FAIL and not old.is_joint
        return is_enforced and bool(unsatisfiable_reasons(policy.requirement, others))

    def _required_site(self) -> Set[NodeId]:
        """Return the smallest group of members that share a label with the survivor and together have every
        acknowledged write. The set is empty if there is no such group."""
        labels = dict(self.membership.labels)
        sites = ({i for i in labels if label in labels[i]} for label in labels.get(self.node_id, ()))
        return min(filter(self._is_required, sites), key=len, default=set())

    def _name(self, node_id: NodeId) -> str:
        return self.names.get(node_id) or f"{node_id:x}"


def backup_recovery(summary: SnapshotSummary) -> Recovery:
    """Return the operator's report for restoring a quorumlog backup."""
    header, policy = summary.header, summary.ack_policy
    if policy is None:
        text = "the ack policy is off, and the backup does not say whether there was one"
    elif policy:
        text = f"the ack policy is suspended: it was `{policy}`"
    else:
        text = "the ack policy was off, and stays off"
    return Recovery(
        policy=policy,
        report=f"{text}. Writes that were acknowledged after the backup (revision {header.revision}, "
        f"{time_text(header.time_ms)}) are missing",
    )


def time_text(time_ms: int) -> str:
    """Return the time in a backup's header, in UTC."""
    try:
        return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(time_ms / 1000))
    except OverflowError, ValueError, OSError:
        return f"{time_ms} ms"
