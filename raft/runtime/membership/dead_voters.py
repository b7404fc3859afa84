"""Removes dead or displaced voters beyond `target_voters`. `removal` in join_rules.py selects them.

A removal is an ordinary membership change, so a majority of the old voters must commit it. Nothing else is
persisted: after a crash or an election, the leader decides again.
"""

import logging
import time
from collections.abc import Set
from typing import NamedTuple

from raft.core.errors import ChangeRefused
from raft.core.raw_node import RawNode
from raft.core.ready import Role
from raft.core.types import MembershipChange, NodeId, Term
from raft.core.view import RaftView
from raft.runtime.config import NodeConfig
from raft.runtime.membership import evictions, join_rules
from raft.runtime.membership.join_rules import SILENCE_ELECTION_TIMEOUTS, Liveness
from raft.runtime.membership.joining import NotYet
from raft.transport.interface import Transport

logger = logging.getLogger(__name__)


class FailureDetector:
    """Measures at the leader how long each member has been silent. Valid only while this member leads.

    Nothing is persisted or handed over. A new leader counts from zero, so an election can only delay a
    removal. Time is counted in ticks, so a pause of the leader's process does not count as silence. A
    connected member is never silent, even if it sends no valid replies, for example while recovering lost
    entries.
    """

    def __init__(self, config: NodeConfig, core: RaftView, transport: Transport) -> None:
        self._core = core
        self._transport = transport
        self._election_ticks = config.election_timeout_ticks
        self._silent_ticks = SILENCE_ELECTION_TIMEOUTS * config.election_timeout_ticks
        self._dead_ticks = max(config.dead_voter_timeout_s / config.tick_interval_s, self._silent_ticks)
        self._ticks = 0
        self._unheard_since: dict[tuple[Term, NodeId], int] = {}
        """The tick at which each member that never responded to this leader was first seen disconnected."""

    def tick(self) -> None:
        self._ticks += 1

    def silent(self) -> set[NodeId]:
        """Return the members that have been silent for SILENCE_ELECTION_TIMEOUTS."""
        return {node_id for node_id, ticks in self._silence_ticks().items() if ticks >= self._silent_ticks}

    def liveness(self) -> Liveness:
        silence, status = self._silence_ticks(), self._core.status()
        heard = {
            peer.node_id: peer.heard_ago_ticks for peer in status.peers if peer.heard_ago_ticks is not None
        }
        answering = {status.node_id, *(i for i, ticks in heard.items() if ticks < self._election_ticks)}
        dead = [node_id for node_id, ticks in silence.items() if ticks >= self._dead_ticks]
        recently_heard = {node_id for node_id, ticks in heard.items() if ticks < self._dead_ticks}
        return Liveness(
            answering=frozenset(answering),
            suspected=frozenset((recently_heard | silence.keys()) - answering - {*dead}),
            dead=tuple(sorted(dead, key=lambda node_id: (-silence[node_id], node_id))),
            leader=status.node_id,
        )

    def _silence_ticks(self) -> dict[NodeId, int]:
        """Return for how long each disconnected member has been silent."""
        status, connected = self._core.status(), self._transport.connected()
        disconnected = [peer for peer in status.peers if peer.node_id not in {status.node_id, *connected}]
        unheard = [(status.term, peer.node_id) for peer in disconnected if peer.heard_ago_ticks is None]
        self._unheard_since = {key: self._unheard_since.get(key, self._ticks) for key in unheard}
        silence = {peer.node_id: peer.heard_ago_ticks or 0 for peer in disconnected}
        return silence | {node_id: self._ticks - since for (_, node_id), since in self._unheard_since.items()}


class Removals(NamedTuple):
    """The dead members that a node has removed or replaced as the leader, since it started."""

    total: int = 0
    last_unix_s: float = 0.0


class DeadVoters:
    """At the leader, proposes the removal of dead voters. All methods run on the event loop's thread."""

    def __init__(self, config: NodeConfig, core: RawNode, transport: Transport) -> None:
        self._target = config.target_voters
        self._core = core
        self.detector = FailureDetector(config, core.view, transport)
        self.removals = Removals()
        self._uncommitted: Set[NodeId] = frozenset()
        self._logged_obstacle: str | None = None

    def tick(self) -> None:
        self.detector.tick()
        if self._uncommitted:
            self._count_committed()
        if self._target and self._core.view.role is Role.LEADER:
            self._remove_one()

    def propose(self, change: MembershipChange) -> None:
        """Append a leader-initiated change, which may remove members. Dead members are counted in `removals`
        once it commits. Raises ChangeRefused."""
        if self._target:
            change = evictions.with_markers(change, self._core.view.membership.effective)
        dead = change.removes & self.detector.silent()
        self._core.propose_change(change)
        self._uncommitted = self._uncommitted | dead

    def _count_committed(self) -> None:
        view = self._core.view.membership
        for node_id in sorted(self._uncommitted - view.committed.members):
            logger.warning("dead member %x was removed: its machine can rejoin only with a new id", node_id)
            self.removals = Removals(self.removals.total + 1, time.time())
        # If a member is a voter or learner again, its removal was rolled back.
        self._uncommitted = (self._uncommitted & view.committed.members) - (
            view.effective.voters | view.effective.learners
        )

    def _remove_one(self) -> None:
        current, liveness = self._core.view.membership.effective, self.detector.liveness()
        try:
            change = join_rules.removal(current, self._target, liveness)
            if change is not None:
                self.propose(change)
        except ChangeRefused as error:
            logger.debug("the removal of a voter is deferred: %s", error)
            return
        except NotYet as obstacle:
            if str(obstacle) != self._logged_obstacle:
                self._logged_obstacle = str(obstacle)
                logger.warning("%s", obstacle)
            return
        self._logged_obstacle = None
        for node_id in change.removes if change else ():
            logger.info(
                "removing the %s voter %x: the cluster has %d voters, and needs %d",
                "dead" if node_id in liveness.dead else "spare",
                node_id,
                len(current.voters),
                self._target,
            )
