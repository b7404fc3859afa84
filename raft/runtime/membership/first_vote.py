"""Decides when a newly started member may vote, given that it may have silently lost votes or acknowledged
entries.

    restart (its log has entries):   once all other voters have answered, or an election timeout has passed
    bootstrap (it never had a log):  once all initial members have connected, or a leader has sent entries

Restart: each start of a member gets a *start id* (raft/storage/starts.py), and in every handshake the peer
reports the last one it saw. If the member has no record of that id, its disk was rolled back, and it enters
recovery. A sole voter has no peers to ask and votes immediately, unless its data directory was copied since
the last start. Such a copy may predate the other members, so the voter waits once for them to connect.

Bootstrap: a wiped disk looks like a new one. If a majority were enough, a wiped member and a member that
starts late could bootstrap the cluster again while the third holds acknowledged writes. A member rejects a
known peer whose data directory has changed, and the rejected peer exits (raft/transport/handshake.py).
"""

import logging
from typing import Final

from raft.core.raw_node import RawNode
from raft.core.ready import DiskRolledBack, HoldVotes
from raft.core.types import NodeId
from raft.runtime.config import NodeConfig
from raft.storage.directory import DataDirectory
from raft.transport.handshake import StartIdStore

logger = logging.getLogger(__name__)

WAIT_AFTER_COPY_S: Final = 15.0
"""How long a single voter waits, once, after its data directory was copied."""


class FirstVote(StartIdStore):
    """Withholds a member's votes after startup. Owned by the driver, and used only on the loop's thread."""

    def __init__(self, config: NodeConfig, core: RawNode, directory: DataDirectory) -> None:
        self._core = core
        self._directory = directory
        is_new = not (core.view.last_index or core.view.term or directory.is_joined)
        self._is_founding = is_new and not config.founds_by_majority
        membership = core.view.membership.effective
        others = directory.members if is_new else membership.voters | membership.voters_outgoing
        self._awaited = set(others) - {config.node_id}
        self._logged_missing: tuple[str, ...] = ()
        self._left_ticks = config.election_timeout_ticks
        is_copy = directory.starts.is_copied and not self._awaited
        if is_copy:
            self._left_ticks = round(WAIT_AFTER_COPY_S / config.tick_interval_s)
            logger.warning(
                "%s was copied since the last start, and this member knows of no other voter. In case "
                "the cluster has grown since the copy was made, waiting %g s for other members to connect "
                "before serving alone",
                directory.path,
                WAIT_AFTER_COPY_S,
            )
        if self._awaited or is_copy:
            core.report(HoldVotes(True))

    @property
    def missing(self) -> tuple[str, ...]:
        """Names of the initial members that a new cluster still waits for."""
        if not self._is_founding or not self._core.view.holds_votes:
            return ()
        return tuple(self._directory.members[node_id].name for node_id in sorted(self._awaited))

    def tick(self, connected: frozenset[NodeId]) -> None:
        """Advance one tick while the core withholds votes. `connected` are the members with an open stream,
        whose handshakes have reported the last start id they saw from this member."""
        self._left_ticks -= 1
        were_awaited = bool(self._awaited)
        self._awaited -= connected
        if self._is_founding:
            is_wait_over = not self._awaited or self._core.view.last_index > 0
        else:
            is_wait_over = self._left_ticks <= 0 or (were_awaited and not self._awaited)
        if is_wait_over:
            if self._directory.starts.is_copied:
                self._directory.trust_copy()
            self._core.report(HoldVotes(False))
        elif self._is_founding and self._left_ticks <= 0 and self.missing != self._logged_missing:
            self._logged_missing = self.missing
            logger.info(
                "a new cluster begins when all its members have met; not met yet: %s",
                ", ".join(self._logged_missing),
            )

    # StartIdStore interface

    @property
    def own(self) -> int:
        return self._directory.starts.own

    def last_known_start(self, node_id: NodeId) -> int:
        return self._directory.starts.last_known_start(node_id)

    def remember(self, node_id: NodeId, start: int) -> None:
        if node_id in self._core.view.membership.effective.members:
            self._directory.remember_start(node_id, start)

    def check_reported_start(self, start: int) -> None:
        if start and self._directory.check_reported_start(start):
            self._warn("a peer has seen a start of this member that is not recorded there")
            self._core.report(DiskRolledBack())

    def disk_rolled_back(self) -> None:
        """Record that the data directory was rolled back to an older copy, as the core learned from the
        leader."""
        self._directory.record_rollback()
        self._warn("it lacks entries that this member acknowledged to the leader")

    def _warn(self, reason: str) -> None:
        logger.warning(
            "%s is an older copy: %s. Acknowledged writes may be missing. This member cannot vote or count "
            "toward a quorum until it has caught up with a leader",
            self._directory.path,
            reason,
        )

    def recovered(self) -> None:
        """Record that everything this member ever acknowledged is durable here again."""
        self._directory.record_recovered()
