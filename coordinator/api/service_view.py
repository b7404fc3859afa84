"""What a token that is bound to a service sees of the state that all services share."""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from coordinator.coordinator import Coordinator
from coordinator.participants import Participant
from coordinator.runtime import State
from coordinator.scope import Scope
from coordinator.transaction import Transaction

HIDDEN_REASON: Final = "its last calls have failed"
"""Replaces the last error of a participant, which may be its response to another service."""


class ServiceView:
    """Implements `coordinator.api.views.Context`."""

    def __init__(self, coordinator: Coordinator) -> None:
        self._coordinator = coordinator
        self.unix_ms = coordinator.unix_ms
        self.now = coordinator.now
        self.state = coordinator.state
        self.whereabouts = coordinator.whereabouts

    def waits_for(self, transaction: Transaction) -> Participant | None:
        found = self._coordinator.waits_for(transaction)
        return replace(found, reason=HIDDEN_REASON) if found and found.reason else found

    def attention(self, transaction: Transaction) -> str:
        text, found = self._coordinator.attention(transaction), self._coordinator.waits_for(transaction)
        return text.replace(found.reason, HIDDEN_REASON) if found and found.reason else text

    async def state_of(self, scope: Scope) -> State:
        """Return the state with only a service's transactions, and the participants for which they wait.

        Suspended workflows are counted without being read, since there may be millions.
        """
        idle = {name: service.idle() for name, service in self._coordinator.workflows.index.services.items()}
        unfinished, attention, awaited = sum(len(idle[name]) for name in idle if scope.reaches(name)), 0, {}
        async for transaction in self._coordinator.unfinished(without=set().union(*idle.values())):
            if not scope.reaches(transaction.service):
                continue
            unfinished += 1
            attention += bool(self.attention(transaction))
            if participant := self.waits_for(transaction):
                awaited[participant.address] = participant
        state = self._coordinator.state()
        return replace(state, unfinished=unfinished, attention=attention, participants=(*awaited.values(),))
