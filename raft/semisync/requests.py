"""Per-write acknowledgement requests beyond the cluster's ack policy, and their results."""

from dataclasses import dataclass, field
from typing import NamedTuple

from raft.core.acks.types import ACK_REPLICAS_MAX, TIMEOUT_MS_MAX, AckStage, AckState, LabelRule
from raft.core.errors import RaftError
from raft.core.types import LogIndex, Term


@dataclass(frozen=True, slots=True)
class AckRequest:
    """The semi-sync acknowledgements that one write requires. It can strengthen the cluster's ack policy, but
    never weaken it. Raises ValueError for invalid values.

    The request applies even while the policy is degraded: a caller that asks for two members gets two, or an
    error. (MongoDB once silently weakened such requests.)
    """

    replicas: int = 0
    """Members other than the leader that must have the write."""
    stage: AckStage | None = None
    """Whether they must have persisted it, or also applied it. None uses the ack policy's stage."""
    timeout_ms: int | None = None
    """Counted from when this node applies the write. None uses the ack policy's timeout."""
    asks: bool = field(init=False, compare=False, repr=False)
    """Whether the request requires anything beyond the policy. A stage without `replicas` applies only to the
    members that the policy requires, so it has no effect while the policy is off."""

    def __post_init__(self) -> None:
        if not 0 <= self.replicas <= ACK_REPLICAS_MAX:
            raise ValueError(f"replicas must be from 0 to {ACK_REPLICAS_MAX}, not {self.replicas}")
        if self.timeout_ms is not None and not 1 <= self.timeout_ms <= TIMEOUT_MS_MAX:
            raise ValueError(f"timeout_ms must be from 1 to {TIMEOUT_MS_MAX}, not {self.timeout_ms}")
        object.__setattr__(self, "asks", self.replicas > 0 or self.stage is AckStage.APPLIED)

    @property
    def wants_applied(self) -> bool:
        return self.stage is AckStage.APPLIED


class AckedResult(NamedTuple):
    """The outcome of a write that was applied."""

    result: object
    """The state machine's result."""
    index: LogIndex  # type: ignore[assignment] # shadows tuple.index, which nobody calls
    term: Term
    is_met: bool = True
    """False only under a degrading policy: a majority has the write, but possibly no other member."""
    acked: int = 0
    """Eligible members known to have the write, excluding the leader."""
    needed: int = 0
    """The number of acknowledgements required, not counting label rules."""
    state: AckState | None = None
    """The ack policy's state, or None if it is off."""


class PolicyUnmet(RaftError):
    """The write is committed and applied, but the ack policy was not met in time. Do not retry it.

    If `is_known` is False, it is unknown whether the policy was met, because the leader changed or this node
    stopped while the write waited.
    """

    applied = "yes"

    def __init__(
        self,
        result: object,
        index: LogIndex,
        *,
        acked: int = 0,
        needed: int = 0,
        unmet_rules: tuple[LabelRule, ...] = (),
        state: AckState | None = None,
        is_known: bool = True,
    ) -> None:
        shortfall = f"acked {acked}" if unmet_rules and not needed else f"acked {acked} of {needed}"
        if unmet_rules:
            # If the policy asks for labels, the numbers alone may look sufficient.
            shortfall += f", not {' nor '.join(map(str, unmet_rules))}"
        elif 0 < needed <= acked:
            shortfall += ", not the leader itself"
        if is_known:
            text = f"committed, ack policy unmet ({shortfall}, entry {index})"
        else:
            text = f"committed, ack policy unknown: the leader changed, or this node stopped (entry {index})"
        super().__init__(text)
        self.result = result
        self.index = index
        self.acked = acked
        self.needed = needed
        self.shortfall = shortfall
        """A description of how many of the required acknowledgements arrived."""
        self.state = state
        self.is_known = is_known
