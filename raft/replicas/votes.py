"""Decides by majority which commands have taken effect. This module does no I/O.

A *vote* here is not an election vote, but a voter's record of which commands succeeded and which failed
(outcomes.py). The record is append-only and is saved before it is counted, so a restart with a different
program cannot change it. A command is decided as successful once a majority has the same record up to that
command, and as failed once no majority for success is possible. Decisions therefore cannot conflict.

If a vote contradicts a decision, it is discarded from that command on and replaced by the decision. The only
other way for a vote to change is `reconcile`, when different outcomes have led to the same state.

A voter that cannot apply commands, because its program is too old or its state is lost, copies the other
voters' votes as far as they are unanimous. The cluster therefore still needs only a running majority, and a
copied vote never breaks a tie.
"""

from collections.abc import Collection, Mapping
from typing import NamedTuple

from raft.core.types import LogIndex, Membership, NodeId
from raft.replicas.outcomes import Outcomes


class Vote(NamedTuple):
    """A member's record of command outcomes, and how much of it is decided."""

    outcomes: Outcomes = Outcomes()
    decided_index: LogIndex = 0
    """The outcomes are known to be decided up to this index."""

    def continued_by(self, outcomes: Outcomes) -> Vote:
        """Return the vote extended by `outcomes`, or unchanged if the two conflict."""
        if outcomes.last_index <= self.outcomes.last_index or self.outcomes.compare(outcomes).different_index:
            return self
        return Vote(self.outcomes.continued_by(outcomes), self.decided_index)


class Electorate:
    """The voters whose votes count.

    After a membership change, a member that missed a decision must not reach a different one with the new
    voters. Until it knows all outcomes up to the change, it requires a majority of the old voters that
    remain, which overlaps every earlier majority. This rule expires after `change_ticks`, since some of those
    voters may be down permanently.
    """

    def __init__(self, membership: Membership, change_ticks: int) -> None:
        self._latest = self.membership = membership
        self._change_ticks = change_ticks
        self._change_index: LogIndex = 0
        self._end_ticks = 0

    @property
    def is_changing(self) -> bool:
        return self._change_index > 0

    def update(self, latest: Membership, commit_index: LogIndex, decided_index: LogIndex, ticks: int) -> None:
        if (latest.voters, latest.voters_outgoing) != (self._latest.voters, self._latest.voters_outgoing):
            remaining = self.membership.voters & (latest.voters | latest.voters_outgoing)
            self.membership = Membership(voters=remaining) if remaining else latest
            self._latest, self._change_index = latest, commit_index
            self._end_ticks = ticks + self._change_ticks
        if decided_index >= self._change_index or ticks >= self._end_ticks:
            self.membership, self._change_index = latest, 0

    def count(self, own: Vote, saved: Mapping[NodeId, Outcomes], assenting: Collection[NodeId]) -> Vote:
        """Apply `count_votes` with this electorate. Former voters decide nothing after the change."""
        counted = count_votes(own, saved, assenting, self.membership, breaks_ties=not self.is_changing)
        if self.is_changing:
            return Vote(own.outcomes, max(own.decided_index, min(counted.decided_index, self._change_index)))
        return counted


def follow_decisions(own: Vote, votes: Mapping[NodeId, Vote], membership: Membership) -> Vote:
    """Return `own`, updated with all decisions that the other voters report in `votes`."""
    for other in votes.values():
        decided_index = other.decided_index
        if index := own.outcomes.compare(other.outcomes).different_index:
            records = {node_id: vote.outcomes for node_id, vote in votes.items()}
            majority_index = membership.quorum_index(_agreement_indexes(other.outcomes, records))
            # Two decisions can conflict if voters that cast no vote were counted as agreeing. In that case,
            # give up our own decision only if a majority supports the other.
            decided_index = max(majority_index, decided_index if own.decided_index < index else 0)
            if decided_index >= index:
                kept_index = min(own.decided_index, index - 1)
                own = Vote(own.outcomes.through(kept_index), kept_index)
        if decided_index > own.decided_index:
            decided = other.outcomes.through(decided_index)
            own = own.continued_by(decided)
            own = Vote(own.outcomes, max(own.decided_index, own.outcomes.compare(decided).same_index))
    return own


def copy_unanimous(own: Vote, records: Collection[Outcomes]) -> Vote:
    """Return `own` extended by the outcomes on which all `records` agree."""
    for record in records:
        own = own.continued_by(
            record.through(min(record.compare(peer_record).same_index for peer_record in records))
        )
    return own


def reconcile(own: Vote, other: Outcomes, index: LogIndex) -> Vote:
    """Resolve a conflict between two records that led to the same state at `index`.

    Adopt the outcomes of `other` up to `index` if it lists the first conflicting command as failed. The
    failure wins because any program can replay it.
    """
    first = own.outcomes.compare(other).different_index
    if not 0 < first <= index <= other.last_index:
        return own
    if own.outcomes.failure_count(first) > other.failure_count(first):
        return own
    outcomes = own.outcomes.through(first - 1).continued_by(other.through(index)).continued_by(own.outcomes)
    return Vote(outcomes, min(own.decided_index, first - 1))


def count_votes(
    own: Vote,
    saved: Mapping[NodeId, Outcomes],
    assenting: Collection[NodeId],
    membership: Membership,
    *,
    breaks_ties: bool = True,
) -> Vote:
    """Return `own` with its decided index advanced according to the voters' `saved` records. `assenting`
    voters run another kind of state machine and cast no votes, so they count as agreeing."""
    support = _agreement_indexes(own.outcomes, saved) | dict.fromkeys(assenting, own.outcomes.last_index)
    index = max(own.decided_index, membership.quorum_index(support))
    if breaks_ties and own.outcomes.has_failed(index + 1):
        undecided = (voter for voter in membership.members if support.get(voter, 0) <= index)
        if not membership.has_quorum(undecided):
            index += 1
    return Vote(own.outcomes, index)


def _agreement_indexes(outcomes: Outcomes, records: Mapping[NodeId, Outcomes]) -> dict[NodeId, LogIndex]:
    return {node_id: outcomes.compare(record).same_index for node_id, record in records.items()}
