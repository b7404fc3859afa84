"""Probes which members each voter can reach, so that a leader can choose its successor (ADR 0053).

    leader --LinkProbe--> voter --LinkProbe--> every other member
    leader <-LinkReport-- voter <-LinkReport--

The leader asks each voter to probe the other members. The voter reports those that have answered it within an
election timeout, so each link is tested in both directions. With more than three voters the leader always
probes, since it may have to transfer leadership at any moment. With three or fewer, the leader and any active
voter form a majority, so it probes only if the ack policy needs the reports.

The results affect only the choice of leader, never what is committed or acknowledged, and are not persisted.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Final

from raft.core.messages import LinkProbe, LinkReport
from raft.core.types import NodeId

if TYPE_CHECKING:
    from raft.core.leader import Leadership
    from raft.core.raft import Raft

PROBES_PER_TIMEOUT: Final = 4
"""The probe rate while a transfer is likely: high enough that one lost probe does not look like an outage."""
IDLE_PROBES_PER_TIMEOUT: Final = 2
"""The probe rate at other times: the lowest at which each reply is renewed before it expires."""


class Links:
    """On a voter, probes the other members. On the leader, collects the voters' reports."""

    __slots__ = ("_core", "_reply_ttl_ticks", "_reports", "are_wanted")

    def __init__(self, core: Raft) -> None:
        self._core = core
        self._reply_ttl_ticks: dict[NodeId, int] = {}
        """On a follower: the ticks left until each member's last reply expires."""
        self._reports: dict[NodeId, frozenset[NodeId] | None] = {}
        """On the leader: the peers that each responsive member can reach, according to its last report. A
        member's first report is stored as None, because it is sent before that member has probed anyone."""
        self.are_wanted = False
        """Whether the ack policy needs reports, however many voters there are."""

    def step(self, message: LinkProbe | LinkReport) -> None:
        """Handle a message of the current term."""
        core, sender = self._core, message.sender
        membership = core.configurations.newest.membership
        if sender not in membership.members or core.is_recovering:  # a recovering member does not count
            return
        if isinstance(message, LinkProbe):
            core.send(LinkReport(core.node_id, sender, core.term, sorted(self._reply_ttl_ticks)))
            if sender == core.leader and core.node_id in membership.voters:
                self._probe(membership.members - {sender})
        elif core.leadership is None:
            self._reply_ttl_ticks[sender] = core.config.election_timeout_ticks
        else:
            self._reports[sender] = frozenset(message.reached) if sender in self._reports else None

    def tick(self) -> None:
        core, leadership = self._core, self._core.leadership
        self._reply_ttl_ticks = {
            member: remaining - 1 for member, remaining in self._reply_ttl_ticks.items() if remaining
        }
        if leadership is None or not (self.are_wanted or self._has_many_voters(leadership)):
            self._reports.clear()
            return
        self._reports = {
            member: reached for member, reached in self._reports.items() if leadership.is_responsive(member)
        }
        heard = leadership.heard()
        is_likely = self.are_wanted or core.placement.may_yield_to(heard & leadership.membership.voters)
        probes = PROBES_PER_TIMEOUT if is_likely else IDLE_PROBES_PER_TIMEOUT
        if leadership.age_ticks % max(1, core.config.election_timeout_ticks // probes) == 0:
            self._probe(heard)

    def _has_many_voters(self, leadership: Leadership) -> bool:
        """Whether there are more than three voters, including those being removed."""
        membership = leadership.membership
        return len(membership.voters | membership.voters_outgoing | {self._core.node_id}) > 3

    def reached_by(self, voter: NodeId, leadership: Leadership) -> frozenset[NodeId] | None:
        """Return the members that `voter` reaches, itself included; None if that is not known yet."""
        reported = self._reports.get(voter)
        if reported is None:
            return None
        # These members have only just reconnected, and have not answered a probe yet.
        unknown = (member for member in leadership.heard() if self._reports.get(member) is None)
        return reported | {voter, self._core.node_id, *filter(leadership.is_responsive, unknown)}

    def _probe(self, members: Iterable[NodeId]) -> None:
        core = self._core
        for member in sorted(members):
            if member != core.node_id:
                core.send(LinkProbe(core.node_id, member, core.term))
