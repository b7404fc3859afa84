"""The leader's side of the protocol: commands, replication, commits, heartbeats, quorum checks, transfers.

`become_leader` makes a Leadership, and every other transition drops it. So no state of a leader can outlive
its term (paper Figure 2: "volatile state on leaders, reinitialized after election").

It decides what is appended and committed, and what to send to whom. It does not know how terms or roles
change.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence

from raft.core.changes import apply_change, is_at_risk
from raft.core.config import Config
from raft.core.errors import (
    ChangeRefusal,
    ChangeRefused,
    Compacted,
    InvariantViolation,
    Overloaded,
    TransferFailed,
)
from raft.core.log import RaftLog
from raft.core.messages import (
    AppendEntries,
    AppendEntriesReply,
    ChangeRequest,
    Heartbeat,
    HeartbeatReply,
    Message,
    Propose,
    ReadIndex,
    ReadIndexReply,
    RecoveryGoal,
    TimeoutNow,
)
from raft.core.placement import LeaderReason, Placement
from raft.core.progress import Flow, Inflights, Progress
from raft.core.reads import ReadRounds, Waiter
from raft.core.status import PeerStatus
from raft.core.types import (
    ENTRY_OVERHEAD_BYTES,
    NO_NODE,
    Entry,
    EntryKind,
    LogIndex,
    Membership,
    MembershipChange,
    NodeId,
    Term,
    entries_bytes,
    entry_bytes,
)

SendFunction = Callable[[Message], None]

_COMMAND = int(EntryKind.COMMAND)
"""A plain number, as in each entry: members of an enum are slow to look up."""

REQUESTS_KEPT_MAX = 1024
"""Request ids remembered of one member's forwarded batches. A batch that comes after so many later ones
counts as seen."""

REGRESSIONS_MAX = 5
"""Refusals in a row after which they are no longer taken for late messages."""

RUNS_KEPT_MAX = 256
"""Runs remembered of all members in one term. Each restart of a member begins a run."""

SMALL_BYTES_MAX = 256 * 1024
"""Up to this size, an append costs more for being a message than for its bytes."""

REPEATED_PROBE_BYTES_MAX = 4096
"""An unanswered probe is repeated after each heartbeat. Heartbeats overtake entries, so the first one may
still be on its way, and large copies would clog a thin link."""


class SeenRequests:
    """The forwarded batches of one run that came in this term: all up to `_floor`, and those in `_above`."""

    __slots__ = ("_above", "_floor")

    def __init__(self) -> None:
        self._floor = 0
        self._above: set[int] = set()

    def add(self, request_id: int) -> bool:
        """Note `request_id`; return whether it is new."""
        if request_id <= self._floor or request_id in self._above:
            return False
        self._above.add(request_id)
        if len(self._above) > REQUESTS_KEPT_MAX:
            kept = sorted(self._above)[REQUESTS_KEPT_MAX // 2 :]
            self._floor = kept[0] - 1
            self._above = set(kept)
        return True


class Transfer:
    """A transfer of leadership that is under way (dissertation 3.10)."""

    __slots__ = ("begin_ticks", "reason", "target")

    def __init__(self, target: NodeId, reason: LeaderReason, begin_ticks: int) -> None:
        self.target = target
        self.reason = reason
        self.begin_ticks = begin_ticks


class Leadership:
    """One leader's view, from its election until it steps down."""

    __slots__ = (
        "_asked_ticks",
        "_config",
        "_forwarded",
        "_log",
        "_members",
        "_membership",
        "_others",
        "_pending",
        "_placement",
        "_recent_commits",
        "_send",
        "_ticks",
        "_uncommitted_bytes",
        "command_index",
        "commit_broadcast_pending",
        "commit_limit",
        "control_indexes",
        "eager_commit_index",
        "gathers",
        "has_changed",
        "noop_index",
        "progress",
        "reads",
        "reason",
        "recovery_goal_index",
        "refuses_commands",
        "snapshots_wanted",
        "term",
        "transfer",
    )

    def __init__(
        self,
        config: Config,
        log: RaftLog,
        membership: Membership,
        term: Term,
        send: SendFunction,
        placement: Placement,
        reason: LeaderReason,
    ) -> None:
        self._config = config
        self._log = log
        self._membership = membership
        self._members = sorted(membership.members)
        self._others = [member for member in self._members if member != config.node_id]
        self.term = term
        self._send = send
        self._placement = placement
        self.reason = reason
        """Why this member was elected."""
        self._recent_commits = deque([log.commit_index], maxlen=config.election_timeout_ticks)
        """The commit index at each tick of the last election timeout."""
        self.noop_index: LogIndex = log.last_index + 1
        """Index of the empty entry that begins this term. Once it is committed, everything
        before it is, and reads may begin (known bug 36)."""
        self.progress: dict[NodeId, Progress] = {
            member: Progress(
                log.last_index + 1, Inflights(config.inflight_messages_max, config.inflight_bytes_max)
            )
            for member in self._members
        }
        if config.node_id in self.progress:
            own = self.progress[config.node_id]
            own.become_replicate()
            # Only what is durable counts: a crash could take back the rest, also here (known bug 14).
            own.match_index = log.stable_index
            own.next_index = log.last_index + 1
        self.reads = ReadRounds()
        self.snapshots_wanted: list[NodeId] = []
        """Members found since the last Ready that need entries which the log no longer has."""
        self.recovery_goal_index: LogIndex = 0
        """The goal of recovering members. They have recovered when they acknowledge an entry there."""
        self.commit_limit: LogIndex | None = None
        """Nothing beyond it is committed (`Raft.limit_commits`)."""
        self.refuses_commands = membership.ack.refuses_commands
        """What the newest configuration says. Kept here, since every proposal asks."""
        self.command_index: LogIndex = 0
        """Index of the last command of this term."""
        self.control_indexes: list[LogIndex] = []
        """Indexes of the entries of this term that are not commands. Committed ones are dropped when another
        one is appended."""
        self.eager_commit_index: LogIndex = self.noop_index
        """Members are told at once when this entry, or an earlier one, is committed. Later ones are this
        member's own commands (Config.delays_commits)."""
        self.commit_broadcast_pending = False
        """Whether a member was not told of a commit, because the next append will do that."""
        self._pending: deque[tuple[LogIndex, int]] = deque()
        """(last index, bytes) of what this leader has appended, until that is committed and durable here."""
        self._uncommitted_bytes = 0
        """The sum of `_pending`."""
        self._forwarded: dict[tuple[NodeId, int], SeenRequests] = {}
        self._ticks = 0
        self._asked_ticks: dict[NodeId, int] = {}
        """When each member last forwarded a proposal or a read."""
        self.transfer: Transfer | None = None
        """A leadership transfer is in progress: nothing may be appended until it is done or aborted."""
        self.has_changed = True
        """Something changed since the last `replicate`."""
        self.gathers = False
        """While a small append is under way, further entries wait and leave together (`Raft.gather`)."""

    def check(self) -> None:
        """Raise InvariantViolation unless of each member match < next, and match is within the log (Figure 2,
        volatile state on leaders). Called before each Ready, see `Raft._check_invariants`."""
        last = self._log.last_index
        for member, progress in self.progress.items():
            if not 0 <= progress.match_index < progress.next_index <= last + 1:
                raise InvariantViolation(
                    f"member {member:x} matches through {progress.match_index}, next is"
                    f" {progress.next_index}; the leader's log ends at {last}"
                )

    # The membership

    def reconfigure(self, membership: Membership) -> None:
        """Use another configuration from now on: it is in the log (dissertation 4.1)."""
        self._membership = membership
        self.refuses_commands = membership.ack.refuses_commands
        self._members = sorted(membership.members)
        self._others = [member for member in self._members if member != self._config.node_id]
        for member in self.progress.keys() - membership.members:
            del self.progress[member]
            self._asked_ticks.pop(member, None)
        for member in self._members:
            if member not in self.progress:
                self.progress[member] = self._new_progress()
        if self.transfer is not None and self.transfer.target not in membership.voters:
            self.transfer = None
        self.has_changed = True

    def _new_progress(self) -> Progress:
        config = self._config
        progress = Progress(
            self._log.last_index + 1,
            Inflights(config.inflight_messages_max, config.inflight_bytes_max),
            self._ticks,
        )
        progress.trust()
        return progress

    def changed(self, change: MembershipChange, newest_index: LogIndex) -> Membership:
        """Return the configuration to be appended for `change`; the present one is that of entry
        `newest_index`. Raises ChangeRefused."""
        commit_index, current = self._log.commit_index, self._membership
        if commit_index < self.noop_index:
            # A change of an older leader may be in somebody's log, and be committed by a quorum that does
            # not overlap with ours (known bug 41).
            raise ChangeRefused(ChangeRefusal.NOT_READY)
        if newest_index > commit_index:
            raise ChangeRefused(ChangeRefusal.PENDING)
        if self.transfer is not None:
            raise ChangeRefused(ChangeRefusal.TRANSFERRING)
        new = apply_change(current, change, self._config.learners_max)
        if change.leaves:
            return new
        for learner in sorted(change.voters & current.learners):
            if not self.is_caught_up(learner):
                raise ChangeRefused(ChangeRefusal.LEARNER_BEHIND, learner)
        if change.is_strict and is_at_risk(current, new, self.heard() & current.members):
            # A leader this young has not had the time to hear everyone who is there.
            raise ChangeRefused(ChangeRefusal.NOT_READY if self.is_young else ChangeRefusal.QUORUM_AT_RISK)
        return new

    def heard(self) -> frozenset[NodeId]:
        """Return the members that answered within the last one to two election timeouts, and this one."""
        answered = {member for member, p in self.progress.items() if p.was_heard_recently}
        return frozenset(answered | {self._config.node_id})

    def is_recovering(self, member: NodeId) -> bool:
        """Whether `member` said that it lost durable data, and has not recovered yet."""
        return self.progress[member].recovering_run > 0

    def heard_quorum(self) -> bool:
        """Whether a quorum, this member included, answered within an election timeout."""
        oldest = self._ticks - self._config.election_timeout_ticks
        answered = {
            member
            for member, p in self.progress.items()
            if p.heard_ticks is not None and p.heard_ticks > oldest
        }
        return self._membership.has_quorum(answered | {self._config.node_id})

    def status(self) -> list[PeerStatus]:
        """Return what is known of each member, this one included."""
        return [
            PeerStatus(
                node_id=member,
                flow=progress.flow.value,
                match_index=progress.match_index,
                next_index=progress.next_index,
                is_active=progress.is_active,
                is_recovering=progress.recovering_run > 0,
                applied_index=progress.applied_index,
                is_heard=progress.was_heard_recently,
                heard_ago_ticks=None if progress.heard_ticks is None else self._ticks - progress.heard_ticks,
            )
            for member, progress in self.progress.items()
        ]

    @property
    def is_young(self) -> bool:
        """Whether this member has led for less than an election timeout."""
        return self._ticks < self._config.election_timeout_ticks

    def is_caught_up(self, learner: NodeId) -> bool:
        """Whether a learner may become a voter without holding up the commits (dissertation 4.2.1)."""
        progress = self.progress[learner]
        return progress.was_heard_recently and progress.is_caught_up(
            self._ticks, self._config.election_timeout_ticks
        )

    # Transfer

    def hand_over(self, target: NodeId, reason: LeaderReason) -> NodeId:
        """See `Raft.transfer_leadership`."""
        transfer = self.transfer
        if transfer is not None and not target:
            return transfer.target
        target = target or self.best_successor()
        if transfer is not None and transfer.target != target:
            raise TransferFailed(f"leadership is already being transferred to {transfer.target:x}")
        if target == self._config.node_id or target not in self._membership.voters:
            raise TransferFailed(f"{target:x} is not another voter" if target else "there is no other voter")
        if self.is_recovering(target):
            raise TransferFailed(f"{target:x} lost durable data and is recovering: it may not lead")
        if transfer is None:
            self.begin_transfer(target, reason)
        return target

    def begin_transfer(self, target: NodeId, reason: LeaderReason) -> None:
        """Hand over to `target`, a voter, as soon as it has the whole log."""
        self.transfer = Transfer(target, reason, self._ticks)
        self._maybe_time_out(target)
        self.has_changed = True

    def best_successor(self) -> NodeId:
        """Return the best of the other voters, even if none is fit to lead; NO_NODE if there is none."""
        return max(self._other_voters(), key=self._rank, default=NO_NODE)

    def place(self) -> None:
        """Once a tick: begin a transfer if another voter should lead (placement.py)."""
        placement, voters = self._placement, self._other_voters()
        delays_ms = {member: self.progress[member].delay_ms for member in voters if self._answers(member)}
        placement.speed.compare(self._membership, {member: ms for member, ms in delays_ms.items() if ms})
        successors, reason = placement.successors([member for member in voters if self._is_fit(member)])
        if successors and self.transfer is None and not self._membership.is_joint:
            target = max(successors, key=self._rank)
            placement.back_off_from(target, reason)
            self.begin_transfer(target, reason)

    def _other_voters(self) -> list[NodeId]:
        """Return those that could take over. A recovering voter would refuse."""
        voters = self._membership.voters
        return [member for member in self._others if member in voters and not self.is_recovering(member)]

    def _rank(self, member: NodeId) -> tuple[bool, int, LogIndex]:
        progress = self.progress[member]
        priority = self._placement.priority(member) if self._is_fit(member) else -1
        return progress.was_heard_recently, priority, progress.match_index

    def _answers(self, member: NodeId) -> bool:
        """Whether `member` has answered within half an election timeout, or two heartbeats."""
        config, heard_ticks = self._config, self.progress[member].heard_ticks
        silence_ticks = max(config.election_timeout_ticks // 2, 2 * config.heartbeat_ticks)
        return heard_ticks is not None and self._ticks - heard_ticks <= silence_ticks

    def _is_fit(self, member: NodeId) -> bool:
        """Whether `member` answers, is not slow, and is at most an election timeout behind in applying."""
        progress = self.progress[member]
        applied_index = progress.reported_index if progress.delay_ms else progress.match_index
        return (
            self._answers(member)
            and progress.flow is Flow.REPLICATE
            and applied_index >= self._recent_commits[0]
            and not self._placement.speed.is_too_long(progress.delay_ms)
        )

    def is_transfer_overdue(self) -> bool:
        """Whether the transfer has taken an election timeout, and so has failed (dissertation 3.10)."""
        transfer = self.transfer
        return transfer is not None and (
            self._ticks - transfer.begin_ticks >= self._config.election_timeout_ticks
        )

    def _maybe_time_out(self, member: NodeId) -> None:
        """Tell `member` to campaign if it is the transfer's target and lacks nothing. This is sent again at
        each of its answers: the message may be lost, and a late one is of an older term."""
        transfer = self.transfer
        if (
            transfer is not None
            and member == transfer.target
            and not self.is_recovering(member)
            and self.progress[member].match_index == self._log.last_index
        ):
            self._send(
                TimeoutNow(
                    sender=self._config.node_id, to=member, term=self.term, reason=int(transfer.reason)
                )
            )

    # Proposals

    def append_commands(self, payloads: Sequence[bytes]) -> LogIndex:
        """Append commands, all or none; return the index of the first. Raises Overloaded."""
        log, pending = self._log, self._pending
        # What the others have committed stays in memory until our own disk has it, which may be slower.
        done_index = min(log.commit_index, log.stable_index)
        while pending and pending[0][0] <= done_index:
            self._uncommitted_bytes -= pending.popleft()[1]
        size = sum(map(len, payloads)) + len(payloads) * ENTRY_OVERHEAD_BYTES
        # A batch larger than the whole limit may go when nothing waits: otherwise it never could.
        if pending and self._uncommitted_bytes + size > self._config.uncommitted_bytes_max:
            raise Overloaded(
                f"more than {self._config.uncommitted_bytes_max} bytes are waiting to be committed"
            )
        first, term = log.last_index + 1, self.term
        self.command_index = first + len(payloads) - 1
        self._record_pending(self.command_index, size)
        log.append([Entry(index, term, _COMMAND, data) for index, data in enumerate(payloads, first)])
        return first

    def _record_pending(self, last_index: LogIndex, size_bytes: int) -> None:
        self._pending.append((last_index, size_bytes))
        self._uncommitted_bytes += size_bytes
        self.has_changed = True

    def control_appended(self, entry: Entry) -> None:
        """Note an entry that is not a command."""
        self._record_pending(entry.index, entry_bytes(entry))
        self.eager_commit_index = entry.index
        self.control_indexes = [older for older in self.control_indexes if older > self._log.commit_index]
        self.control_indexes.append(entry.index)

    def record_caller(self, member: NodeId) -> None:
        """Note that `member` has forwarded a proposal or a read."""
        if member in self.progress:
            self._asked_ticks[member] = self._ticks

    def members_with_callers(self) -> list[NodeId]:
        """Return the members that have forwarded a proposal or a read within an election timeout."""
        oldest = self._ticks - self._config.election_timeout_ticks
        return [member for member, ticks in self._asked_ticks.items() if ticks >= oldest]

    def is_duplicate(self, propose: Propose | ChangeRequest) -> bool:
        """Note a forwarded batch; return whether it has come before in this term.

        A gRPC stream duplicates nothing, but another network may, or somebody may replay it (fault matrix
        M6). If the commands were appended twice, they would be applied twice.
        """
        run = (propose.sender, propose.run_id)
        seen = self._forwarded.get(run)
        if seen is None:
            if len(self._forwarded) >= RUNS_KEPT_MAX:
                del self._forwarded[next(iter(self._forwarded))]
            seen = self._forwarded[run] = SeenRequests()
        return not seen.add(propose.request_id)

    # Replication

    def replicate(self) -> None:
        """Send each member what its window allows, and begin a round of reads if one is due.

        This is called once for each Ready, not once for each proposal, so everything that gathered in a turn
        of the event loop leaves in one message. A member that is far behind gets one message now, and the
        next one with the next Ready: reading and packing a whole window of old entries once blocked the loop
        for 0.2 s.
        """
        self.has_changed = self.commit_broadcast_pending = False
        for member in self._others:
            if self._send_append(member, even_if_empty=False):
                self.has_changed = True
        commit_index = self._log.commit_index
        if self.reads.waiting and commit_index >= self.noop_index and self.reads.begin(commit_index):
            self.reads.acked(self._config.node_id, self.reads.current)
            self._send_round()

    def _send_append(self, member: NodeId, *, even_if_empty: bool, is_repeated_probe: bool = False) -> bool:
        """Send an append if there is a reason to. Return whether another one may follow at once."""
        progress = self.progress[member]
        if progress.is_paused:
            return False
        log = self._log
        prev_index = progress.next_index - 1
        if prev_index == log.last_index and not even_if_empty:
            if not self._must_send_commit(progress):
                return False
        is_replicating = progress.flow is Flow.REPLICATE
        if self.gathers and is_replicating and not even_if_empty:
            if 0 < progress.inflights.bytes < SMALL_BYTES_MAX:
                return False
        full = is_replicating and progress.inflights.is_full
        bytes_max = self._config.append_bytes_max
        if is_repeated_probe:
            bytes_max = min(bytes_max, REPEATED_PROBE_BYTES_MAX)
        try:
            prev_term = log.term(prev_index)
            entries = () if full else log.entries(prev_index + 1, log.last_index + 1, bytes_max)
        except Compacted:
            progress.become_snapshot()
            self.snapshots_wanted.append(member)
            return False
        if is_repeated_probe and entries_bytes(entries) > REPEATED_PROBE_BYTES_MAX:
            entries = ()
        if not entries and not even_if_empty and not self._must_send_commit(progress):
            return False
        self._send(
            AppendEntries(
                sender=self._config.node_id,
                to=member,
                term=self.term,
                prev_index=prev_index,
                prev_term=prev_term,
                entries=entries,
                commit_index=log.commit_index,
                needs_no_reply=not entries
                and not even_if_empty
                and not full
                and is_replicating
                and not progress.recovering_run,
                checksums=log.checksums(prev_index) if progress.flow is Flow.PROBE else (),
            )
        )
        last_index = prev_index + len(entries)
        progress.sent(last_index, entries_bytes(entries), log.commit_index)
        return bool(entries) and last_index < log.last_index

    def _must_send_commit(self, progress: Progress) -> bool:
        """Whether to tell a member of a commit although there are no entries to send."""
        if not progress.can_send_commit(self._log.commit_index):
            return False
        if progress.sent_commit >= self.eager_commit_index and progress.flow is Flow.REPLICATE:
            self.commit_broadcast_pending = True
            return False
        return True

    def broadcast_commit(self) -> None:
        """Tell the members of the commits that no append has told them."""
        if self.commit_broadcast_pending:
            self.eager_commit_index = max(self.eager_commit_index, self._log.commit_index)
            self.has_changed = True

    def append_replied(self, reply: AppendEntriesReply) -> None:
        """Take in a follower's answer to an append."""
        progress = self.progress.get(reply.sender)
        if progress is None:
            return
        if not (reply.recovering or progress.recovering_run):
            progress.heard(self._ticks)
        elif not self._recovery_replied(progress, reply):
            return
        log = self._log
        if not reply.rejected:
            if progress.flow is Flow.SNAPSHOT and reply.match_index + 1 >= log.first_index:
                # The snapshot is installed, or was not needed: the log has what follows (etcd PR 10308).
                progress.become_probe()
            # No member can have entries that we never had: such an answer is wrong.
            if reply.match_index <= log.last_index and progress.accepted(reply.match_index):
                self.has_changed = True
            if reply.sender in self._membership.learners:
                progress.record_round(log.last_index, self._ticks, self._config.election_timeout_ticks)
            self._maybe_time_out(reply.sender)
            return
        is_short = min(reply.hint_index, reply.reject_index - 1) < progress.match_index
        # Only answers to the present probe count: a whole window of refusals may arrive late.
        if is_short and progress.flow is Flow.PROBE and reply.reject_index == progress.next_index - 1:
            self._regressed(reply.sender, progress)
        probe_index = min(reply.hint_index, log.last_index)
        if reply.hint_term > 0 and probe_index >= log.first_index:
            probe_index = log.find_conflict_by_term(probe_index, reply.hint_term).index
        if progress.refused(reply.reject_index, probe_index):
            self._send_append(reply.sender, even_if_empty=True)
            self.has_changed = True

    def _regressed(self, member: NodeId, progress: Progress) -> None:
        """A member refuses what it has acknowledged. One such answer may be late. If they go on, the member
        runs with an older copy of its disk and cannot know it, so it is told."""
        progress.regressions += 1
        if progress.regressions >= REGRESSIONS_MAX:
            self._send_goal(member, run_id=0, index=progress.match_index)

    def _recovery_replied(self, progress: Progress, reply: AppendEntriesReply) -> bool:
        """Take in an answer of a member that is recovering, or was. Return whether it describes the member's
        present log."""
        self._record_recovering(progress, reply.recovering)
        if reply.recovering:
            return reply.recovering == progress.recovering_run
        if reply.rejected:
            # It claims nothing and only makes us probe, so it does not matter when it was sent.
            return True
        if reply.match_index < progress.goal_index:
            # It was sent before the loss. It would count entries that are not there any more.
            return False
        progress.become_recovered()
        progress.heard(self._ticks)
        return True

    def _record_recovering(self, progress: Progress, run_id: int) -> None:
        if run_id not in (0, progress.recovering_run, progress.recovered_run):
            progress.become_recovering(run_id, self._log.last_index)
            self.recovery_goal_index = self._log.last_index + 1
            self.has_changed = True

    def applied(self, member: NodeId, index: LogIndex) -> None:
        """A member says that it has applied everything through `index`. This never falls (fault matrix
        A10)."""
        progress = self.progress.get(member)
        if progress is not None and not progress.recovering_run and index <= self._log.last_index:
            progress.applied_index = max(progress.applied_index, index)

    def snapshot_finished(self, member: NodeId, index: LogIndex) -> None:
        """Sending a snapshot has ended, and the member says that it has everything through `index`.

        Its acknowledgement travels another way, and may be lost or late. A probe from the member's earlier
        position would find that the log begins later, and ask for another snapshot although nothing is
        missing. So the probe starts after `index`. Only the answer to it counts as an acknowledgement.
        """
        progress = self.progress.get(member)
        if progress is not None and progress.flow is Flow.SNAPSHOT:
            progress.become_probe(min(index, self._log.last_index))
            self.has_changed = True

    def commit(self) -> bool:
        """Commit what a quorum has, this member's disk included, up to the limit. Return whether the commit
        index rose."""
        log = self._log
        own = self.progress.get(self._config.node_id)
        if own is not None and log.stable_index > own.match_index:
            own.match_index, own.next_index = log.stable_index, log.last_index + 1
        index = self.quorum_commit_index()
        if self.commit_limit is not None:
            index = min(index, self.commit_limit)
        if not log.commit_to(index):
            return False
        self.has_changed = True
        return True

    def quorum_commit_index(self) -> LogIndex:
        """Return the last index that may be committed now: a quorum has it, and it is of this term, since an
        entry of an older term could still be replaced (paper 5.4.2, Figure 8; known bug 1)."""
        index = self._membership.quorum_index(
            {member: 0 if p.recovering_run else p.match_index for member, p in self.progress.items()}
        )
        commit_index = self._log.commit_index
        return index if index > commit_index and index >= self.noop_index else commit_index

    # Heartbeats, reads, the quorum check

    def tick(self) -> None:
        self._ticks += 1
        self._recent_commits.append(self._log.commit_index)

    def read_requested(self, request: ReadIndex) -> None:
        """Answer another member's reads at once if they need no round (reads.py), or else let them wait."""
        sender, commit_index = request.sender, self._log.commit_index
        self.record_caller(sender)
        if commit_index >= self.noop_index and self._is_confirmed_by(request):
            own_id = self._config.node_id
            self._send(
                ReadIndexReply(own_id, sender, self.term, request.position, request.run_id, commit_index)
            )
        else:
            self.reads.add(sender, Waiter(request.position, request.run_id))
            self.has_changed = True

    def _is_confirmed_by(self, request: ReadIndex) -> bool:
        return request.confirms_leader and self._membership.has_quorum((self._config.node_id, request.sender))

    def _send_round(self) -> None:
        reads = self.reads
        if self._config.asks_quorum_first and reads.quickest:
            reads.unasked = [member for member in self._others if member not in reads.quickest]
        self._send_heartbeats([member for member in self._others if member not in reads.unasked])

    def widen_round(self) -> None:
        """Send the round of reads to the members that have not been asked."""
        self._send_heartbeats([member for member in self._others if member in self.reads.unasked])
        self.reads.unasked = []

    def send_heartbeats(self) -> None:
        """Send the periodic heartbeat. The next round of reads finds out again who is quickest."""
        self.reads.quickest, self.reads.unasked = [], []
        for progress in self.progress.values():
            progress.is_checked = False
        self._send_heartbeats(self._others)

    def _send_heartbeats(self, members: Sequence[NodeId]) -> None:
        for member in members:
            commit_index = min(self.progress[member].match_index, self._log.commit_index)
            self._send(
                Heartbeat(
                    sender=self._config.node_id,
                    to=member,
                    term=self.term,
                    commit_index=commit_index,
                    read_position=self.reads.current,
                    quorum_delay_ms=self._placement.speed.quorum_delay_ms,
                    reason=self.reason,
                )
            )

    def heartbeat_replied(self, reply: HeartbeatReply) -> None:
        """Take in a follower's answer to a heartbeat: it is there, and takes us for its leader."""
        progress = self.progress.get(reply.sender)
        if progress is None:
            return
        self._record_recovering(progress, reply.recovering)
        is_probed = progress.flow is Flow.PROBE and progress.paused
        progress.paused = False
        if progress.recovering_run:
            # It ignores the commit index in heartbeats, so an empty append has to tell it.
            self._send_append(reply.sender, even_if_empty=True, is_repeated_probe=is_probed)
            self._send_goal(reply.sender, progress.recovering_run, progress.goal_index)
            self.has_changed = True
            return
        if reply.recovering:
            return
        progress.heard(self._ticks)
        progress.delay_ms, progress.reported_index = reply.delay_ms, reply.applied_index
        is_behind = progress.match_index < self._log.last_index
        if progress.flow is Flow.PROBE or (is_behind and not progress.is_checked):
            # Everything in flight may have been lost: an empty append finds out. Rounds of reads bring
            # thousands of these replies, and one check in each heartbeat interval is enough.
            progress.is_checked = reply.read_position > 0
            self._send_append(reply.sender, even_if_empty=True, is_repeated_probe=is_probed)
        self.reads.acked(reply.sender, reply.read_position)
        self._maybe_time_out(reply.sender)
        self.has_changed = True

    def _send_goal(self, member: NodeId, run_id: int, index: LogIndex) -> None:
        self._send(
            RecoveryGoal(
                sender=self._config.node_id,
                to=member,
                term=self.term,
                run_id=run_id,
                index=index,
            )
        )

    def check_quorum(self) -> bool:
        """Return whether a quorum has answered since the last call."""
        active = {member for member in self._members if self.progress[member].is_active}
        active.add(self._config.node_id)
        for progress in self.progress.values():
            progress.was_active, progress.is_active = progress.is_active, False
        return self._membership.has_quorum(active)

    def unreachable(self, member: NodeId) -> None:
        """Messages to `member` were lost: probe for its position again."""
        progress = self.progress.get(member)
        if progress is not None and progress.flow is Flow.REPLICATE:
            progress.become_probe()
            self.has_changed = True
