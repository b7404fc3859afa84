"""Finds out which voters could meet the ack policy as the leader, for leader placement.

    leader --LinkProbe--> voter --LinkProbe--> every other member
    leader <-LinkReport-- voter <-LinkReport--

A voter reports the members that have answered it within an election timeout, so each link is tested in both
directions. The leader probes only while the answer matters: when the members that it hears cannot meet the
policy, or when it may hand over for priority or speed. If a required member is down, nobody reaches it, and
the leader stays.

This affects only who leads, never what is committed or acknowledged. Nothing is durable or outlives a term.
"""

from __future__ import annotations

from collections.abc import Iterable, Set
from typing import Final

from raft.core.messages import LinkProbe, LinkReport
from raft.core.raft import Raft
from raft.core.types import NodeId
from raft.semisync.health import suffice
from raft.semisync.policy import AckView

PROBES_PER_TIMEOUT: Final = 4
"""Probes in each election timeout. A single lost message must not make a link look cut."""


class Reachability:
    """One member's part in the probes, under one leader."""

    def __init__(self, core: Raft) -> None:
        self._core = core
        self._ticks = 0
        self._answered_ticks: dict[NodeId, int] = {}
        """When each member last answered a probe of this one."""
        self._reports: dict[NodeId, frozenset[NodeId]] = {}
        """At the leader: whom each member reaches, according to its latest report."""

    def step(self, message: LinkProbe | LinkReport) -> None:
        """Handle a message of the current term."""
        core, sender = self._core, message.sender
        membership = core.configurations.newest.membership
        if sender not in membership.members or core.is_recovering:  # a recovering member counts for nothing
            return
        if isinstance(message, LinkReport):
            self._answered_ticks[sender] = self._ticks
            self._reports[sender] = frozenset(message.reached)
            return
        oldest = self._ticks - core.config.election_timeout_ticks
        reached = sorted(member for member, ticks in self._answered_ticks.items() if ticks >= oldest)
        core.send(LinkReport(core.node_id, sender, core.term, reached))
        if sender == core.leader and core.node_id in membership.voters:
            self._probe(membership.members - {sender})

    def tick(self, view: AckView | None) -> None:
        """Advance by one tick. A leader passes its view, and the core's placement gets the result."""
        self._ticks += 1
        self._core.placement.meets_policy = {} if view is None else self._survey(view)

    def _survey(self, view: AckView) -> dict[NodeId, bool]:
        core = self._core
        heard = {member for member, acks in view.members.items() if acks.is_heard}
        is_met = suffice(heard, view)
        voters = heard & view.membership.voters
        if not view.settings.policy.is_on or (is_met and not core.placement.may_yield_to(voters)):
            self._reports.clear()
            return {}
        if self._ticks % max(1, core.config.election_timeout_ticks // PROBES_PER_TIMEOUT) == 0:
            self._probe(heard)
        # These are the leader itself, and members of releases up to 0.5.0, which answer no probe.
        assumed = heard - self._reports.keys()
        return {core.node_id: is_met} | {
            voter: _could_lead(voter, {voter, *self._reports[voter], *assumed}, view)
            for voter in voters - assumed
        }

    def _probe(self, members: Iterable[NodeId]) -> None:
        core = self._core
        for member in sorted(members):
            if member != core.node_id:
                core.send(LinkProbe(core.node_id, member, core.term))


def _could_lead(voter: NodeId, reached: Set[NodeId], view: AckView) -> bool:
    return view.membership.has_quorum(reached) and suffice(reached, view._replace(leader=voter))
