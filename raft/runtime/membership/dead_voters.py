"""Removes dead or displaced voters beyond `target_voters`. `removal` in join_rules.py decides.

A removal is an ordinary change of the members, so a majority of the old voters must commit it. Nothing else
is stored: after a crash or an election, the leader decides afresh.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Set
from typing import NamedTuple

from raft.core.errors import ChangeRefused
from raft.core.raw_node import RawNode
from raft.core.ready import Role
from raft.core.types import MembershipChange, NodeId
from raft.runtime.config import NodeConfig
from raft.runtime.membership import evictions, join_rules
from raft.runtime.membership.failure_detector import FailureDetector
from raft.runtime.membership.joining import NotYet
from raft.transport.interface import Transport

logger = logging.getLogger(__name__)


class Removals(NamedTuple):
    """The dead members that a node has removed or replaced as the leader, since it started."""

    total: int = 0
    last_unix_s: float = 0.0


class DeadVoters:
    """Owned by the driver; all methods run on the event loop's thread."""

    def __init__(self, config: NodeConfig, core: RawNode, transport: Transport) -> None:
        self._target = config.target_voters
        self._core = core
        self.detector = FailureDetector(config, core.view, transport)
        self.removals = Removals()
        self._uncommitted: Set[NodeId] = frozenset()
        self._logged_obstacle = ""

    def tick(self) -> None:
        self.detector.tick()
        if self._uncommitted:
            self._count_committed()
        if self._target and self._core.view.role is Role.LEADER:
            self._remove_one()

    def propose(self, change: MembershipChange) -> None:
        """Append a change of this leader's own, which may remove members. Dead ones are counted once it is
        committed. Raises ChangeRefused."""
        if self._target:
            change = evictions.with_markers(change, self._core.view.membership.effective)
        dead = change.removes & self.detector.silent()
        self._core.propose_change(change)
        self._uncommitted = self._uncommitted | dead

    def _count_committed(self) -> None:
        view = self._core.view.membership
        for node_id in sorted(self._uncommitted - view.committed.members):
            logger.warning(
                "the dead member %x is removed: its machine can return only under a new id", node_id
            )
            self.removals = Removals(self.removals.total + 1, time.time())
        # Back among the voters or learners, a member's removal was rolled back.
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
        self._logged_obstacle = ""
        for node_id in change.removes if change else ():
            logger.info(
                "removing the %s voter %x: the cluster has %d voters, and needs %d",
                "dead" if node_id in liveness.dead else "spare",
                node_id,
                len(current.voters),
                self._target,
            )
