"""The Raft protocol of one member, to be read from top to bottom.

    a message comes in               step, then _step_<role>
    a vote is granted or refused     _step_vote_request; while a leader is heard: _step_higher_term
    a leader is elected              campaign, _count_votes, become_leader; when: election_timer.py
    entries are replicated           Leadership.replicate (leader.py), _step_append
    an entry is committed            Leadership.commit; the driver may hold it back: limit_commits
    a read is confirmed              read_index, _finish_reads
    commands are proposed            propose
    the membership changes           propose_change, _continue_change
    leadership is transferred        transfer_leadership; automatically: placement.py
    a member recovers lost data      disk_rolled_back, become_recovered; the rules are in recovery.py
    time passes                      tick
    work is handed out               ready

Roles
-----
Four roles, each entered by a `become_*`. This is the usual way; `_TRANSITIONS` lists all that are legal:

    follower -> pre_candidate -> candidate -> leader
        ^------------ any role, at a higher term or by a leader's message ------------'

The core is pure and deterministic. It does not await, log, or read a clock; time is ticks, randomness is the
`random` object given, and every effect is a value in `Ready`. So one seed replays a whole run. Whoever calls
it, the asyncio runtime or the simulator, is called its driver here; `ready.py` is the contract with it.

What is durable before what (paper Figure 2, dissertation 10.2.1)
-----------------------------------------------------------------
  * Votes and answers to appends wait in `_replies` until the log writer has synced all that they promise.
    Answers to pre-votes and heartbeats promise nothing and leave at once. (A heartbeat's answer says that no
    higher term had been voted for *until now*, which no crash can undo.)
  * A candidate counts its own vote, and a leader its own entries, only when `append_done` says so.
  * A request for votes waits there too, like an answer, until the term, its own vote and the whole
    log that it refers to are durable. If it left earlier and we crashed, we could come back with a shorter
    log in an older term and campaign in the same term again. Late grants of the first request, given for a
    log that is lost, would elect us without a committed entry (found by the simulator).

After a crash only the log and HardState are left, and nothing else is needed: the next leader's first entry
finds `commit_index` again, and clients retry their reads and proposals.

Who counts
----------
Messages are taken from everyone: a follower may lag behind the configuration of which its leader, or a
candidate, is a member (dissertation 4.2.2). Votes and acknowledgements count only if they come from members.
"""

from __future__ import annotations

import random as random_module
from collections.abc import Sequence

from raft.core.changes import is_bookkeeping, leave_joint
from raft.core.config import Config
from raft.core.configurations import Configurations
from raft.core.election_timer import ElectionTimer
from raft.core.errors import (
    AcksMissing,
    ChangeRefusal,
    ChangeRefused,
    Compacted,
    DropReason,
    InvariantViolation,
    LogsDiverged,
    NotLeader,
    Overloaded,
    ProposalDropped,
    ProposalTooLarge,
    Transferring,
    Unavailable,
)
from raft.core.leader import Leadership
from raft.core.log import RaftLog
from raft.core.membership_codec import decode_membership, encode_membership
from raft.core.messages import (
    AppendEntries,
    AppendEntriesReply,
    ChangeReply,
    ChangeRequest,
    Heartbeat,
    HeartbeatReply,
    Message,
    PreVote,
    PreVoteReply,
    Propose,
    ProposeReply,
    ReadIndex,
    ReadIndexReply,
    RecoveryGoal,
    RequestVote,
    RequestVoteReply,
    TimeoutNow,
)
from raft.core.placement import LeaderReason, Placement
from raft.core.reads import ReadRequests, Waiter
from raft.core.ready import (
    ChangeAnswer,
    DroppedProposal,
    MembershipView,
    Proposed,
    ReadState,
    Ready,
    Role,
    SoftState,
    StorageAppend,
    StorageAppendDone,
    StorageApply,
)
from raft.core.recovery import Recovery
from raft.core.status import Status
from raft.core.types import (
    NO_NODE,
    Entry,
    EntryKind,
    HardState,
    LogIndex,
    LogPosition,
    Membership,
    MembershipChange,
    NodeId,
    SnapshotMeta,
    StoredLog,
    Term,
)

_TRANSITIONS = {
    Role.FOLLOWER: {Role.FOLLOWER, Role.PRE_CANDIDATE, Role.CANDIDATE},
    Role.PRE_CANDIDATE: {Role.FOLLOWER, Role.PRE_CANDIDATE, Role.CANDIDATE},
    Role.CANDIDATE: {Role.FOLLOWER, Role.PRE_CANDIDATE, Role.CANDIDATE, Role.LEADER},
    Role.LEADER: {Role.FOLLOWER},
}

# Plain numbers: an entry's kind is one, and members of an enum are slow to look up.
_NOOP = int(EntryKind.NOOP)
_MEMBERSHIP = int(EntryKind.MEMBERSHIP)

_DROP_REASONS: dict[type[ProposalDropped], DropReason] = {
    ProposalTooLarge: DropReason.TOO_LARGE,
    Transferring: DropReason.TRANSFERRING,
    AcksMissing: DropReason.ACKS_MISSING,
    Overloaded: DropReason.OVERLOADED,
}


class Raft:
    """One member of a Raft group. `ready.py` says how to drive it."""

    # --- State ----------------------------------------------------------------------------------------------

    role = Role.FOLLOWER
    leader: NodeId = NO_NODE
    """The leader of this term, as far as this member knows."""
    leadership: Leadership | None = None
    """What a leader knows of the others and sends to them. None in every other role."""
    _reason: int = LeaderReason.UNKNOWN
    """Why `leader` was elected, as it has said; at a candidate, why it campaigns."""
    _has_had_leader = False
    """Whether this process has ever known a leader."""
    _held_requests: dict[NodeId, RequestVote | PreVote] | None = None
    """Not None while votes are held: the last request of each candidate."""
    _heartbeat_elapsed_ticks = 0
    _is_log_stalled = False
    _last_request_id = 0
    """The request id of the last forwarded batch or change."""
    _snapshot: SnapshotMeta | None = None
    """A snapshot that the next Ready tells the log writer of."""
    _is_rollback_pending = False
    """The driver has yet to make durable that this member was rolled back."""
    _view_changed = False
    """The membership has changed since the last Ready."""

    def __init__(
        self,
        config: Config,
        *,
        log: StoredLog,
        hard_state: HardState,
        membership: Membership,
        applied_index: LogIndex,
        random: random_module.Random,
        is_recovering: bool = False,
    ) -> None:
        """Start from what is durable: `log` and `hard_state`.

        `membership` is the configuration at index 0, even for a member that joined later and is not in it.
        `applied_index` is what the state machine contains; later entries are handed out again.
        `is_recovering`: the end of the log was lost, now or in an earlier run, and is not all back yet.
        Raises InvariantViolation if `applied_index` is outside the log, or the log is newer than the term.
        """
        self.config = config
        self.node_id: NodeId = config.node_id
        self.run_id = config.run_id
        # Persistent state (paper Figure 2)
        self.term: Term = hard_state.term
        self.voted_for: NodeId = hard_state.voted_for
        self.log = RaftLog(log, hard_state.commit_index, applied_index, config.recent_bytes_max)
        if self.log.last_term > self.term:
            raise InvariantViolation(f"the log ends in term {self.log.last_term}, the term is {self.term}")
        self.recovery = Recovery((config.run_id or 1) if is_recovering else 0)
        # Members
        self.configurations = Configurations(
            membership, log.memberships(), log.first_index, self.log.commit_index
        )
        self._membership = self.configurations.newest.membership
        self._votes: dict[NodeId, bool] = {}
        self.election_timer = ElectionTimer(config, random)
        self.placement = Placement(config, self._membership)
        self._reads = ReadRequests()
        # What the next Ready takes
        self._messages: list[Message] = []
        """Leave at once."""
        self._replies: list[Message] = []
        """Leave when everything before them is durable."""
        self._read_states: list[ReadState] = []
        self._dropped: list[DroppedProposal] = []
        self._answers: list[ChangeAnswer] = []
        # What the last Ready took
        self._last_soft_state = SoftState(self.role, self.leader, self.term)
        self._last_hard_state = HardState(self.term, self.voted_for, self.log.commit_index)

    @property
    def commit_index(self) -> LogIndex:
        return self.log.commit_index

    @property
    def applied_index(self) -> LogIndex:
        return self.log.applied_index

    @property
    def last_index(self) -> LogIndex:
        return self.log.last_index

    @property
    def stable_index(self) -> LogIndex:
        """Last index that is durable here."""
        return self.log.stable_index

    @property
    def leader_reason(self) -> LeaderReason:
        """Why the leader was elected."""
        return LeaderReason(self._reason) if self.leader != NO_NODE else LeaderReason.UNKNOWN

    def term_at(self, index: LogIndex) -> Term | None:
        """Return the term of the entry at `index`; None if the log does not reach it."""
        try:
            return self.log.term(index)
        except (Compacted, Unavailable):
            return None

    def status(self) -> Status:
        return Status(
            node_id=self.node_id,
            role=self.role,
            leader=self.leader,
            term=self.term,
            voted_for=self.voted_for,
            commit_index=self.log.commit_index,
            applied_index=self.log.applied_index,
            first_index=self.log.first_index,
            last_index=self.log.last_index,
            stable_index=self.log.stable_index,
            peers=[] if self.leadership is None else self.leadership.status(),
            transfer_target=self.transfer_target,
            is_recovering=self.is_recovering,
        )

    def send(self, message: Message) -> None:
        """Let `message` leave with the next Ready."""
        self._messages.append(message)

    # --- Messages -------------------------------------------------------------------------------------------
    #
    # Terms are dealt with here and nowhere else: a _step_<role> may assume that the message is of this term.
    # Only pre-votes and their answers carry the next one.

    def step(self, message: Message) -> None:
        """Take in a message. What fits neither term nor role is dropped."""
        if message.to != self.node_id or message.sender == self.node_id:
            # Nobody else speaks for us: such an acknowledgement would count as our own disk's.
            return
        if isinstance(message, ProposeReply):
            # True in whatever term it comes: the batch is in no log.
            if message.run_id == self.run_id:
                self._dropped.append(DroppedProposal(message.request_id, message.reason))
        elif isinstance(message, ChangeReply):
            self._step_change_reply(message)
        elif message.term > self.term:
            self._step_higher_term(message)
        elif message.term < self.term:
            self._step_lower_term(message)
        elif isinstance(message, RequestVote | PreVote):
            self._step_vote_request(message)
        elif self.leadership is not None:
            self._step_leader(message, self.leadership)
        elif self.role is Role.FOLLOWER:
            self._step_follower(message)
        else:
            self._step_candidate(message)

    def _step_higher_term(self, message: Message) -> None:
        if isinstance(message, RequestVote | PreVote):
            forced = isinstance(message, RequestVote) and message.forced
            if self._hears_leader() and not forced:
                # Refused, without an answer: the candidate may only have lost its own link to the leader.
                return
            if isinstance(message, PreVote):
                # A question about a term is no reason to enter it.
                self._step_vote_request(message)
                return
        if isinstance(message, PreVoteReply) and message.granted:
            # Carries the term that we asked about, one above our own.
            if self.role is Role.PRE_CANDIDATE and message.term == self.term + 1:
                self._step_candidate(message)
            return
        from_leader = isinstance(message, AppendEntries | Heartbeat)
        self.become_follower(message.term, message.sender if from_leader else NO_NODE)
        self.step(message)

    def _step_lower_term(self, message: Message) -> None:
        match message:
            case AppendEntries() | Heartbeat():
                # Its sender takes itself for the leader. Without an answer it would never learn better, since
                # we ignore its appends and it ignores our pre-votes: a deadlock (known bug 23, etcd #8501).
                self._messages.append(
                    HeartbeatReply(
                        sender=self.node_id,
                        to=message.sender,
                        term=self.term,
                        recovering=self.recovery.run,
                    )
                )
            case PreVote():
                self._messages.append(
                    PreVoteReply(sender=self.node_id, to=message.sender, term=self.term, granted=False)
                )
            case RequestVote():
                self._replies.append(
                    RequestVoteReply(sender=self.node_id, to=message.sender, term=self.term, granted=False)
                )
            case _:
                # Also a forwarded batch. It may be a copy of one that we appended when we led that term,
                # perhaps in an earlier run: only the leader of exactly its term can say that it is in no
                # log. Its sender finds out when it applies an entry of a later term.
                pass

    def _step_follower(self, message: Message) -> None:
        match message:
            case AppendEntries() | Heartbeat():
                if self.leader == NO_NODE:
                    self.leader = message.sender
                elif self.leader != message.sender:
                    raise InvariantViolation(
                        f"two leaders in term {self.term}: {self.leader:x} and {message.sender:x}"
                    )
                self.election_timer.reset()
                if self.recovery.run:
                    self.recovery.record_commit(message.commit_index)
                if isinstance(message, AppendEntries):
                    self._step_append(message)
                else:
                    self._step_heartbeat(message)
                self._ask_reads()
            case TimeoutNow():
                self._step_timeout_now(message)
            case RecoveryGoal():
                self._step_recovery_goal(message)
            case ReadIndexReply():
                if message.run_id == self.run_id and self._reads.confirm(message.position):
                    self._read_states.append(ReadState(message.position, message.index))
                    self._learn_commit(message.index)  # the reads wait until it is applied
            case _:
                pass

    def _step_candidate(self, message: Message) -> None:
        match message:
            case AppendEntries() | Heartbeat():
                # Another candidate has won this term (paper 5.2), or led it before we asked.
                self.become_follower(self.term, message.sender)
                self._step_follower(message)
            case RequestVoteReply():
                if self.role is Role.CANDIDATE:
                    self._votes.setdefault(message.sender, message.granted)
                    self._count_votes()
                    if not message.granted:
                        self.election_timer.vote_refused()
            case PreVoteReply():
                # A grant of our own term answers a question of the term before: too late.
                if self.role is Role.PRE_CANDIDATE and message.granted == (message.term > self.term):
                    self._votes.setdefault(message.sender, message.granted)
                    self._count_votes()
            case _:
                pass

    def _step_leader(self, message: Message, leadership: Leadership) -> None:
        match message:
            case AppendEntriesReply():
                leadership.append_replied(message)
                self._maybe_append_goal(leadership)
                if leadership.commit():
                    self._continue_change(leadership)
            case HeartbeatReply():
                leadership.heartbeat_replied(message)
                self._maybe_append_goal(leadership)
                self._finish_reads(leadership)
            case ReadIndex():
                leadership.read_requested(message)
            case Propose():
                leadership.record_caller(message.sender)
                self._step_propose(message, leadership)
            case ChangeRequest():
                self._step_change_request(message, leadership)
            case AppendEntries() | Heartbeat():
                raise InvariantViolation(
                    f"two leaders in term {self.term}: {self.node_id:x} and {message.sender:x}"
                )
            case _:
                pass

    # --- Roles and terms ------------------------------------------------------------------------------------
    #
    # Nothing else assigns `role`, and terms rise in `_enter_term` alone.

    def _become(self, role: Role, *, keeps_timer: bool = False) -> None:
        if role not in _TRANSITIONS[self.role]:
            raise InvariantViolation(f"no transition {self.role.value} -> {role.value}")
        self.role = role
        self._has_had_leader = self._has_had_leader or self.leader != NO_NODE
        self.leader = NO_NODE
        self.leadership = None
        self._votes = {}
        self._heartbeat_elapsed_ticks = 0
        if not keeps_timer:
            self.election_timer.restart(role)
        # The next leader is asked for all reads that the former one has not confirmed.
        self._reads.ask_again()

    def _enter_term(self, term: Term) -> None:
        if term < self.term:
            raise InvariantViolation(f"term would fall from {self.term} to {term}")
        if term > self.term:
            self.term = term
            # Only here: a step down within a term keeps the vote (known bug 12, Hazelcast PR 16643).
            self.voted_for = NO_NODE
            self.recovery.enter_term()

    def become_follower(self, term: Term, leader: NodeId) -> None:
        """Follow `leader` in `term`; nobody yet if it is NO_NODE."""
        # A higher term alone does not put our election off: it may come from a candidate that can never win
        # (known bug 26). A granted vote does, and a leader's message.
        self._become(Role.FOLLOWER, keeps_timer=leader == NO_NODE and self.role is not Role.LEADER)
        self._enter_term(term)
        self.leader, self._reason = leader, LeaderReason.UNKNOWN

    def become_pre_candidate(self) -> None:
        """Ask whether an election could be won. Changes neither term nor vote (dissertation 9.6)."""
        self._become(Role.PRE_CANDIDATE)
        self._votes[self.node_id] = True

    def become_candidate(self) -> None:
        """Enter a new term and vote for this member (paper 5.2). The vote counts when it is durable: see
        `append_done`."""
        self._become(Role.CANDIDATE)
        self._enter_term(self.term + 1)
        self.voted_for = self.node_id
        if self.election_timer.suspects_leader:
            self._reason = LeaderReason.GONE
        else:
            self._reason = LeaderReason.TIMEOUT if self._has_had_leader else LeaderReason.START

    def become_leader(self) -> None:
        """Lead, and append the entry by which older entries get committed (paper 5.2, 8). It holds this run's
        id, which tells this term from another one with the same number (term_history.py)."""
        self._become(Role.LEADER)
        self.leader = self.node_id
        reason = self.leader_reason
        self.placement.elected(reason)
        leadership = Leadership(
            self.config, self.log, self._membership, self.term, self.send, self.placement, reason
        )
        self.leadership = leadership
        self._append_control(leadership, _NOOP, self.run_id.to_bytes(8, "little"))
        # No heartbeat: the empty entry says who leads. The answer to a heartbeat would come first, since it
        # waits for no disk, and the leader would take it as a reason to send the entry again.
        if self._reads.issued > self._reads.confirmed:
            self._ask_reads()

    def _leading(self) -> Leadership:
        if self.leadership is None:
            raise InvariantViolation(f"{self.role.value} without leadership")
        return self.leadership

    # --- Elections ------------------------------------------------------------------------------------------

    def campaign(self) -> None:
        """Begin an election, with a pre-vote if that is on.

        Nothing happens at a leader, or at a member that is not a voter (known bug 27), is recovering or holds
        its votes, or whose log is stalled, so that its own vote could not count.

        A voter that was removed campaigns until it knows that its removal is committed, without counting
        itself. The others may lack the entry that removes it, and then they cannot elect one of themselves
        without its vote (dissertation 4.2.2).
        """
        if self.role is Role.LEADER:
            return
        self._update_committed_membership()
        may_elect = self.configurations.may_elect(self.node_id)
        if self._is_log_stalled or self.is_recovering or self.holds_votes or not may_elect:
            # Forget the silent leader all the same. Otherwise this member would refuse votes for its sake,
            # though it may already be a voter without knowing it.
            self._become(Role.FOLLOWER)
            return
        if self.config.pre_vote:
            self.become_pre_candidate()
            self._request_pre_votes()
            self._count_votes()
        else:
            self.become_candidate()
            self._request_votes()

    def _other_voters(self) -> list[NodeId]:
        voters = self._membership.voters | self._membership.voters_outgoing
        return sorted(voters - {self.node_id})

    def _request_pre_votes(self) -> None:
        last = self.log.last_position
        for peer in self._other_voters():
            # No promise, so nothing need be durable.
            self._messages.append(
                PreVote(
                    sender=self.node_id,
                    to=peer,
                    term=self.term + 1,
                    last_index=last.index,
                    last_term=last.term,
                )
            )

    def _request_votes(self, *, forced: bool = False) -> None:
        last = self.log.last_position
        for peer in self._other_voters():
            # What a grant relies on must be durable first.
            self._replies.append(
                RequestVote(
                    sender=self.node_id,
                    to=peer,
                    term=self.term,
                    last_index=last.index,
                    last_term=last.term,
                    forced=forced,
                )
            )

    def _step_vote_request(self, message: RequestVote | PreVote) -> None:
        """Grant a vote or refuse it (paper Figure 2, RequestVote; 5.4.1). A RequestVote is of this term; a
        PreVote may be of a higher one."""
        if self._held_requests is not None:
            self._held_requests[message.sender] = message
            return
        theirs = LogPosition(message.last_term, message.last_index)
        # A log that has lost its end says nothing about who is up to date.
        up_to_date = theirs >= self.log.last_position and not self.is_recovering
        if isinstance(message, PreVote):
            granted = up_to_date and message.term > self.term and not self._is_log_stalled
            # A refusal carries our own term, so that a candidate that is behind learns of it (known bug 23).
            self._messages.append(
                PreVoteReply(
                    sender=self.node_id,
                    to=message.sender,
                    term=message.term if granted else self.term,
                    granted=granted,
                )
            )
            return
        free = self.voted_for == message.sender or (self.voted_for == NO_NODE and self.leader == NO_NODE)
        granted = free and up_to_date
        if granted:
            self.voted_for = message.sender
            # Only a granted vote puts off our own election: a refused candidate may be one that can never
            # win (known bug 26).
            self.election_timer.reset()
        self._replies.append(
            RequestVoteReply(sender=self.node_id, to=message.sender, term=self.term, granted=granted)
        )

    def _count_votes(self) -> None:
        membership = self._membership
        refused = {member for member, is_granted in self._votes.items() if not is_granted}
        if not membership.has_quorum(membership.members - refused):
            self.become_follower(self.term, NO_NODE)  # the others are too few to elect this member
        elif membership.has_quorum(self._votes.keys() - refused):
            if self.role is Role.PRE_CANDIDATE:
                self.become_candidate()
                self._request_votes()
            else:
                self.become_leader()

    def _hears_leader(self) -> bool:
        """Stickiness: whether a leader was heard within the shortest election timeout (dissertation 4.2.3,
        6.4.1). A leader hears itself, until check-quorum deposes it."""
        return (
            self.config.check_quorum
            and self.leader != NO_NODE
            and self.election_timer.elapsed_ticks < self.config.election_timeout_ticks
        )

    # --- What the driver sees of processes and disks --------------------------------------------------------
    #
    #     follower of L --leader_unreachable(L)--> follows nobody, asks for pre-votes (election_timer.py)
    #     any role --log_stalled(True)--> the same, stalled --log_stalled(False)--> the same
    #     leader, stalled: hands over; if nobody has taken over after an election timeout, it steps down
    #
    # A stalled member makes no promise that needs its disk: it does not campaign, and does not encourage
    # others by a pre-vote that it could not honour. A leader with such a disk would go on sending, and its
    # followers committing, while nothing could be answered here (known bug 31, hashicorp/raft #503, etcd
    # #15247).
    #
    # A member that has just started may have been given an older disk, and then must not vote. While its
    # driver finds out, it holds its votes: it does not campaign, and candidates are answered when that is
    # over.
    #
    # None of this is remembered after a crash.

    def leader_unreachable(self, node_id: NodeId) -> None:
        """No process listens where `node_id` should: if that is the leader, find out soon whether it lives.

        Nothing happens without pre-vote, for then finding out would cost a term, or without check-quorum,
        for then nobody would refuse for the leader's sake, and a wrong guess would depose it.
        """
        if self.role is not Role.FOLLOWER or self.leader != node_id or node_id == NO_NODE:
            return
        if not (self.config.pre_vote and self.config.check_quorum):
            return
        self.become_follower(self.term, NO_NODE)
        self.election_timer.suspect_leader()

    def log_stalled(self, is_stalled: bool) -> None:
        """A write of the log has not returned for an election timeout; or it has, after all.

        A leader hands over at once, and steps down if that has not worked after an election timeout.
        """
        self._is_log_stalled = is_stalled
        leadership = self.leadership
        if not is_stalled or leadership is None:
            return
        successor = leadership.best_successor()
        # A single voter has nobody to hand over to, and nobody waits for another leader.
        if leadership.transfer is None and successor != NO_NODE:
            leadership.begin_transfer(successor, LeaderReason.STALLED)

    def report_delay(self, delay_ms: int) -> None:
        """The driver reports how long its writes of the log have taken recently."""
        self.placement.speed.delay_ms = delay_ms

    @property
    def holds_votes(self) -> bool:
        """Whether the driver is still finding out if this member may vote."""
        return self._held_requests is not None

    def hold_votes(self) -> None:
        """Neither vote nor campaign until `release_votes`."""
        self._held_requests = {}

    def release_votes(self) -> None:
        """Nothing speaks against voting. Answer the candidates that have asked meanwhile."""
        held, self._held_requests = self._held_requests or {}, None
        for request in held.values():
            if request.term == self.term or (isinstance(request, PreVote) and not self._hears_leader()):
                self._step_vote_request(request)

    # --- Replication and commit -----------------------------------------------------------------------------
    #
    # The leader's side of replication is in leader.py.

    def _append(self, entries: Sequence[Entry]) -> None:
        """Put `entries` into the log. Configurations among them count at once (dissertation 4.1). Raises
        ValueError, with nothing changed, if one cannot be read."""
        found = [(entry[0], decode_membership(entry[3])) for entry in entries if entry[2] == _MEMBERSHIP]
        self.log.append(entries)
        if self.configurations.truncate(entries[0].index) or found:
            for index, membership in found:
                self.configurations.append(index, membership)
            self._reconfigure()

    def _append_control(self, leadership: Leadership, kind: int, data: bytes) -> LogIndex:
        """Append an entry of the leader's own that is not a command."""
        entry = Entry(self.log.last_index + 1, self.term, kind, data)
        self._append([entry])
        leadership.control_appended(entry)
        return entry.index

    def _step_append(self, message: AppendEntries) -> None:
        """Take the leader's entries (paper Figure 2, AppendEntries 2 to 5)."""
        log = self.log
        entries = message.entries
        if entries and (
            entries[0].index != message.prev_index + 1
            or entries[-1].index != message.prev_index + len(entries)
            or entries[0].term < message.prev_term
            or entries[-1].term > message.term
        ):
            # Malformed: no member of ours sends such a thing. (The codec has checked what is in between.)
            return
        prev_index = message.prev_index
        committed_count = log.commit_index - prev_index
        if committed_count >= 0:
            self._check_committed(message)
        if committed_count > 0:
            # The rest is taken: the leader counts it as under way, and would find out only by the next
            # heartbeat that it was thrown away.
            if len(entries) <= committed_count:
                if not message.needs_no_reply:
                    self._reply_append(match_index=log.commit_index)
                return
            entries = entries[committed_count:]
            prev_index = log.commit_index
        elif not log.matches(prev_index, message.prev_term):
            self._refuse_append(message, min(prev_index, log.last_index))
            return
        elif message.checksums and (mismatch := log.first_mismatch(prev_index, message.checksums)):
            if mismatch <= log.commit_index:
                raise LogsDiverged(mismatch, self.node_id, message.sender)
            self._refuse_append(message, mismatch - 1)
            return
        conflict = log.first_conflict(entries)
        if conflict:
            try:
                self._append(entries[conflict - prev_index - 1 :])
            except ValueError:
                # A configuration that cannot be read. The transport lets none pass.
                return
        match_index = prev_index + len(entries)
        log.commit_to(min(message.commit_index, match_index))
        if not message.needs_no_reply:
            self._reply_append(match_index=match_index)

    def _check_committed(self, message: AppendEntries) -> None:
        """Compare the leader's entries with what is committed here, as far as `message` tells. Raises
        LogsDiverged: committed entries are equal everywhere, unless a disk was lost or rolled back."""
        log, prev_index = self.log, message.prev_index
        conflict = 0
        if prev_index >= log.first_index - 1 and log.term(prev_index) != message.prev_term:
            conflict = prev_index
        elif message.entries:
            conflict = log.first_difference(message.entries, log.commit_index)
        conflict = conflict or log.first_mismatch(prev_index, message.checksums)
        if conflict:
            raise LogsDiverged(conflict, self.node_id, message.sender)

    def _reply_append(self, match_index: LogIndex) -> None:
        """Acknowledge everything through `match_index` as soon as it is durable."""
        self._replies.append(
            AppendEntriesReply(
                sender=self.node_id,
                to=self.leader,
                term=self.term,
                rejected=False,
                match_index=match_index,
                recovering=self.recovery.answering_run(self.term, self.log.stable_index),
            )
        )

    def _refuse_append(self, message: AppendEntries, equal_index: LogIndex) -> None:
        """What `message` follows is not here. `equal_index`: the last one at which the logs may
        still agree."""
        hint = self.log.find_conflict_by_term(equal_index, message.prev_term)
        self._replies.append(
            AppendEntriesReply(
                sender=self.node_id,
                to=message.sender,
                term=self.term,
                rejected=True,
                reject_index=message.prev_index,
                hint_index=hint.index,
                hint_term=hint.term,
                recovering=self.recovery.run,
            )
        )

    def _learn_commit(self, index: LogIndex) -> None:
        """Take the leader's commit index from a message that names no log position."""
        # Only a log that ends in this term is surely a prefix of the leader's. What we have acknowledged
        # proves nothing, since our disk may have lost it, or be an older copy. And an index beyond our log
        # must not end this process (known bug 6, etcd #16220).
        if not self.is_recovering and self.log.last_term == self.term:
            self.log.commit_to(min(index, self.log.last_index))

    def _step_heartbeat(self, message: Heartbeat) -> None:
        self._learn_commit(message.commit_index)
        speed = self.placement.speed
        speed.quorum_delay_ms = message.quorum_delay_ms or speed.quorum_delay_ms  # a new leader knows none
        self._reason = message.reason
        self._messages.append(
            HeartbeatReply(
                sender=self.node_id,
                to=message.sender,
                term=self.term,
                read_position=message.read_position,
                recovering=self.recovery.run,
                delay_ms=speed.delay_ms or 1,
                applied_index=self.log.applied_index,
            )
        )

    def append_done(self, done: StorageAppendDone) -> None:
        """The driver reports: an append is durable and published to the LogReader."""
        if done.ends_recovery:
            self.become_recovered()
        if done.term < self.term:
            # Requested in an older term: what it wrote may be replaced in the log writer's queue by something
            # equal and replaced again. The next append of this term reports the position again (known bug 9).
            return
        has_advanced = done.last_index > 0 and self.log.stable_to(done.last_index, done.last_term)
        if has_advanced and self.leadership is not None and self.leadership.commit():
            self._continue_change(self.leadership)
        if self.role is Role.CANDIDATE and self.node_id not in self._votes:
            # Every append requested in this term carries, or follows, the vote for ourselves.
            self._votes[self.node_id] = True
            self._count_votes()

    def apply_done(self, index: LogIndex) -> None:
        """The driver reports: the state machine is current through `index`."""
        self.log.applied_to(index)

    def limit_commits(self, index: LogIndex | None) -> None:
        """Commit no further than `index`, or, with None, whatever a quorum has. At the leader, and for as
        long as it leads.

        A limit is always safe. It never commits what a quorum lacks, and the next leader has what it holds
        back.
        """
        leadership = self._leading()
        leadership.commit_limit = index
        if leadership.commit():
            self._continue_change(leadership)

    def report_unreachable(self, node_id: NodeId) -> None:
        """The driver reports: messages to `node_id` were lost by the transport."""
        if self.leadership is not None:
            self.leadership.unreachable(node_id)

    def gather(self, is_busy: bool) -> None:
        """Say whether this process is busy. If so, a leader sends a follower no other append while a small
        one is under way: fewer and larger ones cost all members less."""
        if self.leadership is not None:
            self.leadership.gathers = is_busy

    @property
    def commit_broadcast_pending(self) -> bool:
        """Whether this leader has not told others of a commit yet (Config.delays_commits)."""
        return self.leadership is not None and self.leadership.commit_broadcast_pending

    def broadcast_commit(self) -> None:
        """Tell them now. Call this soon after `commit_broadcast_pending` was seen."""
        if self.leadership is not None:
            self.leadership.broadcast_commit()

    @property
    def heard_quorum(self) -> bool:
        """Whether this member leads, and a quorum answered it within an election timeout."""
        return self.leadership is not None and self.leadership.heard_quorum()

    # --- Snapshots ------------------------------------------------------------------------------------------
    #
    # Their bytes travel apart from the messages, so the driver offers a snapshot that has come in. It also
    # answers a StateRequest, which is dropped here.

    def offer_snapshot(self, meta: SnapshotMeta) -> bool:
        """A snapshot of committed state through `meta.index` has come in, checked and durable. Return whether
        it is to be installed: if not, it is of no use and may be thrown away.

        What it holds is committed, whoever sent it and in whatever term (paper section 7). One that is not
        newer than what is committed here must not roll anything back; and where the log holds the snapshot's
        last entry, the log is kept (known bug 45).
        """
        if meta.index <= self.log.commit_index:
            return False
        if meta.term > self.term:
            self.become_follower(meta.term, NO_NODE)
        if self.log.matches(meta.index, meta.term):
            self.log.commit_to(meta.index)
            if self.leadership is not None:
                self.leadership.has_changed = True
            return False
        if self.role is Role.LEADER and meta.term == self.term:
            raise InvariantViolation(f"leader of term {self.term} lacks its own entry {meta.index}")
        if self.role is not Role.FOLLOWER:
            # A leader: a leader of a later term has committed this, and was not heard of yet (Figure 8).
            # A candidate: its votes were asked of the voters of another configuration. Counted in this one,
            # they could elect a second leader of the term.
            self.become_follower(self.term, NO_NODE)
        # A snapshot from a build before release 0.1.0 names no members: use the last committed ones.
        membership = meta.membership if meta.membership.voters else self.membership.committed
        self.log.restore(meta.index, meta.term)
        self.configurations.restore(meta.index, membership)
        self._reconfigure()
        self._snapshot = meta
        if self.leader != NO_NODE:
            self._reply_append(match_index=meta.index)
        return True

    def snapshot_installed(self, meta: SnapshotMeta) -> None:
        """The snapshot that an append named is in place, in the state machine and in the log."""
        self.log.restored(meta.index)

    def state_restored(self, index: LogIndex) -> None:
        """A state machine whose state was lost is at `index` now, by a snapshot that `offer_snapshot` did not
        want for the log. What was handed out up to `index` need not be applied."""
        self.log.state_restored(index)

    def snapshot_finished(self, node_id: NodeId, index: LogIndex = 0) -> None:
        """Sending a snapshot to `node_id` has ended, well or not. `index`: through which the member says that
        it has everything committed now; 0 if it says nothing. See `ready.py`, 7."""
        if self.leadership is not None:
            self.leadership.snapshot_finished(node_id, index)

    # --- Reads ----------------------------------------------------------------------------------------------

    def read_index(self) -> int:
        """Begin a linearizable read; return its position. It may be served when a ReadState of at least this
        position has come and its index is applied (dissertation 6.4; reads.py)."""
        self._reads.issued += 1
        self._ask_reads()
        return self._reads.issued

    def _ask_reads(self) -> None:
        """Ask the leader, if one is known, for all reads that it was not asked for."""
        reads = self._reads
        if self.leader == NO_NODE or reads.asked == reads.issued:
            return
        reads.asked = reads.issued
        if self.leadership is not None:
            self.leadership.reads.add(self.node_id, Waiter(reads.issued, self.run_id))
            self.leadership.has_changed = True
            return
        # One question stands for all reads of this turn: the newest replaces the older.
        last = self._messages[-1] if self._messages else None
        if isinstance(last, ReadIndex) and last.to == self.leader:
            self._messages.pop()
        self._messages.append(
            ReadIndex(
                sender=self.node_id,
                to=self.leader,
                term=self.term,
                position=reads.issued,
                run_id=self.run_id,
                confirms_leader=not self.is_recovering,
            )
        )

    @property
    def partial_round(self) -> int:
        """The number of the round of reads under way if some members were not asked, or else 0."""
        leadership = self.leadership
        return leadership.reads.current if leadership is not None and leadership.reads.unasked else 0

    def widen_round(self) -> None:
        """Ask them now, because the others are late (Config.asks_quorum_first)."""
        if self.leadership is not None:
            self.leadership.widen_round()

    def _finish_reads(self, leadership: Leadership) -> None:
        """Answer all reads that a quorum has confirmed. At the leader."""
        confirmed = leadership.reads.finish(self._membership)
        if confirmed is None:
            return
        for member, waiter in confirmed.waiters.items():
            if member == self.node_id:
                if self._reads.confirm(waiter.position):
                    self._read_states.append(ReadState(waiter.position, confirmed.index))
            else:
                self._messages.append(
                    ReadIndexReply(
                        sender=self.node_id,
                        to=member,
                        term=self.term,
                        position=waiter.position,
                        run_id=waiter.run_id,
                        index=confirmed.index,
                    )
                )

    # --- Proposals ------------------------------------------------------------------------------------------
    #
    #     propose --at the leader--> appended, or refused: in no log
    #     propose --elsewhere--> Propose --at the leader of that term--> appended, or ProposeReply: in no log
    #
    # The core reports no third outcome. A forwarded batch that is lost shows by an entry of a higher term
    # that is applied (messages.py, Propose).

    def propose(self, payloads: Sequence[bytes], max_batch_delay_us: int = 0) -> Proposed:
        """Append commands if this member leads, else forward them to the leader, all or none.

        Raises NotLeader if no leader is known, Transferring while this member hands leadership over,
        AcksMissing if the ack policy refuses commands, Overloaded if too much is uncommitted,
        ProposalTooLarge if one payload exceeds `command_bytes_max`. After any of these nothing was appended
        anywhere.
        """
        if not payloads:
            raise ValueError("no payloads")
        if self.leadership is not None:
            first = self._append_commands(self.leadership, payloads)
            if not self.config.delays_commits:
                self.leadership.eager_commit_index = self.log.last_index
            return Proposed(self.term, first, 0)
        self._check_size(payloads)
        if self.leader == NO_NODE:
            raise NotLeader
        self._last_request_id += 1
        self._messages.append(
            Propose(
                sender=self.node_id,
                to=self.leader,
                term=self.term,
                request_id=self._last_request_id,
                run_id=self.run_id,
                payloads=payloads,
                max_batch_delay_us=max_batch_delay_us,
            )
        )
        return Proposed(self.term, 0, self._last_request_id)

    def _check_size(self, payloads: Sequence[bytes]) -> None:
        size_max = max(map(len, payloads))
        if size_max > self.config.command_bytes_max:
            raise ProposalTooLarge(
                f"a command of {size_max} bytes; the limit is {self.config.command_bytes_max}"
            )

    def _append_commands(self, leadership: Leadership, payloads: Sequence[bytes]) -> LogIndex:
        """Append commands at the leader, all or none; return the index of the first. Raises as `propose`."""
        self._check_size(payloads)
        if leadership.transfer is not None:
            raise Transferring("a leadership transfer is in progress")
        if leadership.refuses_commands:
            raise AcksMissing(
                "too few members acknowledge, and the ack policy rejects new commands until they do"
            )
        return leadership.append_commands(payloads)

    def _step_propose(self, message: Propose, leadership: Leadership) -> None:
        if not message.payloads or leadership.is_duplicate(message):
            return
        try:
            self._append_commands(leadership, message.payloads)
            leadership.eager_commit_index = self.log.last_index  # the sender waits for it
        except ProposalDropped as error:
            self._messages.append(
                ProposeReply(
                    sender=self.node_id,
                    to=message.sender,
                    term=self.term,
                    request_id=message.request_id,
                    run_id=message.run_id,
                    reason=_DROP_REASONS[type(error)],
                )
            )

    # --- Changes of the membership --------------------------------------------------------------------------
    #
    # A change, at the leader:
    #
    #     none --propose_change--> appended --committed--> none                       voters stay
    #                                 |
    #                                 '--> joint, appended --committed--> leave, appended --committed--> none
    #
    # `_continue_change` is called when the commit index rises, and does what comes next. Nothing else is
    # remembered, since the newest configuration and the commit index say all. So a new leader continues where
    # the former one was, and a leave that could not be appended is appended at the next occasion.
    #
    # A leader that is no longer a voter leads until that is committed, without counting itself (dissertation
    # 4.2.2). Then it hands over like one that was asked to.
    #
    # Source: dissertation 4.1 to 4.3; its errata on the single-server change (known bug 41).

    @property
    def membership(self) -> MembershipView:
        """Who the members are."""
        self._update_committed_membership()
        newest, committed = self.configurations.newest, self.configurations.committed
        return MembershipView(newest.membership, newest.index, committed.membership, committed.index)

    def membership_at(self, index: LogIndex) -> Membership:
        """Return the configuration at `index`, which the log still reaches: that of a snapshot there."""
        return self.configurations.at(index).membership

    def _reconfigure(self) -> None:
        """Another configuration is the newest one: it counts from now on."""
        self.configurations.forget(self.log.first_index)
        self._membership = membership = self.configurations.newest.membership
        self.placement.reconfigure(membership)
        if self.leadership is not None:
            self.leadership.reconfigure(membership)
        self._view_changed = True

    def _update_committed_membership(self) -> None:
        if self.configurations.commit_to(self.log.commit_index):
            self._view_changed = True

    def propose_change(self, change: MembershipChange) -> Proposed:
        """Append a change of the membership if this member leads, else ask the leader for it.

        The leader's answer comes in `Ready.changes`. Raises NotLeader if no leader is known, ChangeRefused if
        this member leads and the change cannot be made now: after either nothing was appended anywhere.
        """
        if self.leadership is not None:
            return Proposed(self.term, self._change(change), 0)
        if self.leader == NO_NODE:
            raise NotLeader
        self._last_request_id += 1
        self._messages.append(
            ChangeRequest(
                sender=self.node_id,
                to=self.leader,
                term=self.term,
                request_id=self._last_request_id,
                run_id=self.run_id,
                change=change,
            )
        )
        return Proposed(self.term, 0, self._last_request_id)

    def _change(self, change: MembershipChange) -> LogIndex:
        leadership, previous = self._leading(), self.configurations.newest
        if leadership.commit_limit is not None and not change.command_kinds:
            # The ack policy may hold bookkeeping back, and this change may be what repairs the policy.
            committed, *pending = self.configurations.possible
            if all(is_bookkeeping(committed.membership, each.membership) for each in pending):
                previous = committed
        return self.append_membership(leadership.changed(change, previous.index))

    def append_membership(self, membership: Membership) -> LogIndex:
        try:
            data = encode_membership(membership)
        except ValueError:
            raise ChangeRefused(ChangeRefusal.MALFORMED) from None
        return self._append_control(self._leading(), _MEMBERSHIP, data)

    def _step_change_request(self, message: ChangeRequest, leadership: Leadership) -> None:
        if leadership.is_duplicate(message):
            return
        index: LogIndex = 0
        refusal, refused_id = None, NO_NODE
        try:
            index = self._change(message.change)
        except ChangeRefused as error:
            refusal, refused_id = error.refusal, error.node_id
        self._messages.append(
            ChangeReply(
                sender=self.node_id,
                to=message.sender,
                term=self.term,
                request_id=message.request_id,
                run_id=message.run_id,
                index=index,
                refusal=refusal,
                refused_id=refused_id,
            )
        )

    def _step_change_reply(self, message: ChangeReply) -> None:
        # True in whatever term it comes.
        if message.run_id == self.run_id:
            self._answers.append(
                ChangeAnswer(
                    message.request_id, message.term, message.index, message.refusal, message.refused_id
                )
            )

    def _continue_change(self, leadership: Leadership) -> None:
        """Do what follows from the configuration that is committed now."""
        membership = self._membership
        if not membership.voters_outgoing and self.node_id in membership.voters:
            return
        index = max(self.configurations.newest.index, leadership.noop_index)
        if index > self.log.commit_index or leadership.transfer is not None:
            return
        if membership.is_joint:
            if membership.auto_leave:
                self.append_membership(leave_joint(membership))
        else:
            leadership.begin_transfer(leadership.best_successor(), LeaderReason.REMOVED)

    # --- Transfers of leadership (dissertation 3.10) --------------------------------------------------------

    @property
    def transfer_target(self) -> NodeId:
        """Whom this member is handing leadership over to; NO_NODE if nobody."""
        leadership = self.leadership
        if leadership is None or leadership.transfer is None:
            return NO_NODE
        return leadership.transfer.target

    def transfer_leadership(
        self, target: NodeId = NO_NODE, reason: LeaderReason = LeaderReason.REQUESTED
    ) -> NodeId:
        """Begin to hand leadership over to `target`, or to the fittest voter; return to whom.

        Nothing is appended until that is done. It is given up after an election timeout. Raises NotLeader;
        TransferFailed if the target is not another voter, or another transfer is under way.
        """
        if self.leadership is None:
            raise NotLeader(self.leader)
        return self.leadership.hand_over(target, reason)

    def _step_timeout_now(self, message: TimeoutNow) -> None:
        """The leader hands over. No pre-vote: all hear a leader and would refuse. `forced` overrides that."""
        if self._is_log_stalled or self.is_recovering or self.holds_votes:
            return
        if message.sender == self.leader and self._membership.is_voter(self.node_id):
            self.become_candidate()
            self._reason = message.reason
            if message.reason == LeaderReason.SLOW:
                self.placement.back_off_from(message.sender, LeaderReason.SLOW)
            self._request_votes(forced=True)

    def _tick_transfer(self, leadership: Leadership) -> None:
        """Time passes at the leader. It may have ceased to lead when this returns."""
        if self._is_log_stalled:
            # The disk may have stalled before this member led: its vote was durable, and then something else
            # hung.
            self.log_stalled(True)
        if leadership.transfer is None or not leadership.is_transfer_overdue():
            return
        leadership.transfer = None
        if self._has_retired() or self._is_log_stalled:
            # Nobody took over. A member must not lead forever a cluster that it has left, or one that its
            # disk holds up.
            self.become_follower(self.term, NO_NODE)
        else:
            self._continue_change(leadership)

    def _has_retired(self) -> bool:
        newest = self.configurations.newest
        return (
            newest.index <= self.log.commit_index
            and not newest.membership.is_joint
            and self.node_id not in newest.membership.voters
        )

    # --- Members that lost durable data: see recovery.py ----------------------------------------------------

    @property
    def is_recovering(self) -> bool:
        """Whether this member lost durable data, and has not got all of it back."""
        return self.recovery.run > 0

    def disk_rolled_back(self, acknowledged_index: LogIndex = 0) -> None:
        """This member runs with an older copy of its disk, as its driver has learned: it is recovering, as if
        the start had found the end of the log lost. `acknowledged_index`: what its leader says it had."""
        if self.role is not Role.FOLLOWER:
            self.become_follower(self.term, NO_NODE)
        self.recovery.begin(self.run_id, acknowledged_index)
        # Promises that have not left yet need not leave.
        promises = (RequestVoteReply, AppendEntriesReply)
        self._replies = [reply for reply in self._replies if not isinstance(reply, promises)]

    def _step_recovery_goal(self, message: RecoveryGoal) -> None:
        if message.sender != self.leader:
            return
        if message.run_id:
            self.recovery.handle_goal(message)
        elif not self.is_recovering and self.log.commit_index < message.index:
            # If this member has committed more, it has recovered or caught up since: that goal is late.
            self.disk_rolled_back(message.index)
            self._is_rollback_pending = True

    def become_recovered(self) -> None:
        """It is durable that this member has recovered: promise again, and let the leader know."""
        self.recovery.end()
        if self.leader != NO_NODE and self.leadership is None:
            self._reply_append(self.log.commit_index)

    def _maybe_append_goal(self, leadership: Leadership) -> None:
        """Append the entry that a recovering member waits for. At the leader."""
        if leadership.recovery_goal_index > self.log.last_index and leadership.transfer is None:
            self._append_control(leadership, _NOOP, b"")

    # --- Time -----------------------------------------------------------------------------------------------

    def tick(self) -> None:
        """Let one tick pass."""
        self.election_timer.tick()
        self.placement.tick()
        self._heartbeat_elapsed_ticks += 1
        if self.leadership is not None:
            self._tick_leader(self.leadership)
        else:
            self._tick_others()

    def _tick_others(self) -> None:
        if self._heartbeat_elapsed_ticks >= self.config.heartbeat_ticks:
            self._heartbeat_elapsed_ticks = 0
            if self._reads.issued > self._reads.confirmed:
                # The question or its answer may be lost. Asking twice does no harm.
                self._reads.ask_again()
                self._ask_reads()
        self.election_timer.yields = not self.placement.own_priority
        if self.election_timer.is_over:
            self.campaign()

    def _tick_leader(self, leadership: Leadership) -> None:
        leadership.tick()
        self._tick_transfer(leadership)
        if self.role is not Role.LEADER:
            return
        if self.election_timer.elapsed_ticks >= self.config.election_timeout_ticks:
            self.election_timer.elapsed_ticks = 0
            if self.config.check_quorum and not leadership.check_quorum():
                self.become_follower(self.term, NO_NODE)
                return
        leadership.place()
        if self._heartbeat_elapsed_ticks >= self.config.heartbeat_ticks:
            self._heartbeat_elapsed_ticks = 0
            leadership.send_heartbeats()

    # --- What is handed out ---------------------------------------------------------------------------------

    def has_ready(self) -> bool:
        """Whether `ready` would ask for anything."""
        log = self.log
        if self.configurations.newest is not self.configurations.committed:
            self._update_committed_membership()
        return bool(
            self._messages
            or self._replies
            or log.in_progress <= log.last_index
            or (log.applying_index < log.commit_index and self._may_apply())
            or self._read_states
            or self._dropped
            or self._answers
            or self._view_changed
            or self._snapshot is not None
            or (self.recovery.run and self.recovery.may_end(self.log))
            or self._is_rollback_pending
            or (self.leadership is not None and self.leadership.has_changed)
            or self._last_soft_state != (self.role, self.leader, self.term)
            or self._last_hard_state[:2] != (self.term, self.voted_for)
        )

    def ready(self) -> Ready:
        """Return everything that is to be done now, and count it as handed over."""
        self._check_invariants()
        log, apply = self.log, None
        append = self._take_append()
        if log.applying_index < log.commit_index and self._may_apply():
            apply = StorageApply(log.take_committed(self.config.apply_bytes_max))
        if self.leadership is not None:
            self.leadership.replicate()
            self.leadership.check()
            if self.leadership.reads.under_way:
                # A group of one confirms its reads in the same turn.
                self._finish_reads(self.leadership)
        ready = Ready(
            messages=self._messages,
            append=append,
            apply=apply,
            reads=self._read_states,
            dropped=self._dropped,
            changes=self._answers,
            is_rolled_back=self._is_rollback_pending,
        )
        self._is_rollback_pending = False
        if self.configurations.newest is not self.configurations.committed:
            self._update_committed_membership()
        if self._view_changed:
            self._view_changed = False
            ready.membership = self.membership
        if self._last_soft_state != (self.role, self.leader, self.term):
            self._last_soft_state = ready.soft_state = SoftState(self.role, self.leader, self.term)
        self._messages, self._read_states, self._dropped, self._answers = [], [], [], []
        if self.leadership is not None:
            ready.snapshots_wanted, self.leadership.snapshots_wanted = self.leadership.snapshots_wanted, []
            ready.commit_broadcast_pending = self.leadership.commit_broadcast_pending
            ready.has_partial_round = bool(self.leadership.reads.unasked)
        return ready

    def _check_invariants(self) -> None:
        """Raise InvariantViolation if anything is wrong: before each Ready, in every process.

        The state of a member is a handful of numbers, and nearly every way to lose data breaks an order among
        them: an entry applied that is not committed, one committed that is not in the log, a term that falls,
        a second vote. Comparing them takes a microsecond. What is found is a mistake of this program, and the
        process ends with the numbers (LogCabin does so; a dead member is better than a wrong answer). The
        transitions check their own steps; this does not trust them. See design/invariants.md.
        """
        log, before = self.log, self._last_hard_state
        applied, applying, commit, last = (
            log.applied_index,
            log.applying_index,
            log.commit_index,
            log.last_index,
        )
        if not applied <= applying <= commit <= last:
            raise InvariantViolation(
                f"the log is [{log.first_index}, {last}]: commit index {commit}, applying {applying},"
                f" applied {applied}"
            )
        if applying > log.stable_index or not log.stable_index < log.in_progress <= last + 1:
            raise InvariantViolation(
                f"the log is durable through {log.stable_index}: applying {applying}, handed to the writer"
                f" below {log.in_progress}, last {last}"
            )
        # Term and commit index never fall, and in a term the vote is given once (Figure 2, persistent state).
        if (
            self.term < before.term
            or commit < before.commit_index
            or (self.term == before.term and before.voted_for not in (NO_NODE, self.voted_for))
        ):
            now = HardState(self.term, self.voted_for, commit)
            raise InvariantViolation(f"the hard state goes from {before} to {now}")
        if self.leadership is not None:
            if self.voted_for != self.node_id:
                raise InvariantViolation(
                    f"member {self.node_id:x} leads term {self.term}, and its vote is {self.voted_for:x}"
                )

    def _take_append(self) -> StorageAppend | None:
        log = self.log
        ends_recovery = self.recovery.run > 0 and self.recovery.may_end(self.log)
        vote_changed = self._last_hard_state[:2] != (self.term, self.voted_for)
        snapshot, self._snapshot = self._snapshot, None
        writes = log.in_progress <= log.last_index or vote_changed or snapshot is not None or ends_recovery
        if not (writes or self._replies):
            # A commit index alone is not worth a write: it rides along with the next one.
            return None
        entries, last = log.take_unstable()
        replies, self._replies = self._replies, []
        if writes:
            self._last_hard_state = HardState(self.term, self.voted_for, self.log.commit_index)
        if ends_recovery:
            self.recovery.is_ending = True
        return StorageAppend(
            entries=entries,
            hard_state=self._last_hard_state if writes else None,
            must_sync=writes,
            replies=replies,
            done=StorageAppendDone(self.term, last.index, last.term, ends_recovery),
            snapshot=snapshot,
            ends_recovery=ends_recovery,
        )

    def _may_apply(self) -> bool:
        """Whether committed entries, if there are any, may be handed out now."""
        return (
            self.log.applying_index < self.log.stable_index
            and self.log.applying_bytes < self.config.apply_inflight_bytes_max
        )
