"""A node's coordinator dependencies: its store, clocks and participant client."""

from collections.abc import Callable
from dataclasses import dataclass, field
from random import Random
from typing import Final, Protocol

from coordinator.acks import AckBarrier, no_policy
from coordinator.clocks.clock import Clock
from coordinator.metrics import Metrics
from coordinator.models import effects_of
from coordinator.participants.admission import Admission
from coordinator.participants.protocol import Answer, Request
from coordinator.storage.kv import KV, DeleteRange
from coordinator.transaction import Status, Transaction

HEARTBEAT_TIMEOUT_S: Final = 1.0
"""An executor is fenced after this long without a heartbeat, unless the store needs more time."""
ID_RETENTION_S: Final = 7 * 86_400


class Participants(Protocol):
    async def call(self, request: Request) -> Answer: ...


@dataclass(frozen=True, slots=True)
class Dependencies:
    """The dependencies that all transactions of a node share. Tests and simulations substitute their own."""

    kv: KV
    clock: Clock
    participants: Participants
    admission: Admission
    random: Random
    unix_ms: Callable[[], int]
    node: str
    """The name of this member, for the timeline."""
    metrics: Metrics = field(default_factory=Metrics)
    ack_barrier: AckBarrier = no_policy
    heartbeat_timeout_s: float = HEARTBEAT_TIMEOUT_S
    """The heartbeat timeout after which this node fences another executor."""
    delete_range: DeleteRange | None = None
    """Set only for a store that rejects the coordinator's writes when it is full."""
    id_retention_s: int = ID_RETENTION_S
    """How long the id and the outcome of a transaction are remembered after it has been removed."""

    async def update_clocks(self) -> None:
        """Catch up with the store, unless the clocks are known to be current. Raises KVUnavailable.

        Call this before starting a deadline or a timer, so that it counts from when the cluster accepts it.
        """
        if not self.clock.is_current:
            await self.kv.catch_up()

    def finish(self, transaction: Transaction) -> None:
        """Record a transaction's finish time and, if it failed, its remaining effects."""
        if transaction.status is Status.FAILED:
            transaction.effects = effects_of(transaction)
        transaction.finished_unix_ms = self.unix_ms()
        transaction.finished_steady_ms = self.clock.steady.now()
