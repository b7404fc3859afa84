"""Compares the members' states, and takes a diverged member out of service (ADR 0041).

Members exchange *votes*, their records of which commands failed (votes.py), and digests of their states. Each
StateReport is self-contained, so losing one is harmless. Members send their votes to the leader immediately,
and the leader sends its vote and the decisions to the members at which somebody waits. Each member also
broadcasts its report on every tick in which it changes, and once per election timeout. A member judges only
its own state:

    serving --an outcome contradicts a decision--> suspect ---its digest is a sound voter's--> serving
       |                                              '--it is not, and is overruled--> diverged
       |                                                                  rebuilding <--backoff--'
       |--overruled by voters that share another digest--> diverged --restart--> rebuilding
       '--a command of a newer version--> outdated --restart with that version--> serving

    rebuilding --a voter's snapshot--> serving                          A new member starts as rebuilding.

A voter is *sound* if it has a state that is not suspect. Calls to a suspect member block. If only the digests
differ, the member must be restarted: the mismatch would recur after an automatic rebuild, and reads would see
it until the next comparison.

Only a majority of sound voters can overrule a state, and states copied from another member do not count
(digest_history.py). Without such a majority, each member keeps its state, and `problem` asks the operator to
choose. Unless the operator marks a disputed state as trusted (files.py), it is not sent to other members, and
serves reads only if a majority shares it.

A member votes in elections and stores the log in all of these states, so the cluster keeps its quorum.
"""

import asyncio
import logging
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any, Final

from raft.common.origin import SWITCH_LEVEL
from raft.core.errors import StateDisputed, StateDiverged, Stopping, TransferFailed, UpgradeRequired
from raft.core.messages import Message, StateReport, StateRequest
from raft.core.placement import LeaderReason
from raft.core.ready import Role
from raft.core.types import LogIndex, NodeId
from raft.replicas.digest_history import DigestHistory, overrules
from raft.replicas.digest_rounds import DigestRounds
from raft.replicas.files import Rebuild
from raft.replicas.held_results import HeldResults
from raft.replicas.log_readers import LogReaders
from raft.replicas.outcomes import Outcomes
from raft.replicas.peer import Peer, VoterVersions, decode_vote, version_error
from raft.replicas.replica import NEW_MEMBER, Replica
from raft.replicas.switch import Switch
from raft.replicas.votes import Electorate, Vote, copy_unanimous, follow_decisions, reconcile
from raft.runtime.components import Components
from raft.runtime.state_check import StateCheck
from raft.runtime.worker import run_in

logger = logging.getLogger(__name__)

REPORT_LIFETIME_PERIODS: Final = 3
"""How long a peer's report stays valid. A period is one election timeout."""

HANDOVER_PERIODS: Final = 10
"""The interval between leadership transfer attempts. A failed attempt blocks writes for one period."""

CHANGE_PERIODS_MAX: Final = 10
"""How long the former voters may still be needed for a decision after a membership change."""

SUSPECT_PERIODS_MAX: Final = 60
"""A state that could not be compared for this long counts as diverged."""

BACKOFF_PERIODS_MAX: Final = 300
"""The cap on the exponential backoff between rebuilds, since snapshots are expensive for the sender. The
backoff resets once a rebuilt state has lasted this long."""

CONFLICT_ADVICE: Final = (
    "What to do: start the voters that are down. If that does not settle it, decide which state is right. "
    "Stop each member that is wrong, move its state/{} away, and start it with the right program; "
    "or remove it"
)

NONDETERMINISM_ADVICE: Final = (
    "What to do: to let a member serve and send its state now, create state/trusted in its data directory, "
    "while it runs. To end the dispute, make `apply` deterministic, and then propose a command that "
    "overwrites the values that differ"
)


class Comparison(StateCheck):
    """Runs this protocol for one member. All methods run on the event loop's thread.

    * The vote passes through three fields: `_replica.vote` is current, `_saved_vote` is in the page cache,
      and `_synced_vote` is on its way to the disk or there. Only the saved vote is counted or reported.
      At most one write of it is in flight (`_is_saving`).
    * `confirmed_index` is at most the decided index, lies before the first outcome that contradicts the vote,
      and is 0 without a state. No result, read or reader of the log is released beyond it.
    * `_divergence` implies that the state is lost, and only `on_restored` clears it. With it,
      `_rebuild_ticks` is None if the member must be restarted.
    * `refusal` is derived from the other fields on each tick. Proposals are paused exactly while
      `_version_max` is None.
    * `_matching_peers`, `_outvoted_peers`, `mismatched` and `_is_trusted` concern the current state, and are
      cleared when a snapshot replaces it.
    * `_suspect_ticks`, `_deadlock_ticks` and `_dispute_ticks` say how long their condition has lasted.
      `_rebuild_ticks`, `_restored_ticks`, `_idle_ticks` and `_next_handover_ticks` are values of `_ticks`.
    """

    is_active = True

    def __init__(self, replica: Replica[Any], components: Components) -> None:
        config, parts, snapshots = components.config, components.parts, components.snapshots
        assert snapshots is not None
        super().__init__(parts, snapshots)
        parts.closing.add(replica.files.close)  # `_save_vote` keeps its files open
        self._replica = replica
        self._core = parts.core.view
        self._applier = applier = components.applier
        self._snapshots = snapshots
        self._proposals = proposals = components.proposals
        self._reads = components.reads
        self._wake = components.wake
        self._stop_serving = components.stop_serving
        self._failed = components.fail
        self._period_ticks = config.election_timeout_ticks
        self._tick_event = asyncio.Event()
        self._lifetime_ticks = REPORT_LIFETIME_PERIODS * self._period_ticks
        self._results = applier.callers = HeldResults(replica, proposals)
        period_s = self._period_ticks * config.tick_interval_s
        self._digests = DigestRounds(replica, applier, asyncio.get_running_loop().time, period_s)
        change_ticks = CHANGE_PERIODS_MAX * self._period_ticks
        self._electorate = Electorate(self._core.membership.committed, change_ticks)
        self._peers: dict[NodeId, Peer] = {}
        self._ticks = self._leader_ticks = self._suspect_ticks = self._next_handover_ticks = 0
        self._deadlock_ticks = self._dispute_ticks = self._restored_ticks = 0
        self._last_comparison: tuple[LogIndex, set[NodeId]] = (0, set())
        """The index of the latest digest, and the members whose digests it was compared with."""
        self._versions = VoterVersions()
        self._outvoted_peers: set[NodeId] = set()
        """The members whose digests differed in a round in which a majority of the voters matched this
        state."""
        self._matching_peers: set[NodeId] = set()
        """The members whose digest was the same when it was last compared."""
        self._is_trusted = False
        self._saved_history: DigestHistory | None = replica.history
        if replica.is_history_lost:
            replica.history = DigestHistory(disputers=self._voter_ids - {self._core.node_id})
        if not (replica.applied_index or snapshots.is_lost):
            replica.history = replica.history._replace(is_copy=False)
        self._last_reported: object = None
        self._progress: tuple[object, LogIndex] = (None, 0)
        """What was last sent between ticks: the saved vote with the suspect index, and the decided index."""
        self._idle_ticks = 0
        """The tick from which this member is idle, unless somebody waits for a decision again."""
        self._has_input = True
        self._counted_index: LogIndex = 0
        self._saved_vote = self._synced_vote = (
            replica.vote.outcomes if replica.has_complete_vote else Outcomes()
        )
        self._is_saving = self._is_sync_due = False
        self._divergence: str | None = None
        """Why the state has diverged, if it has in this process."""
        self._rebuild_ticks: int | None = None if self._is_new else 0
        """The earliest tick at which to request a replacement for a lost state; None if not yet allowed."""
        self._backoff_periods = 0
        self.confirmed_index: LogIndex = 0
        """The state's outcomes are decided up to this index. Later results are withheld from callers."""
        self.mismatched: set[NodeId] = set()
        if not replica.has_complete_vote:
            replica.unrecorded_index = parts.log.last_index
        self._readers = LogReaders(replica, components.committed, self._lifetime_ticks)
        self._switch = Switch(components, is_founder=not (parts.log.last_index or snapshots.is_lost))
        self._attach(components)

    def _attach(self, components: Components) -> None:
        """Put this check in charge of the node's other components."""
        replica, applier, proposals = self._replica, self._applier, self._proposals
        applier.version = replica.version
        applier.apply_some, applier.is_flush_behind = replica.apply_some, replica.is_flush_behind
        self._reads.limit_to(0)
        self._snapshots.donors = self._donors
        proposals.command_version = self.version_of
        self._snapshots.sender.veto = self._reason_not_to_send
        proposals.before_feed = self._propose_switch
        if components.leader_acks is not None:
            components.leader_acks.before_feed = self._propose_switch
        self._gate_proposals()

    @property
    def problem(self) -> str | None:
        if self.refusal is not None:
            return str(self.refusal())
        if self._replica.rebuild is not None:
            return f"waiting for another member's state: {self._replica.rebuild.reason}"
        if self._snapshots.is_lost and self._replica.files.state_error:
            return f"waiting for another member's state: {self._replica.files.state_error}"
        # While the digests of a round are arriving, a dispute may be about to end.
        dispute = self._dispute if self._dispute_ticks > self._period_ticks else None
        return self._deadlock or dispute or self._replica.save_error

    def on_tick(self) -> None:
        self._replica.check_storage()
        self._ticks += 1
        self._tick_event.set()
        replica, is_lost = self._replica, self._snapshots.is_lost
        is_periodic = self._ticks % self._period_ticks == 0
        if is_periodic:
            self._expire_peers()
            self._results.drop_abandoned()
            self._poll_trust_marker()
            for node_id, index in self._contradictions().items():
                self._record_mismatch(node_id, f"the command at index {index} had a different outcome there")
            self._is_sync_due = self._synced_vote != replica.vote.outcomes
            if self._core.role is Role.LEADER and (is_lost or (self.refusal and replica.suspect_index)):
                self._transfer_leadership()
        if self._is_new:
            self._fetch_first_state()
        elif not is_lost and not self._snapshots.installer.is_busy:
            self._begin_digest_round()
            self._compare_digests()
            self._check_suspect_timeout()
            self._break_deadlock()
            self._save_history(retries=is_periodic)
        # A follower lacks the switch if it has run an older release since, or got its state from one.
        is_current = is_periodic and replica.applied_index == self._core.commit_index
        if (self._core.role is Role.LEADER or is_current) and not is_lost:
            self._propose_switch()
        self._count_votes()
        self._update_refusal()
        connected = self._parts.transport.connected()
        state = (is_lost, self._needed_version, self._digests.last, replica.history)
        current = (self.confirmed_index, self._progress, state, connected)
        if current != self._last_reported or is_periodic or self._is_new:
            self._last_reported = current
            self._send(connected)

    def on_message(self, message: Message) -> None:
        if isinstance(message, StateReport):
            self._receive(message)
        elif isinstance(message, StateRequest) and self._is_voter and not self._replica.suspect_index:
            self._snapshots.state_requested(message)

    def _receive(self, report: StateReport) -> None:
        try:
            vote = decode_vote(report)
        except ValueError:
            return  # malformed, and dropped like any such message
        if report.sender not in self._parts.members.effective:
            return
        before = self._peers.get(report.sender)
        self._peers[report.sender] = Peer(report, vote, self._ticks)
        self._versions.record(report.sender, report.version)
        self._switch.record(report.sender, report.switch_level >= self._replica.switch_level)
        was_copy = before is not None and before.report.is_copy and before.has_state
        if report.is_copy and report.has_state and not was_copy:
            # Compare soon: a state from a snapshot is no evidence until its digest has been compared.
            self._digests.is_urgent = True
        self._has_input = True
        if self._core.role is Role.LEADER and before and before.report.is_idle and not report.is_idle:
            self._send([report.sender])
        if report.next_digest_index and not self._snapshots.is_lost:
            self._digests.request(report.next_digest_index)

    def end_turn(self) -> None:
        """Act on the reports that were received and the commands that were applied in this turn."""
        if self._has_input or self._counted_index != self._replica.applied_index:
            self._count_votes()
        if len(self._proposals) or len(self._reads) or self._readers.are_waiting:
            self._await_decisions()
        if self._digests.has_work:
            self._digests.work()
            self._wake()

    def on_restored(self, index: LogIndex) -> None:
        """Resume serving after a snapshot has replaced the state."""
        self._divergence, self._rebuild_ticks, self._has_input = None, 0, True
        self._saved_history, self._restored_ticks = self._replica.history, self._ticks
        self._digests.reset()
        self._digests.is_urgent = True
        self.mismatched.clear()
        self._outvoted_peers, self._matching_peers, self._is_trusted = set(), set(), False
        self._update_refusal()

    # Proposals

    def version_of(self, command: bytes) -> int:
        """Return the version with which to propose a command. Raises Stopping unless this member serves, and
        ProposalDropped if it may not propose that version."""
        if self.refusal is not None:
            raise self.refusal()
        version = self._replica.version_of(command)
        if self._version_max is not None and version > self._version_max:
            raise version_error()
        return version

    def _propose_switch(self) -> bool:
        return self._replica.is_switched or self._switch.propose(self._ticks)

    def _gate_proposals(self) -> None:
        """Pause proposals until this member has a state and knows which versions it may propose."""
        self._version_max: int | None = None if self._snapshots.is_lost else self._find_version_max()
        if self._proposals.is_paused and self._version_max is not None:
            self._proposals.refuse_newer(self._version_max, version_error)
        self._proposals.is_paused = self._version_max is None

    def _find_version_max(self) -> int | None:
        replica = self._replica
        if replica.state_version == replica.version or self._is_voter:
            return replica.version
        membership = self._core.membership.committed
        version = self._versions.majority_version(membership, needs_all=not self._is_past_startup)
        return None if version is None else max(version, replica.state_version)

    # Reports

    def _send(self, receivers: Iterable[NodeId], next_digest_index: LogIndex = 0) -> None:
        self._parts.transport.send([self._report(to, next_digest_index) for to in receivers])

    def _report(self, to: NodeId, next_digest_index: LogIndex) -> StateReport:
        replica, peer, has_state = self._replica, self._peers.get(to), not self._snapshots.is_lost
        saved = self._saved_vote.after(peer.vote.decided_index) if peer is not None else self._saved_vote
        decided_index = min(replica.vote.decided_index, saved.compare(replica.vote.outcomes).same_index)
        digest_index, digest = self._digests.last
        return StateReport(
            self._core.node_id,
            to,
            self._core.term,
            self.confirmed_index if has_state else replica.applied_index,
            digest_index if digest else 0,
            digest,
            next_digest_index,
            vote=(saved.last_index, decided_index, *saved.encode()),
            has_state=has_state,
            suspect_index=replica.suspect_index if has_state else 0,
            version=replica.version,
            is_outdated=self._needed_version > 0,
            is_copy=replica.history.is_copy,
            matched=tuple(sorted(replica.history.matched)),
            switch_level=SWITCH_LEVEL,
            is_trusted=self._is_trusted,
            is_idle=self._ticks >= self._idle_ticks,
        )

    def _expire_peers(self) -> None:
        oldest = self._ticks - self._lifetime_ticks
        self._peers = {node_id: peer for node_id, peer in self._peers.items() if peer.received_ticks > oldest}
        self.mismatched.intersection_update(self._parts.members.effective)
        self._versions.retain(self._parts.members.effective)

    @property
    def _is_past_startup(self) -> bool:
        """Whether the running peers have had time to report since this member started."""
        return self._ticks > self._period_ticks

    @property
    def _is_voter(self) -> bool:
        return self._core.node_id in self._voter_ids

    @property
    def _voter_ids(self) -> frozenset[NodeId]:
        membership = self._core.membership.committed
        return membership.voters | membership.voters_outgoing

    def _voters(self) -> dict[NodeId, Peer]:
        """Return the other voters that have reported recently."""
        voters = self._voter_ids
        return {node_id: peer for node_id, peer in self._peers.items() if node_id in voters}

    def _sound_voters(self) -> dict[NodeId, Peer]:
        contradicting = self._contradictions()
        return {
            node_id: peer
            for node_id, peer in self._voters().items()
            if peer.has_state and not peer.report.suspect_index and node_id not in contradicting
        }

    def _applying_voters(self) -> set[NodeId]:
        connected = self._parts.transport.connected()
        return {i for i, peer in self._voters().items() if peer.can_apply and i in connected}

    def _is_overruled_by(self, voters: Iterable[NodeId]) -> bool:
        histories = {node_id: self._peers[node_id].history for node_id in voters}
        return overrules(histories, self._core.node_id, self._core.membership.committed)

    # Votes

    def _count_votes(self) -> None:
        replica, core, is_lost = self._replica, self._core, self._snapshots.is_lost
        self._has_input, self._counted_index = False, replica.applied_index
        electorate = self._electorate
        electorate.update(
            core.membership.committed, core.commit_index, replica.vote.decided_index, self._ticks
        )
        votes, assenting = self._peer_votes()
        vote = replica.vote if is_lost else replica.vote.continued_by(replica.outcomes)
        vote = follow_decisions(vote, votes, electorate.membership)
        cannot_apply = (
            is_lost or self._needed_version or replica.outcomes.compare(vote.outcomes).different_index
        )
        if cannot_apply and self._is_voter:
            vote = self._copy_votes(vote, votes)
            self._await_decisions()
        replica.vote = vote
        self._save_vote()
        saved = {node_id: other.outcomes for node_id, other in votes.items()}
        saved[core.node_id] = self._saved_vote
        replica.vote = vote = electorate.count(vote, saved, assenting)
        same_index, suspect_index = replica.outcomes.compare(vote.outcomes)
        self.confirmed_index = 0 if is_lost else min(same_index, vote.decided_index)
        self._gate_proposals()
        self._results.release(self.confirmed_index)
        self._gate_reads()
        self._readers.release(self.confirmed_index, self._ticks)
        if self._proposals.fresh and not self._proposals.is_paused:
            # Queued proposals may have been waiting for the state, or for earlier proposals' results.
            self._wake()
        self._send_progress(suspect_index)

    def _await_decisions(self) -> None:
        """Have the leader send its reports at once for a while."""
        was_idle, self._idle_ticks = self._ticks >= self._idle_ticks, self._ticks + self._period_ticks
        if was_idle and self._core.leader in self._peers:
            self._send([self._core.leader])

    def _send_progress(self, suspect_index: LogIndex) -> None:
        """Send a new vote or decision to the members that should not wait for the next tick."""
        core, (sent_vote, sent_index) = self._core, self._progress
        self._progress = vote, index = (self._saved_vote, suspect_index), self._replica.vote.decided_index
        if core.role is not Role.LEADER:
            receivers = [core.leader] if vote != sent_vote and core.leader in self._peers else []
        else:
            receivers = [node_id for node_id, peer in self._peers.items() if not peer.report.is_idle]
            if receivers and vote == sent_vote:
                # A voter that forms a majority with the leader has reached the decision itself.
                has_quorum = self._electorate.membership.has_quorum
                undecided = [i for i in receivers if not has_quorum((core.node_id, i))]
                receivers = undecided if index != sent_index else []
        if receivers:
            self._send(i for i in receivers if self._peers[i].votes)

    def _copy_votes(self, own: Vote, votes: dict[NodeId, Vote]) -> Vote:
        if not self._is_past_startup and len(votes) + 1 < len(self._voter_ids):
            return own
        applying = [votes[node_id].outcomes for node_id in self._applying_voters() & votes.keys()]
        return copy_unanimous(own, applying or [vote.outcomes for vote in votes.values()])

    def _peer_votes(self) -> tuple[dict[NodeId, Vote], set[NodeId]]:
        """Return the other voters' votes, and the ids of voters that cast none and so count as agreeing."""
        voters = self._voters()
        votes = {node_id: peer.vote for node_id, peer in voters.items() if peer.votes}
        return votes, voters.keys() - votes.keys()

    def _contradictions(self) -> dict[NodeId, LogIndex]:
        """Return the voters whose vote contradicts this member's, each with the first such command."""
        own_outcomes = self._replica.vote.outcomes
        matches = {
            node_id: own_outcomes.compare(peer.vote.outcomes) for node_id, peer in self._voters().items()
        }
        return {node_id: match.different_index for node_id, match in matches.items() if match.different_index}

    @property
    def _deadlock(self) -> str | None:
        """A description of a conflict between votes that no decision resolves, or None."""
        for node_id, index in self._contradictions().items():
            if index > self._replica.vote.decided_index or index <= self._peers[node_id].vote.decided_index:
                return (
                    f"the command at index {index} had a different outcome on member {node_id:x}, and "
                    "neither has a majority. What to do: start or remove the down voters, or remove one side"
                )
        return None

    def _break_deadlock(self) -> None:
        """Reconcile the votes of a majority with equal states, after a grace period for the other voters."""
        self._deadlock_ticks = self._deadlock_ticks + 1 if self._deadlock else 0
        if self._deadlock_ticks < self._period_ticks:
            return
        if self._deadlock_ticks == self._period_ticks:
            self._digests.is_urgent = True
        replica, (index, own_digest), voters = self._replica, self._digests.last, self._voters()
        equal = [
            node_id
            for node_id, digest in self._peer_digests().items()
            if digest == own_digest and node_id in voters and not voters[node_id].report.suspect_index
        ]
        is_majority = self._core.membership.committed.has_quorum([self._core.node_id, *equal])
        if replica.suspect_index or not is_majority:
            return
        for node_id in equal:
            replica.vote = reconcile(replica.vote, voters[node_id].vote.outcomes, index)
        if first_index := replica.outcomes.compare(replica.vote.outcomes).different_index:
            self._adopt_outcomes(index)
            self._results.void(first_index, index)

    def _save_vote(self) -> None:
        vote, syncs = self._replica.vote, self._is_sync_due
        if self._is_saving or (vote.outcomes == self._saved_vote and not syncs):
            return
        if not syncs and self._replica.files.is_vote_quick(vote):
            # Handing this to a thread would cost far more than the write, which only reaches the page cache.
            self._replica.files.write_vote(vote, syncs=False)
            self._saved_vote = vote.outcomes
            return

        def on_saved(_: object, error: BaseException | None) -> None:
            if error is not None:
                self._failed(error)
                return
            self._saved_vote, self._is_saving, self._has_input = vote.outcomes, False, True
            self._wake()

        self._is_saving, self._is_sync_due = True, False
        if syncs:
            self._synced_vote = vote.outcomes
        self._parts.snapshot_worker.submit(
            partial(self._replica.files.write_vote, vote, syncs=syncs), on_saved
        )

    # Digests

    def _begin_digest_round(self) -> None:
        if self._core.role is not Role.LEADER or not self._peers:
            return
        suspects = [
            self._replica.suspect_index,
            *(peer.report.suspect_index for peer in self._peers.values()),
        ]
        if self._digests.is_due(max(suspects)):
            index = self._core.log.last_index
            self._send(self._peers, next_digest_index=index)
            self._digests.request(index)

    def _peer_digests(self) -> dict[NodeId, str]:
        """Return the peers' digests at the index of this member's latest digest."""
        index, _ = self._digests.last
        return {
            node_id: peer.report.digest
            for node_id, peer in self._peers.items()
            if index and peer.report.digest_index == index
        }

    def _compare_digests(self) -> None:
        replica, (index, own_digest) = self._replica, self._digests.last
        digests = self._peer_digests() if index <= replica.vote.decided_index else {}
        self._last_comparison = (index, set(digests))
        self._update_history(own_digest, digests if own_digest else {})
        for node_id, digest in digests.items():
            if digest == own_digest:
                self.mismatched.discard(node_id)
            else:
                self._record_mismatch(node_id, f"the digests at index {index} do not match")
        sound = self._sound_voters()
        sound_digests = {
            i: digests[i] for i in digests.keys() & sound if sound[i].report.applied_index >= index
        }
        if 0 < replica.suspect_index <= index:
            if own_digest in sound_digests.values():
                self._adopt_outcomes(index)
            elif self._is_overruled_by(sound_digests) and (
                sound_digests.keys() == sound.keys() or self._suspect_ticks > self._lifetime_ticks
            ):
                self._diverge(self._suspicion, needs_restart=False)
        elif own_digest:
            for digest in set(sound_digests.values()) - {own_digest}:
                if self._is_overruled_by(i for i in sound_digests if sound_digests[i] == digest):
                    self._diverge(f"the majority has a different digest at {index}", needs_restart=True)

    def _adopt_outcomes(self, index: LogIndex) -> None:
        logger.warning("%s, but the states are equal", self._suspicion)
        self._replica.adopt_outcomes(index)
        self._suspect_ticks = 0

    def _update_history(self, own: str, digests: dict[NodeId, str]) -> None:
        equal = {i: self._peers[i].history for i, digest in digests.items() if digest == own}
        history = self._replica.history.after_round(
            self._core.node_id, equal, digests.keys() - equal.keys(), self._core.membership.committed
        )
        stateless = {node_id for node_id, peer in self._peers.items() if not peer.has_state}
        self._replica.history = history._replace(disputers=history.disputers - stateless)
        self._matching_peers = (self._matching_peers - digests.keys()) | equal.keys()
        self._outvoted_peers -= equal.keys()
        if self._core.membership.committed.has_quorum([self._core.node_id, *equal]):
            self._outvoted_peers |= history.disputers | (digests.keys() - equal.keys())
        self._dispute_ticks = self._dispute_ticks + 1 if self._dispute else 0
        if self._dispute_ticks == self._period_ticks:
            logger.error("%s", self._dispute)
            self._digests.is_urgent = True  # a voter may have missed the round, and reads are waiting

    def _save_history(self, *, retries: bool) -> None:
        history = self._replica.history
        if history == self._saved_history or (self._saved_history is None and not retries):
            return

        def on_saved(_: object, error: BaseException | None) -> None:
            if error is not None:
                logger.warning("%s; retrying", error)
                self._saved_history = None

        self._saved_history = history
        self._parts.snapshot_worker.submit(partial(self._replica.files.write_history, history), on_saved)

    def _gate_reads(self) -> None:
        """Block reads while a voter has a different state and no majority has confirmed the local one. Reads
        wait for a while before they are rejected, since digests that resolve the dispute may be in flight."""
        is_readable = self._replica.history.disputers <= self._outvoted_peers or self._has_trusted_state
        is_refused = not is_readable and self._dispute_ticks > self._lifetime_ticks
        self._reads.refusal = partial(StateDisputed, self._dispute) if is_refused else None
        self._reads.limit_to(self.confirmed_index if is_readable or is_refused else 0)

    @property
    def _has_trusted_state(self) -> bool:
        """Whether an operator trusts this member, or one with the same state."""
        return self._is_trusted or any(
            self._peers[i].report.is_trusted for i in self._matching_peers & self._peers.keys()
        )

    def _poll_trust_marker(self) -> None:
        def on_checked(is_trusted: object, _: BaseException | None) -> None:
            self._is_trusted = bool(is_trusted)

        if self._replica.history.disputers or self._is_trusted:
            self._parts.snapshot_worker.submit(self._replica.files.is_trusted, on_checked)

    @property
    def _dispute(self) -> str | None:
        """A description of a digest mismatch that no majority resolves, or None."""
        if not self._replica.history.disputers:
            return None
        members = ", ".join(f"{node_id:x}" for node_id in sorted(self._replica.history.disputers))
        return (
            f"this member's state differs from that of member {members}, and no majority of independent "
            f"states confirms it. Unless {self._replica.files.trusted_path} exists, it is not sent to "
            "other members, and serves reads only if a majority shares it. If all members have always run "
            "the same program, its `apply` is not deterministic: it may depend on a clock, random numbers "
            f"or set ordering. {NONDETERMINISM_ADVICE}. "
            f"If they have run different programs, one of those may be faulty. {self._advice}"
        )

    @property
    def _advice(self) -> str:
        return CONFLICT_ADVICE.format(self._replica.files.state_name)

    def _record_mismatch(self, node_id: NodeId, reason: str) -> None:
        if node_id not in self.mismatched:
            self.mismatched.add(node_id)
            logger.error("the state of member %x differs from this one: %s", node_id, reason)

    def _check_suspect_timeout(self) -> None:
        replica = self._replica
        is_decided = not self._snapshots.is_lost and 0 < replica.suspect_index <= replica.vote.decided_index
        self._suspect_ticks = self._suspect_ticks + 1 if is_decided and self._sound_voters() else 0
        is_overdue = self._suspect_ticks > SUSPECT_PERIODS_MAX * self._period_ticks
        if is_overdue and self._is_overruled_by(self._sound_voters()):
            self._diverge(self._suspicion, needs_restart=False)

    @property
    def _suspicion(self) -> str:
        index, outcomes = self._replica.suspect_index, self._replica.outcomes
        if not (outcomes.covers(index) and self._replica.vote.outcomes.covers(index)):
            return f"a command up to index {index} did not have its recorded outcome on this member"
        here, recorded = ("failed", "success") if outcomes.has_failed(index) else ("succeeded", "failure")
        return f"the command at index {index} {here} here, but is recorded as a {recorded}"

    # Not serving

    def _diverge(self, reason: str, *, needs_restart: bool) -> None:
        self._replica.discard(Rebuild(reason, self._replica.applied_index))
        self._parts.snapshot_worker.submit(self._replica.back_up, self._on_backed_up)
        self._snapshots.installer.lose_state()
        if needs_restart:
            self._rebuild_ticks = None
            advice = "What to do: fix the program, and restart it. It then fetches a voter's state"
        else:
            if self._ticks - self._restored_ticks > BACKOFF_PERIODS_MAX * self._period_ticks:
                self._backoff_periods = 0
            self._rebuild_ticks = self._ticks + self._backoff_periods * self._period_ticks
            self._backoff_periods = min(2 * self._backoff_periods + 1, BACKOFF_PERIODS_MAX)
            advice = "It will fetch a voter's state. What to do: run the same program as the voters"
        self._divergence = f"this member's state has diverged: {reason}. {advice}"

    def _on_backed_up(self, _: object, error: BaseException | None) -> None:
        if error is not None:
            self._failed(error)

    @property
    def _needed_version(self) -> int:
        return self._applier.needed_version or self._replica.needed_version

    def _update_refusal(self) -> None:
        was_serving, self.refusal = self.refusal is None, self._find_refusal()
        if was_serving and self.refusal is not None:
            logger.error("this member stops serving: %s", self.refusal())
            self._stop_serving(self.refusal)

    def _find_refusal(self) -> Callable[[], Stopping] | None:
        replica = self._replica
        if self._needed_version:
            own_version = f"version {replica.version}" if replica.version else "no version"
            message = (
                f"the next command needs version {self._needed_version} of the program, and this member has"
            )
            return partial(UpgradeRequired, f"{message} {own_version}. What to do: upgrade it")
        if self._divergence:
            return partial(StateDiverged, self._divergence)
        if not replica.suspect_index or not self._is_past_startup or self._snapshots.is_lost:
            return None
        if not (sound := self._sound_voters()):
            reason = self._deadlock or (
                "no voter has the right state. What to do: start the voters with the program that first "
                "applied the command"
            )
        elif self._suspect_ticks > self._lifetime_ticks and not self._is_overruled_by(sound):
            reason = f"no majority of independent states overrules it, so it is kept. {self._advice}"
        else:
            return None
        return partial(StateDiverged, f"this member's state has diverged: {self._suspicion}, and {reason}")

    def _transfer_leadership(self) -> None:
        """Transfer leadership to a sound voter, since only the leader can send a snapshot to a follower that
        needs compacted entries."""
        successors = [
            (self._core.connectivity(node_id), peer.report.applied_index, node_id)
            for node_id, peer in self._sound_voters().items()
            if peer.report.applied_index + 1 >= self._core.log.first_index
        ]
        if not successors or self._ticks < self._next_handover_ticks:
            return
        self._next_handover_ticks = self._ticks + HANDOVER_PERIODS * self._period_ticks
        *_, successor = max(successors)
        try:
            self._parts.core.transfer_leadership(successor, LeaderReason.STATE_LOST)
        except TransferFailed as error:
            logger.warning("this leader has no usable state, and cannot transfer leadership: %s", error)

    # Rebuilding

    async def _reason_not_to_send(self, receiver: NodeId) -> str | None:
        """Compare the state with the other running voters, then return why it must not be sent, or None."""
        index, end_ticks = self._replica.applied_index, self._ticks + self._lifetime_ticks
        if receiver in self._parts.transport.connected():
            self._digests.is_urgent |= not self._is_compared(index, receiver)
            while not self._is_compared(index, receiver) and self._ticks < end_ticks:
                self._tick_event.clear()
                await self._tick_event.wait()
        if self._dispute and await run_in(self._parts.snapshot_worker, self._replica.files.is_trusted):
            return self._deadlock
        return self._deadlock or self._dispute

    def _is_compared(self, index: LogIndex, receiver: NodeId) -> bool:
        """Whether this state, at `index` or later, was compared with each voter that applies commands."""
        compared_index, compared = self._last_comparison
        others = self._applying_voters() - {receiver}
        return not others or (compared_index >= index and others <= compared)

    def _donors(self) -> list[NodeId]:
        """Return the members from which a snapshot may be requested now."""
        if self._rebuild_ticks is None or self._ticks < self._rebuild_ticks:
            return []
        voting = {node_id for node_id, peer in self._peers.items() if peer.votes}
        unknown = self._voter_ids - voting - {self._core.node_id} if self._is_past_startup else ()
        return sorted(self._sound_voters() or unknown)

    @property
    def _is_new(self) -> bool:
        rebuild = self._replica.rebuild
        return rebuild is not None and not rebuild.applied_index

    def _fetch_first_state(self) -> None:
        """Request a snapshot once the log has caught up. An earlier snapshot would replace the log, and
        `Node.committed` could then not yield the old commands."""
        core, members = self._core, self._parts.members
        if not core.leader or core.node_id not in members.committed or self._snapshots.installer.is_busy:
            return
        self._leader_ticks += 1
        empty = {i for i, peer in self._peers.items() if not (peer.has_state or peer.report.applied_index)}
        if sound := self._sound_voters().values():
            if core.commit_index >= max(peer.report.applied_index for peer in sound):
                self._rebuild_ticks = 0
        elif self._replica.rebuild == NEW_MEMBER and empty >= self._voter_ids - {core.node_id}:
            logger.warning("no voter with a state is left: replaying the log on this member's initial state")
            self._replica.keep_initial_state()
            self._snapshots.installer.keep_state()
            self._rebuild_ticks = 0
        elif self._leader_ticks >= self._period_ticks:
            self._rebuild_ticks = 0  # a state machine of another kind reports no state
