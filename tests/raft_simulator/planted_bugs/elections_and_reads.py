"""Planted bugs of elections, of reads, and of liveness.

Some violate no safety property. Only the liveness phase finds them, and mostly only if something stays broken
in it (faults/lasting.py): otherwise the cluster stays available.
"""

from collections.abc import Sequence
from dataclasses import replace
from random import Random

from raft.core.leader import Leadership
from raft.core.messages import Heartbeat, HeartbeatReply, Message, PreVote, RequestVote, RequestVoteReply
from raft.core.raft import Raft
from raft.core.raw_node import RawNode
from raft.core.ready import ReadState, Ready, Role
from raft.core.types import NO_NODE, HardState, LogIndex, NodeId, Term
from raft.runtime.driver import Driver
from raft.runtime.log_stalls import StallDetector
from raft.runtime.node import Node
from raft.runtime.reads import Reads
from raft.testing.faults.environment import EnvironmentFaults
from raft.testing.faults.parts import PARTS, without_parts
from raft.testing.faults.profile import (
    MembershipSettings,
    Profile,
    with_short_lived_leaders,
)
from raft.testing.world.clock import TICK


class VoteNotDurable(RawNode):
    """Stores the term but not the vote (PySyncObj #84: neither was, until 2026)."""

    def ready(self) -> Ready:
        ready = super().ready()
        if ready.append is not None and ready.append.hard_state is not None:
            state = ready.append.hard_state
            forgetful = HardState(state.term, 0, state.commit_index)
            ready.append = replace(ready.append, hard_state=forgetful)
        return ready


class CountsVotesTwice(Raft):
    """Counts answers instead of voters: a vote that arrives twice counts twice (PySyncObj 0.3.17; known bug
    28)."""

    def _step_candidate(self, message: Message) -> None:
        is_grant = isinstance(message, RequestVoteReply) and message.granted
        if is_grant and self.role is Role.CANDIDATE and message.sender in self._votes:
            silent = sorted(self._membership.voters - self._votes.keys())
            self._votes.update(dict.fromkeys(silent[:1], True))
        super()._step_candidate(message)


class ForgetsVoteOnStepDown(Raft):
    """Forgets its vote when it becomes a follower again in the same term (Hazelcast PR 16643; known bug
    12)."""

    def become_follower(self, term: Term, leader: NodeId) -> None:
        is_same = term == self.term
        super().become_follower(term, leader)
        if is_same:
            self.voted_for = NO_NODE


class ComparesLengthOnly(Raft):
    """Votes for any candidate whose log is as long, whatever its terms (async-raft a48a3282; known bug 7)."""

    def _step_vote_request(self, message: RequestVote | PreVote) -> None:
        last = self.log.last_position
        if message.last_index >= last.index:
            message = replace(message, last_term=max(message.last_term, last.term))
        super()._step_vote_request(message)


class _TellsRawCommit(Leadership):
    __slots__ = ()

    def _send_heartbeats(self, members: Sequence[NodeId]) -> None:
        for member in members:
            self._send(
                Heartbeat(
                    sender=self._config.node_id,
                    to=member,
                    term=self.term,
                    commit_index=self._log.commit_index,
                    read_position=self.reads.current,
                )
            )


class _OtherLeadership(Raft):
    planted: type[Leadership]

    def become_leader(self) -> None:
        super().become_leader()
        assert self.leadership is not None
        self.leadership.__class__ = self.planted


class HeartbeatTellsRawCommit(_OtherLeadership):
    """Tells followers in heartbeats of commits that they have not acknowledged, and they believe it whatever
    their own logs have (etcd #16220; known bug 6)."""

    planted = _TellsRawCommit

    def _step_heartbeat(self, message: Heartbeat) -> None:
        if not self.is_recovering:
            self.log.commit_to(min(message.commit_index, self.log.last_index))
        super()._step_heartbeat(message)


class VotesByPriority(Raft):
    """Gives no vote to a member of priority 0, although that may have the only complete log (braft #321)."""

    def _step_vote_request(self, message: RequestVote | PreVote) -> None:
        if self.placement.priority(message.sender):
            super()._step_vote_request(message)


def priorities_and_a_dead_member(profile: Profile, random: Random) -> Profile:
    """No faults, except that priorities change, and that a member stays down in the end."""
    environment = EnvironmentFaults(lasting=("down",))
    return replace(without_parts(profile, PARTS), voters=3, priority_ticks=5.0, environment=environment)


class StaleRead(Raft):
    """Answers reads from the leader's commit index without asking whether it still leads."""

    def read_index(self) -> int:
        position = super().read_index()
        if self.role is Role.LEADER and self.log.commit_index >= self._leading().noop_index:
            if self.reads.confirm(position):
                self.next_ready.reads += (ReadState(position, self.log.commit_index),)
        return position


class _ReadsAtOnce(Leadership):
    __slots__ = ()

    def replicate(self) -> None:
        super().replicate()
        if self.reads.begin(self._log.commit_index):
            self.reads.acked(self._config.node_id, self.reads.current)
            self.send_heartbeats()


class ReadsBeforeOwnCommit(_OtherLeadership):
    """Answers reads as a new leader before an entry of its own term is committed (etcd #7331; known bug
    36)."""

    planted = _ReadsAtOnce


class _TakesAnyReply(Leadership):
    __slots__ = ()

    def heartbeat_replied(self, reply: HeartbeatReply) -> None:
        super().heartbeat_replied(replace(reply, read_position=self.reads.current))


class ReadsByOldReplies(_OtherLeadership):
    """Takes the answer to an older heartbeat for one to the newest round of reads (etcd #20418; known bug
    37)."""

    planted = _TakesAnyReply


class _ServesWhatIsThere(Reads):
    def confirmed(self, state: ReadState, applied_index: LogIndex) -> None:
        super().confirmed(ReadState(state.position, 0), applied_index)


class ReadsBeforeApplied(Node):
    """Answers a read when it is confirmed, before its index is applied (dissertation 6.4)."""

    def _make_driver(self) -> Driver:
        driver = super()._make_driver()
        driver.reads.__class__ = _ServesWhatIsThere
        return driver


class _StaysPaused(Leadership):
    __slots__ = ()

    def heartbeat_replied(self, reply: HeartbeatReply) -> None:
        progress = self.progress.get(reply.sender)
        if progress is None or not progress.paused:
            super().heartbeat_replied(reply)
        else:
            progress.heard(self.age_ticks)
            self.reads.acked(reply.sender, reply.read_position)


class WindowStaysFull(_OtherLeadership):
    """Sends a follower nothing more once everything on its way was lost (etcd PR 14633; known bug 33)."""

    planted = _StaysPaused


class IgnoresLowerTerms(Raft):
    """Does not answer a leader of an older term, which then leads on and on (etcd #8501; known bug 23)."""

    def _step_lower_term(self, message: Message) -> None:
        pass


class _HasAlwaysQuorum(Leadership):
    __slots__ = ()

    def check_quorum(self) -> bool:
        super().check_quorum()
        return True


class LeadsWithoutQuorum(_OtherLeadership):
    """Goes on as a leader that hears nobody, and keeps all others from being elected (Cloudflare 2020; known
    bug 25 c, d)."""

    planted = _HasAlwaysQuorum


class AnyRequestResetsTimer(Raft):
    """Restarts its election timeout at every request for its vote, granted or not (braft #465; known bug
    26)."""

    def _step_vote_request(self, message: RequestVote | PreVote) -> None:
        super()._step_vote_request(message)
        self.election_timer.elapsed_ticks = 0

    def step(self, message: Message) -> None:
        if isinstance(message, RequestVote | PreVote):
            self.election_timer.elapsed_ticks = 0
        super().step(message)


class _SeesNoStall(StallDetector):
    def tick(self, ticks: int, job: int, flush_progress: object = None) -> None:
        pass


class LeadsWithHungDisk(Node):
    """Does not notice that a write of its log never returns, and leads on (hashicorp/raft #503; known bug
    31)."""

    def _make_driver(self) -> Driver:
        driver = super()._make_driver()
        driver.components.stall_detector.__class__ = _SeesNoStall
        return driver


# Conditions that make these bugs show


def terms_rise_apart(profile: Profile, random: Random) -> Profile:
    """Members that are cut off campaign, and return with higher terms."""
    profile = without_parts(profile, PARTS)
    core = replace(profile.core, pre_vote=False, check_quorum=True, election_timeout_ticks=10)
    return replace(profile, voters=3, core=core, partition_ticks=20.0, partition_length_ticks=80.0)


def replies_are_late(profile: Profile, random: Random) -> Profile:
    """A leader that is cut off still gets what was sent to it before."""
    network = replace(
        profile.network,
        delay_min=10,
        delay_max=100,
        drop=0.0,
        slow=0.3,
        slow_max=80 * TICK,
        in_order=False,
        cut_in_flight=False,
    )
    return replace(
        profile,
        voters=3,
        core=replace(profile.core, pre_vote=True, check_quorum=False, election_timeout_ticks=6),
        network=network,
        membership=MembershipSettings(),
        crash_ticks=0.0,
        crash_after_event=0.0,
        pause_ticks=0.0,
        disk_error_ticks=0.0,
        partition_ticks=20.0,
        partition_length_ticks=80.0,
        clients=6,
        keys=1,
        think_ticks_max=1.0,
        timeout_ticks=20.0,
        read_share=0.5,
    )


def somebody_stays_deaf(profile: Profile, random: Random) -> Profile:
    """No faults, except for members that everybody hears and that hear nobody, forever (known bug 25 c)."""
    profile = without_parts(profile, PARTS)
    core = replace(profile.core, pre_vote=True, check_quorum=True)
    environment = EnvironmentFaults(lasting=("deaf",))
    return replace(profile, voters=5, core=core, environment=environment, clock_skew=0.5, detect_cut=0.0)


def a_disk_hangs(profile: Profile, random: Random) -> Profile:
    """No faults, except for disks that hang forever."""
    profile = without_parts(profile, PARTS)
    core = replace(profile.core, pre_vote=True, check_quorum=True)
    return replace(profile, voters=3, core=core, environment=EnvironmentFaults(lasting=("stalled",)))


def leaders_change_often(profile: Profile, random: Random) -> Profile:
    """No faults, except that leaders are struck right after they are elected or have committed."""
    profile = with_short_lived_leaders(without_parts(profile, PARTS), random)
    return replace(profile, voters=3, clients=6, keys=1, read_share=0.5, timeout_ticks=6.0)
