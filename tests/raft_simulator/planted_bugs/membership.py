"""Planted bugs of membership changes, and of who may vote."""

from collections.abc import Sequence
from dataclasses import replace
from random import Random

from raft.core.changes import apply_change, leave_joint
from raft.core.config import Config
from raft.core.configurations import Configuration, Configurations
from raft.core.errors import ChangeRefusal, ChangeRefused
from raft.core.leader import Leadership
from raft.core.messages import PreVote, RequestVote
from raft.core.raft import Raft
from raft.core.reconfiguration import Reconfiguration
from raft.core.types import Entry, HardState, LogIndex, Membership, MembershipChange, NodeId, StoredLog
from raft.testing.faults.parts import PARTS, without_parts
from raft.testing.faults.profile import MembershipSettings, Profile, with_concurrent_changes
from raft.testing.world.clock import TICK


class _OneServerAtOnce(Reconfiguration):
    __slots__ = ()

    def _begin(self, change: MembershipChange, leadership: Leadership) -> LogIndex:
        current = self._core.configurations.newest
        if current.index > self._core.commit_index:
            raise ChangeRefused(ChangeRefusal.PENDING)
        new = apply_change(current.membership, change, self._core.config.learners_max)
        new = leave_joint(new) if new.is_joint else new
        if len(new.voters ^ current.membership.voters) > 1:
            raise ChangeRefused(ChangeRefusal.MALFORMED)
        return self.append(new, leadership)


class ChangesOneServerAtOnce(Raft):
    """Changes one voter at a time, not jointly, and as soon as it leads (dissertation, errata; known bug
    41)."""

    def become_leader(self) -> None:
        super().become_leader()
        self.reconfiguration.__class__ = _OneServerAtOnce


class CountsLearners(Raft):
    """Asks learners for their votes, and counts them."""

    def _count_votes(self) -> None:
        if sum(self._votes.values()) > len(self._membership.voters) // 2:
            self._votes = dict.fromkeys(self._membership.members, True)
        super()._count_votes()

    def _request_pre_votes(self) -> None:
        super()._request_pre_votes()
        last = self.log.last_position
        for peer in sorted(self._membership.learners):
            question = PreVote(self.node_id, peer, self.term + 1, last_index=last.index, last_term=last.term)
            self.send(question)

    def _request_votes(self, *, forced: bool = False) -> None:
        super()._request_votes(forced=forced)
        last = self.log.last_position
        for peer in sorted(self._membership.learners):
            question = RequestVote(self.node_id, peer, self.term, last_index=last.index, last_term=last.term)
            self.after_sync.append(question)


class LosesJointAtRestart(Raft):
    """Restarts in the last configuration that is not joint (canonical/raft #354; known bug 21)."""

    def __init__(
        self,
        config: Config,
        *,
        log: StoredLog,
        hard_state: HardState,
        membership: Membership,
        applied_index: LogIndex,
        random: Random,
        is_recovering: bool = False,
    ) -> None:
        super().__init__(
            config,
            log=log,
            hard_state=hard_state,
            membership=membership,
            applied_index=applied_index,
            random=random,
            is_recovering=is_recovering,
        )
        known = self.configurations
        simple = [found for found in known._history if not found.membership.is_joint]
        known._history, known._committed_position = simple or [Configuration(0, membership)], 0
        known._refresh()
        known.commit_to(self.log.commit_index)
        self._membership = known.newest.membership


class _NothingReplaced(Configurations):
    __slots__ = ()

    def truncate(self, first: LogIndex) -> bool:
        return False


class KeepsReplacedConfiguration(Raft):
    """Stays in a configuration whose entry another leader has replaced (canonical/raft #354; known bug
    42)."""

    def _append(self, entries: Sequence[Entry]) -> None:
        self.configurations.__class__ = _NothingReplaced
        super()._append(entries)


class _CountsItself(Leadership):
    __slots__ = ()

    def quorum_commit_index(self) -> LogIndex:
        own, log = self._config.node_id, self._log
        match = {member: self.progress[member].counted_index for member in self._members}
        match[own] = log.stable_index

        def held(half: frozenset[NodeId]) -> LogIndex:
            return sorted((match.get(member, 0) for member in half | {own}), reverse=True)[len(half) // 2]

        halves = (self.membership.voters, self.membership.voters_outgoing)
        index = min(held(half) for half in halves if half)
        return index if index > log.commit_index and log.term(index) == self.term else log.commit_index


class RemovedLeaderCountsItself(Raft):
    """Counts its own log even when it is no longer a voter (hashicorp/raft #83; known bug 43)."""

    def become_leader(self) -> None:
        super().become_leader()
        assert self.leadership is not None
        self.leadership.__class__ = _CountsItself


def members_change_often(profile: Profile, random: Random) -> Profile:
    """Many changes are requested, joint configurations last, and members crash or are cut off in them."""
    membership = MembershipSettings(
        spares=16,
        change_ticks=2.0,
        learners_max=3,
        explicit=0.5,
        non_strict=1.0,
        join_ticks_max=1.0,
        linger_ticks_max=20.0,
    )
    profile = without_parts(profile, PARTS)
    return replace(
        profile,
        voters=3,
        core=replace(profile.core, election_timeout_ticks=6, heartbeat_ticks=1),
        network=replace(profile.network, delay_min=10, delay_max=300),
        membership=membership,
        write_delay_max=TICK // 4,
        crash_ticks=20.0,
        down_ticks_max=2.0,
        cut_after_event=0.1,
        partition_length_ticks=30.0,
        clients=2,
        think_ticks_max=1.0,
        timeout_ticks=6.0,
    )


def changes_are_replaced(profile: Profile, random: Random) -> Profile:
    """Leaders are cut off with changes that nobody else has, and no restart makes them read their logs."""
    return with_concurrent_changes(members_change_often(profile, random), random)
