"""Bugs that the explorer must find: the simulator's bugs in the core, and some that need a rarer order of
events than a random run is likely to draw."""

from collections.abc import Callable
from dataclasses import replace

from raft.core.leader import Leadership
from raft.core.messages import (
    AppendEntries,
    Message,
    PreVote,
    Propose,
    ReadIndex,
    ReadIndexReply,
    RecoveryGoal,
    RequestVote,
    TimeoutNow,
)
from raft.core.raft import Raft
from raft.core.raw_node import RawNode
from raft.core.reads import ReadRounds, Waiter
from raft.core.types import Membership, NodeId, Term
from raft.runtime.node import Node
from raft.testing.planted_bug import PlantedBug
from tests.explorer.mutants import mutant
from tests.explorer.planted_ack_bugs import ACK_BUGS
from tests.explorer.planted_offer_bugs import OFFER_BUGS, OPEN_OFFER_BUGS
from tests.explorer.planted_recovery_bugs import RECOVERY_BUGS
from tests.raft_simulator.planted_bugs.catalog import PLANTED_BUGS


class KeepsDeposedGoal(Raft):
    """Keeps a recovery goal when the term changes."""

    def _enter_term(self, term: Term) -> None:
        goal_index = self.recovery._goal_index
        super()._enter_term(term)
        self.recovery._goal_index = goal_index


class UncommittedGoal(RawNode):
    """Recovers as soon as it has stored the goal, so it may have forgotten a vote that can still count."""

    def has_ready(self) -> bool:
        raft, recovery = self._raft, self._raft.recovery
        if 0 < recovery._goal_index <= raft.stable_index and raft.log.last_term == raft.term:
            recovery._goal_index = min(recovery._goal_index, raft.commit_index)
        return super().has_ready()


class TakesGoalOfEarlierRun(Raft):
    """Takes a late recovery goal that was set before it lost data again."""

    def _step_follower(self, message: Message) -> None:
        if isinstance(message, RecoveryGoal):
            message = replace(message, run_id=self.recovery.run or message.run_id)
        super()._step_follower(message)


class TakesReadOfEarlierRun(Raft):
    """Serves a read at the index that it was given for another one, before it restarted."""

    def _step_follower(self, message: Message) -> None:
        if isinstance(message, ReadIndexReply):
            message = replace(message, run_id=self.run_id)
        super()._step_follower(message)


def _confirming(rule: Callable[[Membership, ReadIndex], bool]) -> type[Raft]:
    """Return a core that answers a follower's reads without a round whenever `rule` allows it."""
    return mutant(Leadership, _is_confirmed_by=lambda self, request: rule(self.membership, request))


def _any_member(membership: Membership, request: ReadIndex) -> bool:
    return request.confirms_leader and len(membership.voters) <= 3


def _new_voters(membership: Membership, request: ReadIndex) -> bool:
    return request.confirms_leader and Membership(membership.voters).has_quorum((request.sender, request.to))


def _even_if_recovering(membership: Membership, request: ReadIndex) -> bool:
    return membership.has_quorum((request.sender, request.to))


class TrustsTransferTarget(Raft):
    """Votes for the target of a transfer without comparing logs, though the transfer may have timed out."""

    def _step_vote_request(self, message: RequestVote | PreVote) -> None:
        if isinstance(message, RequestVote) and message.forced:
            message = replace(message, last_term=message.term)
        super()._step_vote_request(message)


class SuspicionSkipsLogCheck(Raft):
    """Votes for the first candidate while it suspects its leader, to fail over faster."""

    def _step_vote_request(self, message: RequestVote | PreVote) -> None:
        if self.election_timer.suspects_leader:
            message = replace(message, last_term=message.term)
        super()._step_vote_request(message)


class FollowerCommitsOwnTail(Raft):
    """Commits up to the end of its own log, and not only what an append has compared with the leader's."""

    def _step_append(self, message: AppendEntries) -> None:
        log = self.log
        is_taken = message.prev_index + len(message.entries) > log.commit_index
        is_taken = is_taken and log.matches(message.prev_index, message.prev_term)
        super()._step_append(message)
        if is_taken:
            log.commit_to(min(message.commit_index, log.last_index))


class _JoinableRounds(ReadRounds):
    __slots__ = ()

    def add(self, node_id: NodeId, waiter: Waiter) -> None:
        super().add(node_id, waiter)
        if self.in_flight:
            newest = self.in_flight.pop()
            waiters = dict(newest.waiters) | {node_id: self.waiting.pop(node_id)}
            self.in_flight.append(newest._replace(waiters=tuple(waiters.items())))


class ReadJoinsRunningRound(Raft):
    """Lets a read share a round that began before it."""

    def become_leader(self) -> None:
        super().become_leader()
        self._leading().reads = _JoinableRounds()


class VoteRequestBeforeSync(Raft):
    """Asks for votes before its term, its own vote and its log are durable."""

    def _request_votes(self, *, forced: bool = False) -> None:
        held = len(self.after_sync)
        super()._request_votes(forced=forced)
        self.next_ready.messages += self.after_sync[held:]
        del self.after_sync[held:]


class TakesOverWhileRecovering(Raft):
    """Campaigns when the leader hands over, although it has lost data meanwhile."""

    def _step_follower(self, message: Message) -> None:
        if not isinstance(message, TimeoutNow):
            super()._step_follower(message)
            return
        run, self.recovery.run = self.recovery.run, 0
        super()._step_follower(message)
        self.recovery.run = run


class AppendsEveryCopy(Raft):
    """Appends a forwarded proposal again if the network has duplicated it."""

    def _step_propose(self, message: Propose, leadership: Leadership) -> None:
        leadership._forwarded.clear()
        super()._step_propose(message, leadership)


BUGS = {
    bug.name: bug
    for bug in (
        PlantedBug("keeps-deposed-goal", KeepsDeposedGoal),
        PlantedBug("uncommitted-goal", raw_node=UncommittedGoal),
        PlantedBug("takes-goal-of-earlier-run", TakesGoalOfEarlierRun),
        PlantedBug("takes-read-of-earlier-run", TakesReadOfEarlierRun),
        PlantedBug("any-member-confirms", _confirming(_any_member)),
        PlantedBug("new-voters-confirm", _confirming(_new_voters)),
        PlantedBug("recovering-member-confirms", _confirming(_even_if_recovering)),
        PlantedBug("trusts-transfer-target", TrustsTransferTarget),
        PlantedBug("suspicion-skips-log-check", SuspicionSkipsLogCheck),
        PlantedBug("follower-commits-own-tail", FollowerCommitsOwnTail),
        PlantedBug("read-joins-running-round", ReadJoinsRunningRound),
        PlantedBug("vote-request-before-sync", VoteRequestBeforeSync),
        PlantedBug("takes-over-while-recovering", TakesOverWhileRecovering),
        PlantedBug("appends-every-copy", AppendsEveryCopy),
        *OFFER_BUGS.values(),
        *OPEN_OFFER_BUGS.values(),
        *ACK_BUGS.values(),
        *RECOVERY_BUGS.values(),
        *(bug for bug in PLANTED_BUGS.values() if bug.node is Node),
    )
}
