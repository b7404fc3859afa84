"""The invariants that must hold after every step of every run, one per function. Cluster calls them, and
tracks the state that they need.

Section numbers refer to the Raft paper (extended version) unless stated otherwise.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import TYPE_CHECKING

from raft.core.acks.policy import AckView
from raft.core.acks.types import AckState, WaitPoint
from raft.core.changes import is_bookkeeping
from raft.core.errors import InvariantViolation
from raft.core.messages import AppendEntriesReply, RequestVoteReply
from raft.core.ready import MembershipView
from raft.core.types import Entry, EntryKind, HardState, LogIndex, Membership, NodeId, SnapshotMeta, Term
from raft.testing.checkers.configurations import described, majority_value, quorum_value

if TYPE_CHECKING:
    from raft.testing.checkers.cluster import Cluster, NodeRecord


class Violation(InvariantViolation):
    """An invariant does not hold. `invariant` is its name, and `detail` has the numbers."""

    def __init__(self, invariant: str, detail: str) -> None:
        super().__init__(f"{invariant}: {detail}")
        self.invariant = invariant
        self.detail = detail


def election_safety(cluster: Cluster, node_id: NodeId, term: Term) -> None:
    """At most one leader can be elected in a given term (5.2, Figure 3)."""
    other = cluster.leaders.get(term, node_id)
    if other != node_id:
        raise Violation("election_safety", f"term {term} has two leaders, {other} and {node_id}")


def leader_append_only(record: NodeRecord, first: LogIndex, still_leads: Term) -> None:
    """A leader never overwrites or deletes entries in its log (5.3, Figure 3)."""
    if still_leads and record.leader_term == still_leads and first <= record.last_index:
        raise Violation(
            "leader_append_only",
            f"node {record.node_id} leads term {still_leads} and writes at {first}"
            f", overwriting its own log, which ends at {record.last_index}",
        )


def log_has_no_holes(record: NodeRecord, entries: Sequence[Entry]) -> None:
    """Entries continue the log without a gap, and their terms never decrease (5.3)."""
    first = entries[0].index
    if not record.first_index <= first <= record.last_index + 1:
        raise Violation(
            "log_has_no_holes",
            f"node {record.node_id} writes at {first}, but its log ends at {record.last_index}",
        )
    before = record.log[first - 1]
    for entry in entries:
        if entry.index != before.index + 1 or entry.term < before.term:
            raise Violation("log_has_no_holes", f"node {record.node_id}: {entry[:3]} after {before[:3]}")
        before = entry


def log_matching(record: NodeRecord, entry: Entry, before: Term, first_seen: tuple[Entry, Term]) -> None:
    """Two logs that hold an entry of the same index and term are equal up to it (5.3, Figure 3)."""
    if first_seen[0] != entry or first_seen[1] != before:
        raise Violation(
            "log_matching",
            f"node {record.node_id} has {entry[:3]} after an entry of term {before};"
            f" elsewhere it was {first_seen[0][:3]} after one of term {first_seen[1]}"
            + (" with different data" if first_seen[0].data != entry.data else ""),
        )


def leader_completeness(cluster: Cluster, record: NodeRecord, term: Term) -> None:
    """An entry committed in a term is in the log of every leader of a later term (5.4, Figure 3).

    By Log Matching it is enough to check the last such entry.
    """
    index = len(cluster.committed) - 1
    while index and cluster.commit_terms[index] >= term:
        index -= 1
    if index > record.last_index or record.log[index] != cluster.committed[index]:
        raise Violation(
            "leader_completeness",
            f"node {record.node_id} leads term {term} without entry {cluster.committed[index][:2]},"
            f" committed in term {cluster.commit_terms[index]}; its log ends at {record.log[-1][:2]}",
        )


def state_machine_safety(cluster: Cluster, record: NodeRecord, entry: Entry) -> None:
    """No two nodes ever apply different commands at one index, and none applies an uncommitted entry (5.4.3,
    Figure 3)."""
    if entry.index >= len(cluster.committed):
        raise Violation(
            "state_machine_safety",
            f"node {record.node_id} applies {entry[:2]}; the commit index is {len(cluster.committed) - 1}",
        )
    if cluster.committed[entry.index] != entry:
        raise Violation(
            "state_machine_safety",
            f"node {record.node_id} applies {entry[:2]} where {cluster.committed[entry.index][:2]}"
            " is committed",
        )


def committed_logs_agree(cluster: Cluster, record: NodeRecord, entry: Entry) -> None:
    """Two nodes never commit different entries at one index (5.4.3)."""
    committed = cluster.committed[entry.index]
    if committed is not entry and committed != entry:
        raise Violation(
            "committed_logs_agree",
            f"node {record.node_id} commits {entry[:2]} where {committed[:2]} was committed",
        )


def commit_never_falls(record: NodeRecord, commit_index: LogIndex) -> None:
    """commitIndex increases monotonically (Figure 2, volatile state; known bug 2)."""
    if commit_index < record.commit_index:
        raise Violation(
            "commit_never_falls",
            f"node {record.node_id} lowers its commit index from {record.commit_index} to {commit_index}",
        )


def commit_is_within_log(record: NodeRecord, commit_index: LogIndex, last: LogIndex) -> None:
    """commitIndex never exceeds the last entry (Figure 2, AppendEntries 5; known bugs 6 and 17)."""
    if commit_index > record.last_index or last != record.last_index:
        raise Violation(
            "commit_is_within_log",
            f"node {record.node_id} commits {commit_index}, but its log ends at {last}"
            f" ({record.last_index} according to its append requests)",
        )


def leader_commits_own_term(record: NodeRecord, commit_index: LogIndex, term: Term) -> None:
    """A leader counts replicas only for entries of its own term (5.4.2, Figure 8; known bug 1)."""
    if record.log[commit_index].term != term:
        raise Violation(
            "leader_commits_own_term",
            f"node {record.node_id} leads term {term} and commits {record.log[commit_index][:2]}",
        )


def majority_keeps_committed(cluster: Cluster) -> None:
    """A committed entry stays durable on a majority forever (5.3, 5.4; known bug 14).

    The majority is taken from the newest committed configuration, since every later quorum overlaps it.
    Stopped nodes count with the contents of their disks.
    """
    membership, last = cluster.configurations.newest, len(cluster.committed) - 1
    match = cluster.durable_match_index
    needed = {membership.voters: last, membership.voters_outgoing: min(cluster.outgoing_index, last)}
    for voters, index in needed.items():
        if voters and majority_value(voters, match) < index:
            raise Violation(
                "majority_keeps_committed",
                f"{index} is committed in {described(membership)}; durable indexes:"
                f" { {voter: match(voter) for voter in sorted(voters)} }",
            )


def commit_by_configuration(
    cluster: Cluster, record: NodeRecord, index: LogIndex, candidates: Sequence[Membership]
) -> None:
    """A committed entry is durable on a quorum of the newest configuration in the leader's log, in both
    halves if it is joint (dissertation 4.1 to 4.3; known bug 43).

    A leader processes several inputs per step, so any configuration in `candidates` may have been the newest.
    """
    match = cluster.durable_match_index
    if all(quorum_value(membership, match) < index for membership in candidates):
        matches = {node_id: match(node_id) for node_id in sorted(candidates[-1].members)}
        raise Violation(
            "commit_by_configuration",
            f"node {record.node_id} commits {index} in {' or '.join(map(described, candidates))};"
            f" durable indexes: {matches}",
        )


def policy_is_met(cluster: Cluster, record: NodeRecord, index: LogIndex) -> None:
    """With `before_apply`, unless the state is DEGRADED, a leader commits a command only if it is durable on
    the members that the policy requires, or if it precedes a new leader's first entry or a membership or
    policy change. (5.3 and 5.4 require less; ADR 0015.)"""
    at = record.configurations.at
    membership = at(index)
    policy = membership.ack.policy
    if policy.wait_point is not WaitPoint.BEFORE_APPLY or membership.ack.state is AckState.DEGRADED:
        return
    while (
        index > record.commit_index
        and record.log[index].kind == EntryKind.MEMBERSHIP
        and is_bookkeeping(at(index - 1), at(index))
    ):
        index -= 1
    entry = record.log[index]
    if index <= record.commit_index or entry.kind != EntryKind.COMMAND:
        return
    if at(index).ack.state is AckState.DEGRADED:  # the policy started recovering only after this command
        return
    required = policy.requirement
    eligible = membership.voters
    if required.counts_learners:
        eligible |= membership.learners | membership.learners_next
    holders = {member for member in sorted(eligible) if cluster.is_durable_on(member, entry)}
    labels = [pair for member, pairs in membership.labels if member in holders for pair in pairs]
    rules_met = [
        labels.count((rule.label, rule.value)) >= rule.count
        if rule.value
        else len({value for name, value in labels if name == rule.label}) >= rule.count
        for rule in required.rules
    ]
    has_replicas = not required.replicas or (
        len(holders - {record.node_id}) >= required.replicas
        and holders & {record.node_id} == eligible & {record.node_id}
    )
    if not has_replicas or not all(rules_met):
        raise Violation(
            "policy_is_met",
            f"node {record.node_id} commits {index} in {described(membership)} under {required};"
            f" {sorted(holders)} have it",
        )


def acks_are_of_this_leader(cluster: Cluster, record: NodeRecord, view: AckView) -> None:
    """A node's view of replication progress is accurate: it counts no acknowledgement from another term, and
    no entry that a member has lost (5.3, matchIndex; fault matrix A5, A10)."""
    leader = cluster.nodes.get(view.leader)
    if view.term != record.term or leader is None or leader.leader_term != view.term:
        return
    for acks in view.members.values():
        index = acks.persisted_index
        if acks.node_id not in cluster.nodes or not index:
            continue
        if cluster.nodes[acks.node_id].term > view.term:
            # The leader was deposed, and its successor may have put another entry there.
            continue
        if index > leader.last_index or not cluster.is_durable_on(acks.node_id, leader.log[index]):
            raise Violation(
                "acks_are_of_this_leader",
                f"node {record.node_id} wrongly believes that node {acks.node_id} has entry {index}"
                f" from leader {view.leader} in term {view.term}",
            )


def votes_only_from_voters(cluster: Cluster, record: NodeRecord, term: Term) -> None:
    """A leader has the votes of a quorum of the newest configuration in its log, in both halves if it is
    joint. No other votes count (5.2; dissertation 4.1 to 4.3; known bug 27)."""
    index = record.last_index
    while index and record.log[index].term >= term:
        index -= 1
    membership = record.configurations.at(index)

    def granted(voter: NodeId) -> int:
        return cluster.votes.get((voter, term)) == record.node_id

    if not quorum_value(membership, granted):
        votes = sorted(voter for voter, of_term in cluster.votes if of_term == term and granted(voter))
        raise Violation(
            "votes_only_from_voters",
            f"node {record.node_id} leads term {term} with votes from {votes} in {described(membership)}",
        )


def one_change_at_a_time(record: NodeRecord, entry: Entry) -> None:
    """A leader changes the membership only when the previous change and an entry of its own term are
    committed. Changes of voters go through a joint configuration, and a removed id never returns. Only an ack
    state change may skip the wait for the previous change, and no change has to wait for bookkeeping
    (dissertation 4.1, 4.3, and its errata on the single-server change; known bugs 41 and 47)."""
    history = record.configurations
    index = history.index_at(entry.index - 1)
    before, after = history.at(index), history.at(entry.index)
    problem = None
    is_state = after.ack.state is not before.ack.state and replace(after, ack=before.ack) == before
    need_not_wait = (is_state and after.ack.policy == before.ack.policy) or is_bookkeeping(
        history.at(record.commit_index), before
    )
    if index > record.commit_index and not need_not_wait:
        problem = "is not committed"
    elif record.log[record.commit_index].term != entry.term:
        problem = "is in effect, but there is no committed entry of this term"
    elif (
        before.is_joint
        and not is_state
        and (
            after.is_joint
            or after.voters != before.voters
            or after.learners != before.learners | before.learners_next
        )
    ):
        problem = "is joint, and must be left first"
    elif (
        not before.is_joint
        and not is_state
        and after.voters_outgoing != (before.voters if after.voters != before.voters else frozenset())
    ):
        problem = "has different voters, and no matching joint configuration follows"
    elif not before.members - after.members <= set(after.removed) or not set(before.removed) <= set(
        after.removed
    ):
        problem = "has ids that the new one neither keeps nor lists as removed"
    if problem or after.members & set(before.removed):
        raise Violation(
            "one_change_at_a_time",
            f"node {record.node_id} appends {described(after)} at {entry[:2]}; {described(before)} at {index}"
            f" {problem or 'removed one of these members'}; the commit index is {record.commit_index}",
        )


def newest_configuration_counts(record: NodeRecord, view: MembershipView) -> None:
    """Each node uses the newest configuration in its log, committed or not, and reverts if that entry is
    overwritten (dissertation 4.1; known bug 42). The configuration that it reports as committed is
    committed."""
    history = record.configurations
    for actual, expected in (
        (view.effective, history.newest),
        (view.committed, history.at(record.commit_index)),
    ):
        if actual != expected:
            raise Violation(
                "newest_configuration_counts",
                f"node {record.node_id} reports membership {described(actual)}, but its log (last index"
                f" {record.last_index}, commit index {record.commit_index}) gives {described(expected)}",
            )


def configuration_survives_restart(record: NodeRecord, actual: Membership) -> None:
    """A node starts in the newest configuration of its log, even if it is joint or its entry was compacted
    (dissertation 4.1; section 7; known bug 21)."""
    expected = record.configurations.newest
    if actual != expected:
        raise Violation(
            "configuration_survives_restart",
            f"node {record.node_id} starts with {described(actual)}, but its log gives {described(expected)}",
        )


def snapshot_has_its_configuration(cluster: Cluster, record: NodeRecord, meta: SnapshotMeta) -> None:
    """A snapshot has the configuration in effect at its last entry, not a newer one (section 7;
    dissertation 5.1; known bug 22)."""
    expected = cluster.configurations.at(meta.index)
    if meta.membership != expected:
        raise Violation(
            "snapshot_has_its_configuration",
            f"node {record.node_id} is offered a snapshot at {meta.index} with {described(meta.membership)};"
            f" expected {described(expected)}",
        )


def one_vote_a_term(cluster: Cluster, voter: NodeId, term: Term, candidate: NodeId) -> None:
    """A node votes for at most one candidate in a term, even across crashes (5.2; known bugs 11 and 12). A
    leader counts as having voted for itself."""
    before = cluster.votes.get((voter, term), candidate)
    if before != candidate:
        raise Violation(
            "one_vote_a_term",
            f"node {voter} votes for {candidate} in term {term}, but already voted for {before}",
        )


def vote_is_durable(record: NodeRecord, reply: RequestVoteReply) -> None:
    """A node stores its vote before it sends it (Figure 2, persistent state; known bug 11)."""
    stored = record.hard_state
    if stored.term < reply.term or (stored.term == reply.term and stored.voted_for != reply.to):
        raise Violation(
            "vote_is_durable",
            f"node {record.node_id} votes for {reply.to} in term {reply.term};"
            f" its disk has term {stored.term} and a vote for {stored.voted_for}",
        )


def acknowledged_entries_are_durable(record: NodeRecord, reply: AppendEntriesReply) -> None:
    """A node stores entries before it acknowledges them (Figure 2; known bug 14).

    Once a later term is stored, the reply is void: its receiver is deposed, or soon will be.
    """
    if record.hard_state.term > reply.term:
        return
    if reply.match_index >= len(record.durable):
        raise Violation(
            "acknowledged_entries_are_durable",
            f"node {record.node_id} acknowledges {reply.match_index} to {reply.to};"
            f" its durable log ends at {len(record.durable) - 1}",
        )


def term_never_falls(record: NodeRecord, term: Term) -> None:
    """currentTerm increases monotonically (Figure 2, persistent state)."""
    if term < record.term:
        raise Violation(
            "term_never_falls", f"node {record.node_id} lowers its term from {record.term} to {term}"
        )


def stored_term_never_falls(record: NodeRecord, hard_state: HardState) -> None:
    """The stored term never decreases, and a vote never changes within a term (Figure 2)."""
    before = record.hard_state
    if hard_state.term < before.term or (
        hard_state.term == before.term and before.voted_for not in (0, hard_state.voted_for)
    ):
        raise Violation("stored_term_never_falls", f"node {record.node_id}: {hard_state} overwrites {before}")


def synced_state_survives(
    cluster: Cluster,
    record: NodeRecord,
    actual: Sequence[Entry],
    first_index: LogIndex,
    hard_state: HardState,
) -> None:
    """Everything that was synced survives a crash (Figure 2, persistent state; known bug 14).

    Any prefix of the unconfirmed writes may also survive, each write in full. A node must therefore find
    exactly the durable data plus such a prefix. An overwritten tail may have lower terms than before, because
    a leader may hold older entries at those indexes than a deposed leader did. The log starts at its previous
    first index, or where a compaction or snapshot among these writes moved it.
    """
    log, state = list(record.durable), record.hard_state
    first_low, first_high = record.first_index, max(record.first_index, record.compacting_through + 1)
    added = 0
    while log != actual or state[:2] != hard_state[:2] or not first_low <= first_index <= first_high:
        if added == len(record.pending):
            raise Violation(
                "synced_state_survives",
                f"node {record.node_id} restarts with {hard_state} and a log from {first_index} to"
                f" {actual[-1][:2]}, but had synced {record.hard_state} and a log from {record.first_index}"
                f" to {record.durable[-1][:2]}; none of the {added} unconfirmed writes explains this",
            )
        append = record.pending[added]
        added += 1
        state = append.hard_state or state
        if append.snapshot is not None:
            log = list(cluster.with_snapshot(log, append.snapshot))
            first_low = first_high = append.snapshot.index + 1
            # The mark is a separate write that precedes the accompanying entries.
            if log == actual and state[:2] == hard_state[:2] and first_index == first_low:
                return
        if append.entries:
            log[append.entries[0].index :] = append.entries


def promises_survive_loss(record: NodeRecord, hard_state: HardState) -> None:
    """A node whose log lost its tail still has its term and vote (Figure 2, persistent state; 5.2)."""
    before = record.hard_state
    if hard_state.term < before.term or (
        hard_state.term == before.term and before.voted_for not in (0, hard_state.voted_for)
    ):
        raise Violation(
            "promises_survive_loss",
            f"node {record.node_id} lost data and restarts with {hard_state}, but had synced {before}",
        )


def recovering_is_remembered(record: NodeRecord, is_recovering: bool) -> None:
    """A node that lost durable data restarts in recovery until it has recorded a full recovery
    (Figure 2, persistent state)."""
    may_have_recovered = any(append.ends_recovery for append in record.pending)
    if record.is_recovering != is_recovering and not (record.is_recovering and may_have_recovered):
        raise Violation(
            "recovering_is_remembered",
            f"node {record.node_id} wrongly starts {'in' if is_recovering else 'outside'} recovery mode",
        )


def recovering_grants_nothing(record: NodeRecord, reply: RequestVoteReply) -> None:
    """A node that lost acknowledged entries grants no votes, because it cannot compare logs
    (5.4.1)."""
    if record.is_recovering:
        raise Violation(
            "recovering_grants_nothing",
            f"node {record.node_id} votes for {reply.to} in term {reply.term} while recovering",
        )


def recovery_is_complete(cluster: Cluster, record: NodeRecord) -> None:
    """A recovered node has every committed entry that it had before the loss, including entries committed
    later: a leader may have counted its acknowledgement (5.4.1)."""
    if record.durable_match < record.promised_match:
        raise Violation(
            "recovery_is_complete",
            f"node {record.node_id} has recovered with the committed log through {record.durable_match};"
            f" before the loss it had {cluster.committed[record.promised_match][:2]}",
        )


def dropped_is_committed(
    cluster: Cluster, record: NodeRecord, first_index: LogIndex, previous_term: Term
) -> None:
    """A log drops only committed entries from its head (section 7, Figure 12)."""
    index = first_index - 1
    if index >= len(cluster.committed) or cluster.committed[index].term != previous_term:
        raise Violation(
            "dropped_is_committed",
            f"node {record.node_id} dropped its log through entry {index} of term {previous_term};"
            f" the committed log has {cluster.committed[min(index, len(cluster.committed) - 1)][:2]}",
        )


def dropped_is_flushed(record: NodeRecord) -> None:
    """A log drops only entries that the durable state covers, so that the two together are complete (section
    7, Figure 12; known bugs 18 and 19)."""
    if record.first_index - 1 > record.state_index and not record.is_state_lost:
        raise Violation(
            "dropped_is_flushed",
            f"the log of node {record.node_id} starts at {record.first_index}, but its state is durable"
            f" only through {record.state_index}",
        )


def flushed_state_survives(record: NodeRecord, index: LogIndex) -> None:
    """State that a flush reported as durable survives a restart (section 7, Figure 12; known bug 18)."""
    if index < record.state_index:
        raise Violation(
            "flushed_state_survives",
            f"node {record.node_id} had flushed through {record.state_index}, but restarts at {index}",
        )


def state_is_within_log(record: NodeRecord, index: LogIndex) -> None:
    """A durable state is never ahead of the durable log, and never diverges from it. Otherwise the next start
    would find no log for the state, or mistake an uncommitted entry for its last applied entry (Figure 2,
    lastApplied; known bug 32)."""
    if index > record.durable_match:
        raise Violation(
            "state_is_within_log",
            f"the state of node {record.node_id} is durable through {index}, but its durable log matches"
            f" the committed log only through {record.durable_match}",
        )


def snapshot_is_committed(cluster: Cluster, record: NodeRecord, meta: SnapshotMeta) -> None:
    """A snapshot ends with a committed entry, and carries that entry's term (section 7, Figure 13)."""
    index, committed = meta.index, cluster.committed
    if not 1 <= index < len(committed) or committed[index].term != meta.term:
        raise Violation(
            "snapshot_is_committed",
            f"node {record.node_id} is offered a snapshot at {index} of term {meta.term};"
            f" the committed log has {committed[min(index, len(committed) - 1)][:2]}",
        )


def restore_goes_forward(record: NodeRecord, index: LogIndex) -> None:
    """A snapshot never moves a running state machine backwards (Figure 13, 6 to 8; known bug 45)."""
    if index <= record.applied_index:
        raise Violation(
            "restore_goes_forward",
            f"node {record.node_id} restores snapshot {index} after applying {record.applied_index}",
        )


def applied_in_order_once(record: NodeRecord, entry: Entry) -> None:
    """A node applies each entry once per process run, in log order (Figure 2, all servers)."""
    if entry.index != record.applied_index + 1:
        raise Violation(
            "applied_in_order_once",
            f"node {record.node_id} applies {entry.index} after {record.applied_index}",
        )
    if entry.index > record.commit_index:
        raise Violation(
            "applied_in_order_once",
            f"node {record.node_id} applies {entry.index}, but its commit index is {record.commit_index}",
        )
