"""Errors, classified by consequence: whose fault it is, whether to retry, and whether the write was applied.

Every error that can reach a caller has `retryable` and `applied`. "unknown" never becomes "no": a caller that
retries a write with an unknown outcome may apply it twice (known bug 46, Jepsen on jetcd).
"""

from enum import IntEnum
from typing import ClassVar, Literal, Self

from raft.core.types import NO_NODE, LogIndex, NodeId

Applied = Literal["yes", "no", "unknown"]


class DropReason(IntEnum):
    """Why a proposal never entered a log. On the wire: never renumber."""

    NOT_LEADER = 0
    OVERLOADED = 1
    TRANSFERRING = 2
    TOO_LARGE = 3
    ACKS_MISSING = 4
    """Too few members acknowledge, and the ack policy refuses new commands until they do."""


class ChangeRefusal(IntEnum):
    """Why a membership change never entered a log. On the wire: never renumber."""

    NOT_LEADER = 0
    NOT_READY = 1
    """The leader is new, and no entry of its term is committed yet. Until then, a change of an older
    leader may still be committed (known bug 41)."""
    PENDING = 2
    """Another change is in progress."""
    NOT_JOINT = 3
    """There is no joint configuration to leave."""
    UNKNOWN_MEMBER = 4
    ALREADY_MEMBER = 5
    ID_USED = 6
    """The id belonged to a removed member."""
    NO_VOTERS = 7
    TOO_MANY_LEARNERS = 8
    TOO_MANY_MEMBERS = 9
    LEARNER_BEHIND = 10
    QUORUM_AT_RISK = 11
    """Too few of the future voters are reachable."""
    TRANSFERRING = 12
    NOTHING_TO_DO = 13
    MALFORMED = 14
    """The change names a member twice, or has too much data."""
    ACKS_IMPOSSIBLE = 15
    """The members could not meet the ack policy, now or after the change."""
    ACKS_CHANGED = 16
    """The ack policy has changed since the new policy was derived from it."""


class RaftError(Exception):
    """Base of all errors of this library that can reach a caller."""

    retryable: ClassVar[bool] = False
    """True if the same call may succeed later, here or at another member."""
    applied: ClassVar[Applied] = "no"
    """Whether the write that caused this error took effect."""
    suggests_replacement = False
    """Whether the message advises replacing this member with an empty one."""

    def because_of(self, cause: BaseException | None) -> Self:
        """Set the cause, as `raise ... from cause` does, for an error that a future will raise."""
        self.__cause__ = cause
        return self


class ConfigError(RaftError):
    """The configuration is invalid. `faults` lists everything that is wrong with it."""

    def __init__(self, faults: list[str]) -> None:
        super().__init__("; ".join(faults))
        self.faults = faults


class ProposalDropped(RaftError):
    """The proposal never entered a log, so it was not applied and never will be."""

    retryable = True


class NotLeader(ProposalDropped):
    """This member is not the leader. `leader_hint` is the leader's id, if known."""

    def __init__(self, leader_hint: NodeId = NO_NODE, reason: str = "") -> None:
        hint = f"the leader is {leader_hint:x}" if leader_hint else "no leader is known"
        super().__init__(f"not the leader: {hint}{reason}")
        self.leader_hint = leader_hint


class Overtaken(NotLeader):
    """No leader accepted the proposal, and a retry could apply it after a later one of the same node."""

    def __init__(self) -> None:
        super().__init__()
        self.args = ("no leader accepted the command, and a retry could apply it out of order",)


class Overloaded(ProposalDropped):
    """A limit on pending bytes or requests is reached. Retry with backoff."""


class ProposalTooLarge(ProposalDropped):
    """The command is larger than the limit. Retrying does not help."""

    retryable = False


class Transferring(ProposalDropped):
    """The leader is transferring leadership, and accepts no proposals until that is done."""


class AcksMissing(ProposalDropped):
    """Too few members acknowledge, and the ack policy (before_apply, fail) refuses new commands until they
    do. Retry later."""


class ChangeRefused(ProposalDropped):
    """The membership was not changed. `refusal` says why. Retryable if waiting may help."""

    def __init__(self, refusal: ChangeRefusal, node_id: NodeId = NO_NODE) -> None:
        who = f" (member {node_id:x})" if node_id else ""
        super().__init__(f"the membership was not changed: {_REFUSALS[refusal]}{who}")
        self.refusal = refusal
        self.node_id = node_id

    @property
    def retryable(self) -> bool:  # type: ignore[override] # depends on the instance's refusal
        return self.refusal in _TRANSIENT_REFUSALS


_REFUSALS = {
    ChangeRefusal.NOT_LEADER: "this member is not the leader",
    ChangeRefusal.NOT_READY: "the leader has just been elected; try again",
    ChangeRefusal.PENDING: "another change is in progress; try again when it is done",
    ChangeRefusal.NOT_JOINT: "the configuration is not joint, so there is nothing to leave",
    ChangeRefusal.UNKNOWN_MEMBER: "there is no such member",
    ChangeRefusal.ALREADY_MEMBER: "it is already a member",
    ChangeRefusal.ID_USED: "its id belonged to a removed member, and cannot be reused",
    ChangeRefusal.NO_VOTERS: "no voter would be left",
    ChangeRefusal.TOO_MANY_LEARNERS: "the maximum number of learners is reached",
    ChangeRefusal.TOO_MANY_MEMBERS: "the maximum number of members is reached",
    ChangeRefusal.LEARNER_BEHIND: "the learner is too far behind the leader; try again when it has caught up",
    ChangeRefusal.QUORUM_AT_RISK: "too few of the resulting voters are reachable; restore them first",
    ChangeRefusal.TRANSFERRING: "a leadership transfer is in progress; try again",
    ChangeRefusal.NOTHING_TO_DO: "the requested state is already in effect",
    ChangeRefusal.MALFORMED: "the change contradicts itself, or is too large",
    ChangeRefusal.ACKS_IMPOSSIBLE: "the cluster lacks the members or labels that the ack policy requires",
    ChangeRefusal.ACKS_CHANGED: "the ack policy was changed concurrently; check it and try again",
}

_TRANSIENT_REFUSALS = frozenset(
    {
        ChangeRefusal.NOT_LEADER,
        ChangeRefusal.NOT_READY,
        ChangeRefusal.PENDING,
        ChangeRefusal.LEARNER_BEHIND,
        ChangeRefusal.QUORUM_AT_RISK,
        ChangeRefusal.TRANSFERRING,
        ChangeRefusal.ACKS_CHANGED,
    }
)


class TransferFailed(RaftError):
    """The leadership transfer failed; the message says why. This member may still be the leader."""

    retryable = True


class MemberRemoved(RaftError):
    """This member was permanently removed from its cluster. Fatal."""


class LogsDiverged(RaftError):
    """Another member's log differs from the committed part of this one. Fatal: there are two histories, and a
    person must decide which one to keep."""

    suggests_replacement = True

    def __init__(self, index: LogIndex, own_id: NodeId, other: NodeId) -> None:
        super().__init__(
            f"conflict with committed entries: entry {index} of this member, {own_id:x}, differs from "
            f"that of member {other:x}. A member restarted with an older copy of its data directory, "
            "or without one, and the cluster has lost acknowledged writes. This "
            "member still has them; it stops without changing anything. What to do: keep a copy of its data "
            "directory, find the missing writes, then remove this member and add it again with an "
            "empty data directory"
        )
        self.index = index
        self.other = other


class Stopping(ProposalDropped):
    """This node is shutting down."""

    @classmethod
    def after(cls, fault: BaseException | None) -> Self:
        """Return the error for a shutdown that was caused by `fault`, or was requested if `fault` is None."""
        why = "" if fault is None else f" after a fault: {fault}"
        return cls(f"this node is shutting down{why}").because_of(fault)


class StateDiverged(Stopping):
    """This member does not serve, because its state contradicts what the voters decided. It still votes."""


class StateDisputed(StateDiverged):
    """The read barrier succeeded, but this member's state differs from a voter's, and no majority shares it.
    The member's view of the membership is current."""


class UpgradeRequired(Stopping):
    """This member does not serve, because the next command needs a newer version of the program. It still
    votes."""


class Refused(RaftError):
    """Raise this in the `apply` function of a ready-made state machine to refuse a command. Whatever the
    command has changed is rolled back, and the caller of `propose` gets this error."""


class ResultNotKept(RaftError):
    """A repeated proposal was applied at an earlier attempt, but its result was too large to remember, or
    not plain data."""

    applied = "yes"


class ProposalIdReused(RaftError):
    """A proposal id was repeated with another command. The first command has taken effect, and this one was
    not run. Only the caller knows whether both stand for the same request."""

    applied = "unknown"


class JoinTimeout(RaftError):
    """A new member did not finish joining in time. Repeat the call to resume."""

    retryable = True
    applied = "unknown"


class NoQuorum(RaftError):
    """A read or a wait reached its deadline because no leader with a majority answered."""

    retryable = True


class OutcomeUnknown(RaftError):
    """The proposal may have been applied, or may be applied later. Unless the command is idempotent, check
    before you retry it."""

    applied = "unknown"


class Compacted(RaftError):
    """The log position is before the first entry that the log still has."""


class Unavailable(RaftError):
    """The log position is beyond the last entry."""


class StorageError(RaftError):
    """The disk failed, or its contents cannot be trusted. Fatal: the node stops.

    The outcome of a failed write is unknown, and fsync is never retried (Rebello et al., ATC 2020).
    """

    applied = "unknown"


class InvariantViolation(AssertionError):
    """An internal invariant is broken, which is a bug. Never caught: a dead node is better than a wrong
    answer."""
