"""Buffers the results of this member's commands until the voters have decided their outcomes."""

from collections import deque
from typing import Any, NamedTuple

from raft.core.errors import OutcomeUnknown, Refused
from raft.core.types import LogIndex, Term
from raft.replicas.replica import Replica
from raft.runtime.proposals.table import Proposals
from raft.runtime.state_machine import Command


class Repetition(NamedTuple):
    """The result of a repeated proposal: that of its first application. The repetition itself counts as
    failed, since it has no effect. Its result comes from the state, so it holds only if that is confirmed."""

    result: object


class _HeldResult(NamedTuple):
    sequence: int
    result: object
    command: Command
    has_failed: bool


class HeldResults:
    """Sits between the applier and the proposals, and forwards results in the order they were applied."""

    def __init__(self, replica: Replica[Any], proposals: Proposals) -> None:
        self._replica = replica
        self._proposals = proposals
        self._held: deque[_HeldResult] = deque()
        self._applied_term: Term = 0

    def applied(self, sequence: int, result: object, command: Command) -> None:
        self._held.append(
            _HeldResult(sequence, result, command, self._replica.outcomes.has_failed(command.index))
        )

    def applied_term(self, term: Term) -> None:
        self._applied_term = term

    def release(self, confirmed_index: LogIndex) -> None:
        """Deliver the results of commands up to `confirmed_index`, and of commands decided as failed."""
        outcomes, decided_index = self._replica.vote
        while self._held:
            sequence, result, command, failed_here = self._held[0]
            has_failed = outcomes.has_failed(command.index) if outcomes.covers(command.index) else failed_here
            needs_state = not has_failed or type(result) is Repetition
            if command.index > (confirmed_index if needs_state else decided_index):
                break
            self._held.popleft()
            if type(result) is Repetition:
                result = result.result
            elif has_failed and not failed_here:
                result = Refused("the command failed at other voters, which run a different program")
            elif failed_here and not has_failed:
                result = OutcomeUnknown(
                    "the command failed at this member, but the voters have applied it. Its result is unknown"
                )
            self._proposals.applied(sequence, result, command)
        # Otherwise a held proposal from an earlier term would be treated as lost.
        self._proposals.applied_term(self._held[0].command.term if self._held else self._applied_term)

    def void(self, first_index: LogIndex, last_index: LogIndex) -> None:
        """Invalidate the results in this range, after this member has adopted a peer's outcomes."""
        message = "the voters run different programs, and reached the same state with different results"
        has_failed = self._replica.outcomes.has_failed
        self._held = deque(
            held._replace(result=OutcomeUnknown(message), has_failed=has_failed(held.command.index))
            if first_index <= held.command.index <= last_index
            else held
            for held in self._held
        )

    def drop_abandoned(self) -> None:
        """Drop the results of proposals that are no longer pending, for example after a timeout."""
        self._held = deque(held for held in self._held if held.sequence in self._proposals)
