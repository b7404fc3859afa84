"""Coordinates sending, receiving, installing and requesting snapshots for the driver.

A member can lose its state while its log is intact. Any other member can supply a replacement, since
committed state is the same everywhere. The leader cannot detect the loss, because the member's log is
complete. The member therefore requests a snapshot, alternating between the leader and each peer in turn.
"""

import logging
from collections.abc import Callable, Sequence
from typing import Final

from raft.core.messages import StateRequest
from raft.core.raw_node import RawNode
from raft.core.ready import Role, SnapshotFinished
from raft.core.types import LogIndex, NodeId
from raft.runtime.config import NodeConfig
from raft.runtime.factories import RandomBits
from raft.runtime.snapshots.installer import Installer
from raft.runtime.snapshots.receiver import SnapshotReceiver
from raft.runtime.snapshots.sender import SnapshotSender
from raft.runtime.state_machine import SnapshotMachine
from raft.runtime.stats import NodeStats
from raft.runtime.worker import Worker
from raft.storage.past_terms import PastTerms
from raft.transport.interface import Transport

logger = logging.getLogger(__name__)

REQUEST_INTERVAL_TICKS: Final = 20
"""The interval between snapshot requests. A repeated request to a member that is already sending is
harmless."""


class Snapshots:
    """The driver's interface to snapshots. All methods run on the event loop's thread. `others` returns the
    other members."""

    def __init__(
        self,
        machine: SnapshotMachine,
        *,
        installer: Installer,
        config: NodeConfig,
        core: RawNode,
        terms: PastTerms,
        others: Callable[[], Sequence[NodeId]],
        transport: Transport,
        worker: Worker,
        random_bits: RandomBits,
        stats: NodeStats,
        wake: Callable[[], None],
    ) -> None:
        self._core = core
        self._transport = transport
        self._wake = wake
        self.installer = installer
        self.receiver = SnapshotReceiver(
            machine, worker=worker, installer=installer, config=config, stats=stats, others=others
        )
        self.sender = SnapshotSender(
            machine,
            log=core.view.log,
            membership_at=core.view.membership_at,
            terms_through=lambda index: terms.through(index, core.view.log),
            config=config,
            transport=transport,
            random_bits=random_bits,
            stats=stats,
            is_lost=lambda: self.is_lost,
            match_index_of=self._match_index_of,
            ended=self._on_transfer_ended,
        )
        self._others = others
        self.donors = others
        """Returns the members that may be asked for their state now."""
        self._request_count = 0
        self._ticks_until_request = 0

    @property
    def is_lost(self) -> bool:
        return self.installer.is_lost

    @property
    def outpaced(self) -> frozenset[NodeId]:
        return frozenset(self.sender.outpaced if self._core.view.role is Role.LEADER else ())

    def tick(self) -> None:
        """Request a snapshot periodically, while this member's state is lost and none is arriving."""
        if not self.is_lost or self.installer.is_busy or self.receiver.is_receiving:
            return
        self._ticks_until_request -= 1
        if self._ticks_until_request > 0:
            return
        others = self.donors()
        if not others:
            return
        self._ticks_until_request = REQUEST_INTERVAL_TICKS
        leader = self._core.view.leader
        turn = self._request_count
        self._request_count += 1
        donor = leader if turn % 2 == 0 and leader in others else others[turn // 2 % len(others)]
        if turn == 0:
            logger.warning("the state here is lost, or this member is new: asking the others for a snapshot")
        request = StateRequest(
            self._core.view.node_id, donor, self._core.view.term, self.installer.needed_index
        )
        self._transport.send([request])

    def state_requested(self, request: StateRequest) -> None:
        """Send a snapshot to a member that has lost its state."""
        if request.to == self._core.view.node_id and request.sender in self._others():
            self.sender.want(request.sender, request.index)

    def stop(self) -> None:
        """Stop receiving and installing snapshots. The sender is stopped separately, afterwards."""
        self.receiver.stop()
        self.installer.stop()

    def _match_index_of(self, node_id: NodeId) -> LogIndex:
        peers = self._core.view.status().peers
        return next((peer.match_index for peer in peers if peer.node_id == node_id), 0)

    def _on_transfer_ended(self, node_id: NodeId, index: LogIndex) -> None:
        self._core.report(SnapshotFinished(node_id, index))
        self._wake()
