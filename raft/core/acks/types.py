"""The settings of an ack policy (semi-sync), as values that are validated on construction.

ADR 0015 gives the reasons. MySQL's semi-synchronous replication has most of these settings under other names.
Unlike MySQL, a policy never falls back silently.
"""

from dataclasses import dataclass
from enum import Enum
from typing import Final, NamedTuple

ACK_REPLICAS_MAX: Final = 255
RULES_MAX: Final = 16
LABELS_MAX: Final = 16
"""The maximum number of labels per member."""
LABEL_CHARS_MAX: Final = 63
"""The maximum length of a label's name or value."""
TIMEOUT_MS_MAX: Final = 86_400_000


class WaitPoint(Enum):
    """Whether a write waits for the ack policy before or after it is applied."""

    AFTER_APPLY = "after_apply"
    """Commit and apply as usual; only the reply waits. (MySQL: AFTER_COMMIT, which allows phantom reads
    there.)"""
    BEFORE_APPLY = "before_apply"
    """A write is committed, and so visible anywhere, only when the policy is met. (MySQL: AFTER_SYNC.)"""


class AckStage(Enum):
    """How far a member must have processed a write to acknowledge it."""

    PERSISTED = "persisted"
    APPLIED = "applied"


class OnTimeout(Enum):
    """What happens when the ack policy is not met in time."""

    FAIL = "fail"
    DEGRADE = "degrade"


class AckState(Enum):
    """Whether the ack policy is being enforced, or has degraded to a majority."""

    SYNC = "sync"
    DEGRADED = "degraded"
    RECOVERING = "recovering"


class LabelRule(NamedTuple):
    """A placement rule for the copies of an entry. `zone=dr:1` requires 1 member with that label. `zone:2`,
    whose `value` is empty, requires members with 2 different values of the label. The leader counts too."""

    label: str
    value: str
    count: int  # type: ignore[assignment] # shadows tuple.count, which nobody calls

    def __str__(self) -> str:
        return f"{self.label}={self.value}:{self.count}" if self.value else f"{self.label}:{self.count}"


@dataclass(frozen=True, slots=True)
class AckRequirement:
    """The copies of an entry that must exist besides a majority."""

    replicas: int = 0
    """Number of members other than the leader."""
    rules: tuple[LabelRule, ...] = ()
    stage: AckStage = AckStage.PERSISTED
    counts_learners: bool = False

    def __post_init__(self) -> None:
        if not 0 <= self.replicas <= ACK_REPLICAS_MAX:
            raise ValueError(f"replicas must be between 0 and {ACK_REPLICAS_MAX}, not {self.replicas}")
        if len(self.rules) > RULES_MAX or len(set(self.rules)) < len(self.rules):
            raise ValueError(f"at most {RULES_MAX} label rules are allowed, with no duplicates")
        for rule in self.rules:
            check_label(rule.label, rule.value or "any")
            if not 1 <= rule.count <= ACK_REPLICAS_MAX:
                raise ValueError(f"{rule}: the count must be between 1 and {ACK_REPLICAS_MAX}")

    @property
    def is_empty(self) -> bool:
        """Whether a majority is enough."""
        return not (self.replicas or self.rules)


@dataclass(frozen=True, slots=True)
class AckPolicy:
    """A cluster's semi-sync settings: the acknowledgements that a write needs beyond a majority, and what
    happens if they do not arrive in time. By default a majority is enough."""

    requirement: AckRequirement = AckRequirement()
    wait_point: WaitPoint = WaitPoint.AFTER_APPLY
    wait_timeout_ms: int = 3000
    """How long a write may wait. The default is below the default timeout of clients (5 s)."""
    on_timeout: OnTimeout = OnTimeout.FAIL
    wait_no_replica: bool = True
    """If False, and too few members are reachable to meet the policy, `on_timeout` applies at once."""
    recover_hold_ms: int = 5000
    """How long the policy must be met before the state becomes SYNC again."""

    def __post_init__(self) -> None:
        for name in ("wait_timeout_ms", "recover_hold_ms"):
            if not 1 <= getattr(self, name) <= TIMEOUT_MS_MAX:
                raise ValueError(f"{name} is {getattr(self, name)}, but must be from 1 to {TIMEOUT_MS_MAX}")
        if self.wait_point is WaitPoint.BEFORE_APPLY and self.requirement.stage is AckStage.APPLIED:
            raise ValueError(
                "before_apply conflicts with applied: a write cannot wait for its own application"
            )

    @property
    def is_on(self) -> bool:
        return not self.requirement.is_empty


@dataclass(frozen=True, slots=True)
class AckSettings:
    """The policy in the configuration, and its state: SYNC while the policy is off."""

    policy: AckPolicy = AckPolicy()
    state: AckState = AckState.SYNC

    @property
    def gates_commits(self) -> bool:
        policy = self.policy
        is_enforced = policy.is_on and self.state is not AckState.DEGRADED
        return is_enforced and policy.wait_point is WaitPoint.BEFORE_APPLY

    @property
    def refuses_commands(self) -> bool:
        """Whether the leader rejects commands, because they would be committed without meeting the policy."""
        policy = self.policy
        return (
            policy.is_on
            and policy.wait_point is WaitPoint.BEFORE_APPLY
            and policy.on_timeout is OnTimeout.FAIL
            and self.state is AckState.DEGRADED
        )


NO_ACKS: Final = AckSettings()


def check_label(label: str, value: str) -> None:
    """Raise ValueError unless name and value are short, and use only letters, digits, `-`, `_` and `.`."""
    for text in (label, value):
        if not 1 <= len(text) <= LABEL_CHARS_MAX or not all(
            c.isascii() and (c.isalnum() or c in "-_.") for c in text
        ):
            raise ValueError(
                f"labels and their values must be 1 to {LABEL_CHARS_MAX} letters, digits, '-', '_' or '.'"
            )
