"""Keeps a learner from proposing a command that no majority of the voters can apply."""

from __future__ import annotations

from collections.abc import Iterable

from raft.common.origin import VERSION_MAX
from raft.core.errors import ProposalDropped
from raft.core.types import Membership, NodeId


class VoterVersions:
    """The versions that members have last reported. They are remembered while a member is down."""

    def __init__(self) -> None:
        self._versions: dict[NodeId, int] = {}

    def record(self, node_id: NodeId, version: int | None) -> None:
        """None: the member does not report its version, and is taken to apply every command."""
        self._versions[node_id] = VERSION_MAX if version is None else version

    def keep_only(self, members: Iterable[NodeId]) -> None:
        self._versions = {i: self._versions[i] for i in members if i in self._versions}

    def of_majority(self, membership: Membership, *, needs_all: bool) -> int | None:
        """Return the highest version that a majority of the voters can apply. None until a majority has
        reported, or all if `needs_all`."""
        voters = membership.voters | membership.voters_outgoing
        known = voters.intersection(self._versions)
        if not known or not membership.has_quorum(known) or (needs_all and known != voters):
            return None
        return membership.quorum_index(self._versions)


def too_new() -> ProposalDropped:
    return ProposalDropped(
        "this member is a learner, and the command is too new for the voters, so it was not proposed. "
        "What to do: upgrade the voters, or pass command_version to the JsonMachine if they know the command"
    )
