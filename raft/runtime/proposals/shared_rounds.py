"""Group commit across members: lets their commands share one replication round, if the callers can wait.

A round costs every member a sync and several messages, regardless of its size. Members that each propose a
batch and wait for it before proposing the next would take turns, using one round each. The leader therefore
holds a batch until all members of the last round have proposed again, up to the batch's maximum delay
(`patience_s` of Node.propose). Those members then get their results together and stay in step.

    Most batches allow no delay. Such a batch starts the round immediately, and the core gets it along with
    any held batches, in order. After a wait times out, the next round does not wait. Otherwise two members
    could keep missing each other by the same margin forever.

    Raft cannot tell this from network delay: a held batch is not in any log, and is lost if this process
    crashes.
"""

import asyncio
from collections.abc import Callable
from math import inf
from typing import Final

from raft.core.messages import Propose
from raft.core.types import NodeId

BATCH_DELAY_S_MAX: Final = 0.05
"""Upper limit on the delay that a sender may allow. Callers would notice a longer one."""
HELD_MAX: Final = 64
"""The maximum number of forwarded batches to hold. Once it is reached, the round starts."""
IDLE_RESET_S: Final = 0.1
"""After this long without a round, the next round does not wait: rounds are too rare to be worth sharing."""


class SharedRounds:
    """Batches held for the next round. Owned by the leader's driver. `wake` is called when a batch's maximum
    delay expires."""

    def __init__(self, wake: Callable[[], None]) -> None:
        self._loop = asyncio.get_running_loop()
        self._wake = wake
        self.present: set[NodeId] = set()
        """The members that have proposed something for the next round."""
        self._expected: set[NodeId] = set()
        self._last_round_s = -inf
        self._held: list[Propose] = []
        self._deadline_s = inf
        """When the first maximum delay expires."""
        self._timer: asyncio.TimerHandle | None = None
        self._is_due = False

    def hold(self, batch: Propose) -> None:
        """Keep a forwarded batch for the next round."""
        self._held.append(batch)
        self.add_member(batch.sender, batch.max_batch_delay_us / 1e6)

    def add_member(self, member: NodeId, max_batch_delay_s: float) -> None:
        """Record that `member` has a batch for the next round, which may wait up to `max_batch_delay_s`."""
        self.present.add(member)
        if not max_batch_delay_s or len(self._held) >= HELD_MAX:
            self._is_due = True
        ends_s = self._loop.time() + min(max_batch_delay_s, BATCH_DELAY_S_MAX)
        if ends_s < self._deadline_s and self.is_waiting:
            self.cancel_timer()
            self._timer, self._deadline_s = self._loop.call_at(ends_s, self._end_delay), ends_s

    @property
    def is_waiting(self) -> bool:
        """Whether the next round waits for a member."""
        if self._is_due or self._expected <= self.present:
            return False
        return self._timer is not None or self._loop.time() < self._last_round_s + IDLE_RESET_S

    def begin(self) -> list[Propose]:
        """Begin the round. Return the batches that were held."""
        held, self._held = self._held, []
        self._expected = self.present if self._expected <= self.present else set()
        self.present, self._is_due, self._last_round_s = set(), False, self._loop.time()
        self.cancel_timer()
        return held

    def cancel_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer, self._deadline_s = None, inf

    def _end_delay(self) -> None:
        self._is_due = True
        self._wake()
