"""The cluster's ack policy (semi-sync), as the coordinator sees it.

The coordinator's writes do not wait for the policy. What leaves the cluster does: the response to a request
(`coordinator.api.acks`), and the calls to participants (`coordinator.execution.runner`). Both first pass an
*ack barrier*, which waits until the policy is met for everything that this node has applied. So it makes no
difference whether a request wrote something itself, or is a retry that found the write of another node.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from enum import StrEnum
from typing import NamedTuple, TypeAlias


class Verdict(StrEnum):
    """How an ack barrier has ended."""

    MET = "met"
    DEGRADED = "degraded"
    """A majority has the writes, and the policy has fallen back to that."""
    UNMET = "unmet"
    """A majority has the writes, but the policy requires more."""
    UNKNOWN = "unknown"
    """The leader has changed, so nobody counted the acknowledgements. Another barrier will tell."""


class Ack(NamedTuple):
    verdict: Verdict
    acked: int = 0
    """The members besides the leader that are known to have the writes."""
    needed: int = 0
    """How many are required, not counting the rules on labels."""
    state: str = "sync"
    """The state of the policy."""
    detail: str = ""
    """What is missing, for people."""
    is_before_apply: bool = False
    """Whether the policy's wait point is `before_apply`."""

    @property
    def allows_success(self) -> bool:
        """Whether a client may be told that its request has succeeded."""
        return self.verdict in (Verdict.MET, Verdict.DEGRADED)

    @property
    def allows_calls(self) -> bool:
        """Whether participants may be called, and steps of workflows executed."""
        return self.allows_success or (self.verdict is Verdict.UNMET and not self.is_before_apply)


AckBarrier: TypeAlias = Callable[[], Awaitable[Ack | None]]
"""Waits for the policy, at most for its timeout. Returns None at once if no policy is on. Never raises."""


async def no_policy() -> None:
    """The ack barrier of a store that has no ack policy."""
