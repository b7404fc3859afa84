"""What another member's StateReport says."""

from __future__ import annotations

from typing import NamedTuple

from raft.core.messages import StateReport
from raft.json_machine.digest_history import DigestHistory
from raft.json_machine.outcomes import Outcomes
from raft.json_machine.votes import Vote


class Peer(NamedTuple):
    """Another member's latest report."""

    report: StateReport
    vote: Vote
    received_ticks: int

    @property
    def votes(self) -> bool:
        """False for a member whose state machine is not a JsonMachine."""
        return bool(self.report.vote)

    @property
    def has_state(self) -> bool:
        return self.report.has_state

    @property
    def can_apply(self) -> bool:
        """Whether its vote on the next command will be its own."""
        return self.has_state and not (self.report.suspect_index or self.report.is_outdated)

    @property
    def history(self) -> DigestHistory:
        return DigestHistory(self.report.is_copy, frozenset(self.report.matched))


def vote_in(report: StateReport) -> Vote:
    """Raises ValueError."""
    if report.vote:
        last_index, decided_index, *failures = report.vote
        return Vote(Outcomes.decode(failures, last_index), min(decided_index, last_index))
    return Vote()
