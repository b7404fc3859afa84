"""What a member knows about its peers from their state reports."""

from collections.abc import Iterable
from typing import NamedTuple

from raft.common.origin import VERSION_MAX
from raft.core.errors import ProposalDropped
from raft.core.messages import StateReport
from raft.core.types import Membership, NodeId
from raft.replicas.digest_history import DigestHistory
from raft.replicas.outcomes import Outcomes
from raft.replicas.votes import Vote


class Peer(NamedTuple):
    """Another member's latest report."""

    report: StateReport
    vote: Vote
    received_ticks: int

    @property
    def votes(self) -> bool:
        """False for a member whose state machine is not a ready-made one."""
        return bool(self.report.vote)

    @property
    def has_state(self) -> bool:
        return self.report.has_state

    @property
    def can_apply(self) -> bool:
        """Whether the peer can vote on the next command by applying it, instead of copying votes."""
        return self.has_state and not (self.report.suspect_index or self.report.is_outdated)

    @property
    def history(self) -> DigestHistory:
        return DigestHistory(self.report.is_copy, frozenset(self.report.matched))


def decode_vote(report: StateReport) -> Vote:
    """Decode the vote in a report. Raises ValueError."""
    if report.vote:
        last_index, decided_index, *failures = report.vote
        return Vote(Outcomes.decode(failures, last_index), min(decided_index, last_index))
    return Vote()


class VoterVersions:
    """The last version reported by each member, retained while the member is down."""

    def __init__(self) -> None:
        self._versions: dict[NodeId, int] = {}

    def record(self, node_id: NodeId, version: int | None) -> None:
        """Record a member's version. A member that reports None is assumed to support every command."""
        self._versions[node_id] = VERSION_MAX if version is None else version

    def retain(self, members: Iterable[NodeId]) -> None:
        self._versions = {i: self._versions[i] for i in members if i in self._versions}

    def majority_version(self, membership: Membership, *, needs_all: bool) -> int | None:
        """Return the highest version that a majority of the voters can apply. None until a majority has
        reported, or all if `needs_all`."""
        voters = membership.voters | membership.voters_outgoing
        known = voters.intersection(self._versions)
        if not known or not membership.has_quorum(known) or (needs_all and known != voters):
            return None
        return membership.quorum_index(self._versions)


def version_error() -> ProposalDropped:
    """Return the error for a learner's command that no majority of the voters can apply."""
    return ProposalDropped(
        "this member is a learner, and the command is too new for the voters, so it was not proposed. "
        "What to do: upgrade the voters, or pass command_version to the machine if they know the command"
    )
