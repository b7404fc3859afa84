"""The cluster's ack policy (semi-sync), as the coordinator sees it.

The coordinator's writes do not wait for the policy, but their external effects do: responses to requests
(`coordinator.api.acks`) and calls to participants (`coordinator.execution.runner`). Both first pass an *ack
barrier*, which waits until the policy is met for everything that this node has applied. The barrier therefore
also covers a retry that only found another node's write.
"""

from collections.abc import Awaitable, Callable
from enum import StrEnum
from typing import NamedTuple


class Verdict(StrEnum):
    """Whether the ack policy was met at a barrier."""

    MET = "met"
    DEGRADED = "degraded"
    """A majority has the writes, and the policy has degraded to majority acknowledgement."""
    UNMET = "unmet"
    """A majority has the writes, but the policy requires more."""
    UNKNOWN = "unknown"
    """The leader changed, so the acknowledgements were not counted. Retry the barrier."""


class Ack(NamedTuple):
    verdict: Verdict
    acked: int = 0
    """The members besides the leader that are known to have the writes."""
    needed: int = 0
    """The number required, not counting label rules."""
    state: str = "sync"
    detail: str = ""
    """A human-readable description of the unmet requirement."""
    is_before_apply: bool = False
    """Whether the policy's wait point is `before_apply`."""

    @property
    def allows_success(self) -> bool:
        """Whether the request may be reported as successful."""
        return self.verdict in (Verdict.MET, Verdict.DEGRADED)

    @property
    def allows_calls(self) -> bool:
        """Whether participants may be called, and steps of workflows executed."""
        return self.allows_success or (self.verdict is Verdict.UNMET and not self.is_before_apply)


type AckBarrier = Callable[[], Awaitable[Ack | None]]
"""Waits until the policy is met or times out. Returns None immediately if no policy is set. Never raises."""


async def no_policy() -> None:
    """The ack barrier of a store that has no ack policy."""
