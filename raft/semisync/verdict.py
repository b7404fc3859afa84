"""Decides whether writes that share one ack request still have to wait.

    MET       Enough members have the write.
    LIFTED    Too few have it, but the policy has degraded to a majority. The response reports this.
    UNMET     Too few have it, and the wait has timed out or can no longer succeed.
    UNKNOWN   Like UNMET, but after a leader change. The new leader may not know yet which members have it.

Degrading takes effect once it is committed. It waives the cluster's policy, but never a caller's own request.
An applied entry is in every later leader's log, so a write keeps waiting across leader changes. Only reports
from the newest term's leader count, because an earlier leader may have a different entry at the same index.
"""

from dataclasses import dataclass, replace
from enum import Enum
from typing import Final

from raft.core.acks.policy import AckView, acked_count, combine_requirements, policy_index, unmet_rules
from raft.core.acks.types import (
    AckPolicy,
    AckRequirement,
    AckSettings,
    AckStage,
    AckState,
    LabelRule,
    OnTimeout,
)
from raft.core.types import LogIndex, NodeId, Term
from raft.semisync.requests import AckRequest

INDEX_MAX: Final = (1 << 64) - 1


class Verdict(Enum):
    """The outcome of a write's wait. The module docstring explains the values."""

    MET = "met"
    LIFTED = "lifted"
    UNMET = "unmet"
    UNKNOWN = "unknown"


@dataclass(frozen=True, slots=True)
class Thresholds:
    """The thresholds that decide the verdict for all writes with the same ack request. They are recomputed
    whenever an input changes."""

    request: AckRequest | None
    settings: AckSettings
    term: Term
    """The newest term known here."""
    view: AckView | None
    """The members' progress, or None if the leader of this term has not reported it yet."""
    full: AckRequirement
    """The cluster's and the caller's requirements combined."""
    met_index: LogIndex
    """The index up to which `full` is met."""
    base_index: LogIndex
    """The index up to which the cluster's requirement is met."""
    own_index: LogIndex | None
    """The index up to which the caller's requirement is met, or None if it has none."""
    possible_index: LogIndex | None
    """The index up to which the active members could meet `full`, or None if writes wait regardless."""

    @property
    def policy(self) -> AckPolicy:
        return self.settings.policy

    @property
    def state(self) -> AckState | None:
        return self.settings.state if self.policy.is_on else None

    def of(self, index: LogIndex, term: Term, *, is_overdue: bool) -> Verdict | None:
        """Return the verdict for an applied entry; None if it has to wait."""
        if self.full.is_empty:
            return Verdict.MET
        degrades = self.policy.is_on and self.policy.on_timeout is OnTimeout.DEGRADE
        if index <= self.met_index:
            return Verdict.MET
        cannot_be_met = is_overdue or (self.possible_index is not None and index > self.possible_index)
        is_own_met = self.own_index is None or index <= self.own_index
        if is_own_met and self._is_lifted(cannot_be_met=cannot_be_met):
            return Verdict.LIFTED if degrades else self.failure(term)
        if not cannot_be_met:
            return None
        has_own_requirement = not is_own_met or (
            self.request is not None and self.request.timeout_ms is not None
        )
        if degrades and not has_own_requirement and index > self.base_index:
            # Keep waiting for the leader to commit the entry that degrades the policy. The leader checks only
            # the cluster's requirement, so it appends that entry only if `base_index` is behind too.
            return None
        return self.failure(term)

    def failure(self, term: Term) -> Verdict:
        """Return the verdict for an entry of `term` that can wait no longer."""
        return Verdict.UNKNOWN if term < self.term else Verdict.UNMET

    def acked(self, index: LogIndex) -> int:
        """Return how many other members have the entry at `index`, as far as is known here."""
        return 0 if self.view is None else acked_count(self.full, self.view, index)

    def unmet_rules(self, index: LogIndex) -> tuple[LabelRule, ...]:
        """Return which label rules the entry at `index` does not meet, as far as is known here."""
        return self.full.rules if self.view is None else unmet_rules(self.full, self.view, index)

    def _is_lifted(self, *, cannot_be_met: bool) -> bool:
        # RECOVERING: members are catching up, so it is worth waiting until the timeout, but no longer.
        state = self.state
        return state is AckState.DEGRADED or (state is AckState.RECOVERING and cannot_be_met)


def compute_thresholds(
    request: AckRequest | None,
    settings: AckSettings,
    view: AckView | None,
    term: Term,
    own_id: NodeId,
    applied_index: LogIndex,
) -> Thresholds:
    """Compute the thresholds for writes with `request`.

    `settings` must be committed: an uncommitted policy could be rolled back after releasing a write.
    `applied_index` is the local applied index, which may be ahead of the leader's report.
    """
    base = settings.policy.requirement
    own: AckRequirement | None = None
    full = base
    if request is not None:
        if request.replicas:
            own = AckRequirement(
                request.replicas,
                stage=request.stage or AckStage.PERSISTED,
                counts_learners=base.counts_learners,
            )
            full = combine_requirements(base, own)
        elif request.wants_applied and not base.is_empty:
            own = full = replace(base, stage=AckStage.APPLIED)
    known = view if view is not None and view.term == term else None
    if known is not None and full.stage is AckStage.APPLIED:
        known = _with_applied_index(known, own_id, applied_index)
    if known is None:
        return Thresholds(request, settings, term, None, full, 0, 0, None if own is None else 0, None)
    possible_index = None
    if not settings.policy.wait_no_replica and known.members:
        possible_index = policy_index(full, _best_case_view(known))
    base_index = policy_index(base, known)
    own_index = None if own is None else policy_index(own, known)
    met_index = base_index if full is base else policy_index(full, known)
    return Thresholds(request, settings, term, known, full, met_index, base_index, own_index, possible_index)


def _best_case_view(view: AckView) -> AckView:
    """Return the best case: active members get everything, the others nothing more."""
    best = {
        node_id: member._replace(persisted_index=INDEX_MAX, applied_index=INDEX_MAX)
        if member.is_heard
        else member
        for node_id, member in view.members.items()
    }
    return view._replace(members=best)


def _with_applied_index(view: AckView, own_id: NodeId, applied_index: LogIndex) -> AckView:
    own = view.members.get(own_id)
    if own is None or own.applied_index >= applied_index:
        return view
    return view._replace(members={**view.members, own_id: own._replace(applied_index=applied_index)})
