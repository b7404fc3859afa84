"""Buffers the results of this member's commands until the voters have decided their outcomes."""

from __future__ import annotations

from collections import deque
from typing import Any, NamedTuple

from raft.core.errors import OutcomeUnknown, Refused
from raft.core.types import LogIndex, Term
from raft.json_machine.replica import Replica
from raft.runtime.proposals.table import Proposals
from raft.runtime.state_machine import Command


class _Held(NamedTuple):
    sequence: int
    result: object
    command: Command
    has_failed: bool


class HeldResults:
    """Stands between the applier and the proposals, and keeps the order of what the applier reports."""

    def __init__(self, replica: Replica[Any], proposals: Proposals) -> None:
        self._replica = replica
        self._proposals = proposals
        self._held: deque[_Held] = deque()
        self._applied_term: Term = 0

    def applied(self, sequence: int, result: object, command: Command) -> None:
        self._held.append(_Held(sequence, result, command, self._replica.outcomes.has_failed(command.index)))

    def applied_term(self, term: Term) -> None:
        self._applied_term = term

    def release(self, confirmed_index: LogIndex) -> None:
        """Answer the callers whose commands are up to `confirmed_index`, or are decided to have failed."""
        outcomes, decided_index = self._replica.vote
        while self._held:
            sequence, result, command, failed_here = self._held[0]
            has_failed = outcomes.has_failed(command.index) if outcomes.covers(command.index) else failed_here
            if command.index > (decided_index if has_failed else confirmed_index):
                break
            self._held.popleft()
            if has_failed and not failed_here:
                result = Refused("the command failed at other voters, which run a different program")
            elif failed_here and not has_failed:
                result = OutcomeUnknown(
                    "the command failed at this member, but the voters have applied it. Its result is unknown"
                )
            self._proposals.applied(sequence, result, command)
        # A proposal of an earlier term that is still held must not be taken for lost.
        self._proposals.applied_term(self._held[0].command.term if self._held else self._applied_term)

    def void(self, first_index: LogIndex, last_index: LogIndex) -> None:
        """Withdraw the results of these commands, since this member has adopted another one's outcomes."""
        text = "the voters run different programs, and reached the same state with different results"
        has_failed = self._replica.outcomes.has_failed
        self._held = deque(
            held._replace(result=OutcomeUnknown(text), has_failed=has_failed(held.command.index))
            if first_index <= held.command.index <= last_index
            else held
            for held in self._held
        )

    def forget_ended(self) -> None:
        """Drop the results whose proposals have ended otherwise, for example by their timeout."""
        self._held = deque(held for held in self._held if held.sequence in self._proposals)
