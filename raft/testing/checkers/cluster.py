"""The checkers' global view of the cluster, from which all invariants are checked.

Each node is observed from outside: what its core reports, which appends it requested, what its disk
confirmed, what it sent, and what it applied. From these events the checkers maintain their own copies of each
node's log (`log`), its durable part (`durable`), and the committed log. They never rely on a node's report
for anything that they can derive themselves.

The cost of each check is proportional to what changed, so all checks can run after each step. For Log
Matching, for example, no logs are compared. Instead, `entries` records the entry and the preceding term for
each (index, term). If no log ever holds (index, term) with different content or a different predecessor, any
two logs that share an entry are identical up to that entry, by induction.

Compaction. Two invariants ensure that the entries which a node drops are committed and included in its
durable state. The copies here can therefore always start at index 0: entries that a snapshot replaces are
filled in from the committed log. A node counts as having an entry if it is durable in its log or was
legitimately compacted. That remains true if the node loses its state, a separate fault that no log can
repair.

Quorums. The MEMBERSHIP entries of every log are parsed independently (configurations.py), starting from the
initial configuration. This determines the required quorum for each vote and each commit.
"""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field

from raft.core.acks.policy import AckView
from raft.core.messages import AppendEntriesReply, Message, RequestVoteReply
from raft.core.ready import MembershipView, StorageAppend
from raft.core.types import Entry, HardState, LogIndex, Membership, NodeId, SnapshotMeta, Term
from raft.testing.checkers.configurations import ConfigurationHistory
from raft.testing.checkers.invariants import (
    acknowledged_entries_are_durable,
    acks_are_of_this_leader,
    applied_in_order_once,
    commit_by_configuration,
    commit_is_within_log,
    commit_never_falls,
    committed_logs_agree,
    configuration_survives_restart,
    dropped_is_committed,
    dropped_is_flushed,
    election_safety,
    flushed_state_survives,
    leader_append_only,
    leader_commits_own_term,
    leader_completeness,
    log_has_no_holes,
    log_matching,
    majority_keeps_committed,
    newest_configuration_counts,
    one_change_at_a_time,
    one_vote_a_term,
    policy_is_met,
    promises_survive_loss,
    recovering_grants_nothing,
    recovering_is_remembered,
    recovery_is_complete,
    restore_goes_forward,
    snapshot_has_its_configuration,
    snapshot_is_committed,
    state_is_within_log,
    state_machine_safety,
    stored_term_never_falls,
    synced_state_survives,
    term_never_falls,
    vote_is_durable,
    votes_only_from_voters,
)

NO_ENTRY = Entry(0, 0, 0, b"")
"""A sentinel at index 0 of every log copy, so that an index is also a list position."""


@dataclass(slots=True)
class NodeRecord:
    node_id: NodeId
    configurations: ConfigurationHistory
    """The configurations in `log`."""
    log: list[Entry] = field(default_factory=lambda: [NO_ENTRY])
    """All entries that the core requested to append, durable or not."""
    durable: list[Entry] = field(default_factory=lambda: [NO_ENTRY])
    """The entries that a completed sync covers."""
    hard_state: HardState = HardState()
    """The hard state that a completed sync covers."""
    pending: list[StorageAppend] = field(default_factory=list)
    """Requested but unconfirmed appends, in order. Any prefix of them may survive a crash."""
    durable_match: LogIndex = 0
    """The index up to which `durable` equals the committed log."""
    first_index: LogIndex = 1
    """The durable first index. The node has dropped the earlier entries of `log` and `durable`."""
    compacting_through: LogIndex = 0
    """The index up to which a running compaction may drop entries."""
    state_index: LogIndex = 0
    """The index of the durable state."""
    is_state_lost: bool = False
    """Whether the durable state is lost even though the log is compacted."""
    is_state_unusable: bool = False
    """Whether it is unknown which entries the state includes. Such a state cannot be sent to peers."""
    offered_index: LogIndex = 0
    """Index of the newest snapshot received. It is committed, regardless of the sender."""
    up: bool = False
    term: Term = 0
    leader_term: Term = 0
    """The term in which the node was leader at its last step; 0 if it was not."""
    commit_index: LogIndex = 0
    """The commit index since the node's last restart."""
    applied_index: LogIndex = 0
    """The applied index since the node's last restart."""
    last_index_before: LogIndex = 0
    """The last log index as of the previous step."""
    changes: list[Entry] = field(default_factory=list)
    """MEMBERSHIP entries appended in the current step."""
    has_older_disk: bool = False
    """Whether the disk was rolled back, and the newer data is not yet recovered."""
    is_recovering: bool = False
    """Whether the disk lost durable data, and the node has not yet durably recorded a full recovery."""
    is_tail_lost: bool = False
    """Whether the log's tail was lost since the last start. The next start will detect the loss."""
    promised: list[Entry] = field(default_factory=list)
    """The entries that were durable before the loss, and so may have been acknowledged. While the node is
    recovering, it counts as having exactly these. Afterwards it must have all of them that are committed."""
    promised_match: LogIndex = 0
    """The index up to which `promised` equals the committed log."""
    checked_view: tuple[object, ...] = (None, None, None)
    """The last membership view that was checked, to avoid checking it again."""

    @property
    def last_index(self) -> LogIndex:
        return len(self.log) - 1

    def has(self, entry: Entry) -> bool:
        """Return whether the log has `entry`, durably or not."""
        return self.last_index >= entry.index and self.log[entry.index].term == entry.term


class Cluster:
    """Records the actions of all nodes, and checks the invariants.

    `ignored` names invariants that are not checked, so that a test can verify that a planted bug is also
    caught by its consequences.
    """

    def __init__(self, voters: Iterable[NodeId] | Membership, ignored: frozenset[str] = frozenset()) -> None:
        self.initial = voters if isinstance(voters, Membership) else Membership(frozenset(voters))
        """The configuration of every log at index 0."""
        self.nodes: dict[NodeId, NodeRecord] = {}
        for node_id in sorted(self.initial.voters):
            self.join(node_id)
        self.ignored = ignored
        self.leaders: dict[Term, NodeId] = {}
        self.votes: dict[tuple[NodeId, Term], NodeId] = {}
        """The candidate of every vote ever sent, by voter and term."""
        self.entries: dict[tuple[LogIndex, Term], tuple[Entry, Term]] = {}
        """Each (index, term) ever seen in a log: the entry, and the preceding entry's term."""
        self.committed: list[Entry] = [NO_ENTRY]
        self.commit_terms: list[Term] = [0]
        """For each index, the term of the leader that first committed it. These terms never decrease."""
        self.newly_committed: list[Entry] = []
        """Entries committed since this list was last drained, for AnswerChecker."""
        self.configurations = ConfigurationHistory(self.initial)
        """The configurations in the committed log."""
        self.outgoing_index: LogIndex = 0
        """While the newest committed configuration is joint, the index up to which entries needed a majority
        of the outgoing voters. Entries after the one that leaves it need only the incoming voters."""
        self.named: set[NodeId] = set(self.initial.voters)
        """Every node that was ever a member in any log."""
        self.members_recovered = 0
        """The number of times that a member recovered lost data."""
        self.leaving: set[NodeId] = set()
        """Nodes whose removal was requested, successfully or not. Their states must not be relied on."""

    # Events reported by nodes

    def join(self, node_id: NodeId) -> None:
        self.nodes[node_id] = NodeRecord(node_id, ConfigurationHistory(self.initial))

    def recovered(
        self,
        node_id: NodeId,
        hard_state: HardState,
        log: Sequence[Entry],
        first_index: LogIndex = 1,
        previous_term: Term = 0,
        lost_batch: int = 0,
    ) -> None:
        """Record a node's restart from disk. Its log starts at `first_index`, and has lost its tail if
        `lost_batch` is not 0."""
        record = self.nodes[node_id]
        self._run(dropped_is_committed, self, record, first_index, previous_term)
        full_log = [*self.committed[:first_index], *log]
        is_recovering = lost_batch > 0 or record.has_older_disk
        self._run(recovering_is_remembered, record, is_recovering)
        record.is_recovering = is_recovering
        if record.is_tail_lost:
            if not record.has_older_disk:
                self._run(promises_survive_loss, record, hard_state)
            record.is_tail_lost = False
        else:
            self._run(synced_state_survives, self, record, full_log, first_index, hard_state)
        record.log = full_log
        record.durable = list(full_log)
        record.hard_state = hard_state
        record.pending = []
        record.compacting_through = record.offered_index = 0
        record.up, record.term, record.leader_term = True, hard_state.term, 0
        record.commit_index = record.applied_index = 0
        record.durable_match = 0
        record.first_index = first_index
        record.configurations = ConfigurationHistory.of(self.initial, full_log)
        record.last_index_before = record.last_index
        record.changes.clear()
        self._remember_entries(record, first_index)
        self._extend_durable_match(record)
        self._run(dropped_is_flushed, record)
        self._run(majority_keeps_committed, self)

    def restarted(self, node_id: NodeId, view: MembershipView) -> None:
        """Check the membership of a core that was built from the data passed to `recovered`."""
        self._run(configuration_survives_restart, self.nodes[node_id], view.effective)

    def members_reported(self, node_id: NodeId, view: MembershipView) -> None:
        """Check the membership that a core reports at the end of a step."""
        record = self.nodes[node_id]
        history = record.configurations
        current = (view, history.newest, history.at(record.commit_index))
        if any(new is not old for new, old in zip(current, record.checked_view, strict=True)):
            self._run(newest_configuration_counts, record, view)
            record.checked_view = current

    def acks_reported(self, node_id: NodeId, view: AckView) -> None:
        """Check the replication progress that a core reports at the end of a step."""
        self._run(acks_are_of_this_leader, self, self.nodes[node_id], view)

    def crashed(self, node_id: NodeId) -> None:
        record = self.nodes[node_id]
        record.up, record.leader_term = False, 0

    def state_loaded(self, node_id: NodeId, applied_index: LogIndex) -> None:
        """Record the `applied_index` of a state machine that was just loaded."""
        record = self.nodes[node_id]
        self._run(flushed_state_survives, record, applied_index)
        record.applied_index = applied_index
        record.is_state_unusable = False

    def state_unusable(self, node_id: NodeId) -> None:
        """Record that the log lost its tail, so it is unknown which entries the loaded state includes. The
        state must be replaced by a state that is at least as recent."""
        self.nodes[node_id].applied_index -= 1
        self.nodes[node_id].is_state_unusable = True

    def state_flushed(self, node_id: NodeId, index: LogIndex, *, is_installing: bool = False) -> None:
        """Record that the state is durable up to `index`, and no earlier state can reappear. `is_installing`
        means that installing.json exists, so the next startup will reset the log to match this state."""
        record = self.nodes[node_id]
        if not is_installing and index != record.state_index:
            self._run(state_is_within_log, record, index)
        record.state_index, record.is_state_lost = index, False

    def state_lost(self, node_id: NodeId) -> None:
        """Record that the disk lost the state, but not the log."""
        record = self.nodes[node_id]
        record.state_index, record.is_state_lost = 0, record.first_index > 1

    def data_lost(self, node_id: NodeId) -> None:
        """Record that a stopped node lost the tail of its log."""
        record = self.nodes[node_id]
        record.is_recovering = record.is_tail_lost = True
        record.promised, record.promised_match = list(record.durable), record.durable_match

    def disk_replaced(self, node_id: NodeId, state_index: LogIndex, *, is_state_lost: bool) -> None:
        """Record that a stopped node got an older disk, whose state is at `state_index` or already lost. Even
        its term and vote may be lost."""
        self.data_lost(node_id)
        record = self.nodes[node_id]
        record.has_older_disk, record.is_state_lost = True, is_state_lost
        record.state_index = state_index

    def disk_restored(self, record: NodeRecord) -> None:
        """Record that a stopped node got its original disk back. `record` dates from the replacement."""
        self.nodes[record.node_id] = record
        self._extend_durable_match(record)

    def is_recovering(self, node_id: NodeId) -> bool:
        """Return whether the node's disk lost durable data that it has not recovered."""
        return node_id in self.nodes and self.nodes[node_id].is_recovering

    def may_lose_data(self, node_id: NodeId) -> bool:
        """Return whether the cluster could recover if `node_id` lost durable data."""
        membership = self.configurations.newest
        return (
            node_id in membership.voters
            and len(membership.voters) > 2
            and not any(record.is_recovering for record in self.nodes.values())
            and self.may_lose_state(node_id)
        )

    def may_lose_state(self, node_id: NodeId) -> bool:
        """Return whether the cluster could recover if `node_id` lost its state."""
        return self._can_recover({node_id}, self.leaving)

    def may_remove(self, members: Iterable[NodeId]) -> bool:
        """Return whether the members that lost their state can recover without `members`."""
        return self._can_recover(set(), self.leaving | set(members))

    def _can_recover(self, lost: set[NodeId], leaving: set[NodeId]) -> bool:
        """Return whether some member that is not `leaving` has an intact state, and a log that reaches the
        first log index of every member that has lost its state."""
        membership = self.configurations.newest
        lost |= {
            record.node_id
            for record in self.nodes.values()
            if (record.is_state_lost or record.is_state_unusable) and record.node_id not in membership.removed
        }
        if not lost:
            return True
        needed = max(self.nodes[member].first_index for member in lost) - 1
        # A recovering member may find its state ahead of its log at any restart, and then discards the state.
        recovering = {record.node_id for record in self.nodes.values() if record.is_recovering}
        staying = membership.members - lost - leaving - recovering
        return any(member in self.nodes and self.nodes[member].durable_match >= needed for member in staying)

    def state_restored(self, node_id: NodeId, index: LogIndex) -> None:
        """Record that a running machine restored the snapshot at `index`."""
        record = self.nodes[node_id]
        self._run(restore_goes_forward, record, index)
        record.applied_index = index
        record.is_state_unusable = False

    def snapshot_offered(self, node_id: NodeId, meta: SnapshotMeta) -> None:
        """Check a fully received snapshot before it is offered to the core."""
        record = self.nodes[node_id]
        self._run(snapshot_is_committed, self, record, meta)
        self._run(snapshot_has_its_configuration, self, record, meta)
        record.offered_index = meta.index

    def compaction_requested(self, node_id: NodeId, through: LogIndex) -> None:
        """Record that a log is about to drop some or all entries up to `through`."""
        self.nodes[node_id].compacting_through = through

    def compaction_durable(self, node_id: NodeId, first_index: LogIndex) -> None:
        """Record that a log durably dropped all entries before `first_index`."""
        record = self.nodes[node_id]
        record.compacting_through = 0
        record.first_index = first_index
        self._run(dropped_is_committed, self, record, first_index, record.durable[first_index - 1].term)
        self._run(dropped_is_flushed, record)

    def append_requested(self, node_id: NodeId, append: StorageAppend, still_leads: Term) -> None:
        """Record an append from a Ready. `still_leads` is the term that the node now leads, or 0."""
        record = self.nodes[node_id]
        record.pending.append(append)
        if append.snapshot is not None:
            self._run(snapshot_is_committed, self, record, append.snapshot)
            self._run(snapshot_has_its_configuration, self, record, append.snapshot)
            record.log = self.with_snapshot(record.log, append.snapshot)
            record.configurations = ConfigurationHistory.of(self.initial, record.log)
        if append.entries:
            first = append.entries[0].index
            self._run(log_has_no_holes, record, append.entries)
            self._run(leader_append_only, record, first, still_leads)
            del record.log[first:]
            record.log.extend(append.entries)
            record.configurations.cut(first)
            changes = record.configurations.extend(append.entries)
            if changes:
                record.changes += changes
                for membership in record.configurations.since(first):
                    self.named |= membership.members
            self._remember_entries(record, first)

    def append_durable(self, node_id: NodeId, appends: Sequence[StorageAppend]) -> None:
        """Record that `appends` were written and synced, and now survive a power cut."""
        record = self.nodes[node_id]
        del record.pending[: len(appends)]
        for append in appends:
            if append.hard_state is not None:
                self._run(stored_term_never_falls, record, append.hard_state)
                record.hard_state = append.hard_state
            if append.ends_recovery:
                if record.has_older_disk:
                    self._void_forgotten_votes(record)
                record.is_recovering = record.has_older_disk = False
                self.members_recovered += 1
            if append.snapshot is not None:
                record.durable = self.with_snapshot(record.durable, append.snapshot)
                record.durable_match = min(record.durable_match, append.snapshot.index)
                record.first_index = append.snapshot.index + 1
                self._run(dropped_is_flushed, record)
            if append.entries:
                first = append.entries[0].index
                del record.durable[first:]
                record.durable.extend(append.entries)
                record.durable_match = min(record.durable_match, first - 1)
        self._extend_durable_match(record)
        self._run(majority_keeps_committed, self)

    def message_sent(self, message: Message) -> None:
        if isinstance(message, RequestVoteReply):
            if message.granted:
                record = self.nodes[message.sender]
                self._run(vote_is_durable, record, message)
                self._run(recovering_grants_nothing, record, message)
                self._vote(message.sender, message.term, message.to)
        elif isinstance(message, AppendEntriesReply) and not message.rejected:
            self._run(acknowledged_entries_are_durable, self.nodes[message.sender], message)

    def stepped(
        self, node_id: NodeId, term: Term, leads: bool, commit_index: LogIndex, last_index: LogIndex
    ) -> None:
        """Check a node after its core processed its inputs and its Ready was handled."""
        record = self.nodes[node_id]
        led = record.leader_term
        if term != record.term:
            self._run(term_never_falls, record, term)
            record.term = term
        record.leader_term = term if leads else 0
        if leads and led != term:
            self._vote(node_id, term, node_id)
            self._run(election_safety, self, node_id, term)
            self._run(votes_only_from_voters, self, record, term)
            self.leaders[term] = node_id
            self._run(leader_completeness, self, record, term)
        if commit_index != record.commit_index:
            self._commit(record, commit_index, last_index, led, still_leads=leads and led == term)
        for entry in record.changes:
            # Check only entries that the node appended as leader. For other leaders' entries, its commit
            # index may be stale.
            if entry.term in (led, record.leader_term) and record.log[entry.index : entry.index + 1] == [
                entry
            ]:
                self._run(one_change_at_a_time, record, entry)
        record.changes.clear()
        record.last_index_before = record.last_index

    def applied(self, node_id: NodeId, entries: Sequence[Entry]) -> None:
        """Check the entries that a node passed to its state machine."""
        record = self.nodes[node_id]
        for entry in entries:
            self._run(applied_in_order_once, record, entry)
            self._run(state_machine_safety, self, record, entry)
            record.applied_index = entry.index

    def with_snapshot(self, log: list[Entry], meta: SnapshotMeta) -> list[Entry]:
        """Return `log` after the snapshot replaces its prefix (known bug 45). The suffix is kept only if the
        log has the snapshot's last entry."""
        if meta.index < len(log) and log[meta.index].term == meta.term:
            return log
        return self.committed[: meta.index + 1]

    # Bookkeeping

    def _run(self, invariant: Callable[..., None], *arguments: object) -> None:
        if not self.ignored or invariant.__name__ not in self.ignored:
            invariant(*arguments)

    def _vote(self, voter: NodeId, term: Term, candidate: NodeId) -> None:
        self._run(one_vote_a_term, self, voter, term, candidate)
        self.votes.setdefault((voter, term), candidate)

    def _void_forgotten_votes(self, record: NodeRecord) -> None:
        """Discard the later-term votes of a node that recovered from an older disk. Those candidates can no
        longer win (raft/core/recovery.py), so the node may vote again. `votes_only_from_voters` fails if such
        a vote elects a candidate after all."""
        for voter, term in list(self.votes):
            if voter == record.node_id and term > record.hard_state.term:
                del self.votes[voter, term]

    def _remember_entries(self, record: NodeRecord, first: LogIndex) -> None:
        log = record.log
        for index in range(first, len(log)):
            entry, before = log[index], log[index - 1].term
            first_seen = self.entries.setdefault((index, entry.term), (entry, before))
            if first_seen[0] is not entry or first_seen[1] != before:
                self._run(log_matching, record, entry, before, first_seen)

    def _commit(
        self, record: NodeRecord, commit_index: LogIndex, last: LogIndex, led: Term, *, still_leads: bool
    ) -> None:
        self._run(commit_never_falls, record, commit_index)
        self._run(commit_is_within_log, record, commit_index, last)
        if still_leads and commit_index != record.offered_index:
            self._run(leader_commits_own_term, record, commit_index, led)
            self._run(policy_is_met, self, record, commit_index)
        low, record.commit_index = record.commit_index, commit_index
        old_length = len(self.committed)
        for index in range(low + 1, commit_index + 1):
            entry = record.log[index]
            if index < old_length:
                self._run(committed_logs_agree, self, record, entry)
                continue
            self.committed.append(entry)
            self.commit_terms.append(max(led or record.term, self.commit_terms[-1]))
            self.newly_committed.append(entry)
        if len(self.committed) > old_length:
            for other in self.nodes.values():
                self._extend_durable_match(other)
                if other.leader_term > self.commit_terms[-1]:
                    self._run(leader_completeness, self, other, other.leader_term)
        self._commit_configurations(record, old_length, still_leads=still_leads)
        if len(self.committed) > old_length:
            self._run(majority_keeps_committed, self)

    def _commit_configurations(self, record: NodeRecord, old_length: LogIndex, *, still_leads: bool) -> None:
        """Check quorums after a commit. The committed log previously had `old_length` entries."""
        for entry in self.configurations.extend(self.committed[old_length:]):
            membership, before = self.configurations.at(entry.index), self.configurations.at(entry.index - 1)
            if (membership.voters, membership.voters_outgoing) == (before.voters, before.voters_outgoing):
                # The voters are unchanged, so a later configuration may have committed this entry.
                candidates = [membership, *record.configurations.since(entry.index)]
                self._run(commit_by_configuration, self, record, entry.index, candidates)
                continue
            # A change of voters commits under its own quorum, since no other may follow until then.
            self.outgoing_index = entry.index
            self._run(commit_by_configuration, self, record, entry.index, [membership])
        if still_leads and record.commit_index != record.offered_index:
            candidates = record.configurations.since(record.last_index_before)
            self._run(commit_by_configuration, self, record, record.commit_index, candidates)
            if record.configurations.newest_index == self.configurations.newest_index:
                self.outgoing_index = record.commit_index

    def is_durable_on(self, node_id: NodeId, entry: Entry) -> bool:
        """Return whether `entry` is durable on a node. A recovering node counts as having the entries that it
        lost, but not those received since."""
        record = self.nodes.get(node_id)
        if record is None:
            return False
        log = record.promised if record.is_recovering else record.durable
        return entry.index < len(log) and log[entry.index] == entry

    def durable_match_index(self, node_id: NodeId) -> LogIndex:
        """Return the index up to which a node has the committed log durably: 0 if it was never started. A
        recovering node counts as having what it lost, and nothing more."""
        record = self.nodes.get(node_id)
        if record is None:
            return 0
        return record.promised_match if record.is_recovering else record.durable_match

    def _extend_durable_match(self, record: NodeRecord) -> None:
        record.durable_match = self._match(record.durable, record.durable_match)
        if record.promised:
            record.promised_match = self._match(record.promised, record.promised_match)
            if not record.is_recovering:
                self._run(recovery_is_complete, self, record)

    def _match(self, durable: list[Entry], match: LogIndex) -> LogIndex:
        committed = self.committed
        end = min(len(durable), len(committed)) - 1
        while match < end and durable[match + 1] == committed[match + 1]:
            match += 1
        return match
