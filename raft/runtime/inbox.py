"""Step 1 of the driver's turn (driver.py): feeds the core the input that arrived since the last turn.

Peer messages go first, as many as fit into the turn's time budget. Refused connections and ticks come next.
In the opposite order, a leader whose heartbeat is still queued would appear dead, and old messages would make
a dead leader appear alive. Local proposals and reads go last.
"""

import asyncio
from collections import deque

from raft.core.messages import Message, Propose
from raft.core.ready import ConnectionRefused, Role
from raft.core.types import NodeId
from raft.runtime.components import Components
from raft.runtime.proposals.shared_rounds import SharedRounds
from raft.runtime.state_check import STATE_MESSAGES


class Inbox:
    """Input for the next turn. Callers that add to it must wake the driver."""

    def __init__(self, components: Components) -> None:
        self._loop = asyncio.get_running_loop()
        self._components = components
        self._core = components.parts.core
        self._proposals = components.proposals
        self._reads = components.reads
        self._plugins = components.plugins
        self._rounds = SharedRounds(components.wake)
        self.messages: deque[Message] = deque()
        self.refused: list[NodeId] = []
        """The members whose ports have refused a connection."""
        self._ticks_due = 0
        self._are_ticks_overdue = False

    def add_ticks(self, count: int) -> None:
        """Queue ticks. Any ticks still queued were starved by a steady stream of messages. The new ticks
        replace them, and are delivered after at most one more time budget of messages."""
        self._are_ticks_overdue = self._ticks_due > 0
        self._ticks_due = count

    def feed(self, *, takes_proposals: bool) -> None:
        """Feed the core all eligible input. Messages beyond the time budget stay in `messages`."""
        if self.messages:
            self._feed_messages()
        while self.refused and not self.messages:
            self._core.report(ConnectionRefused(self.refused.pop(0)))
        if self._ticks_due and (not self.messages or self._are_ticks_overdue):
            self._feed_ticks()
        if takes_proposals:
            for plugin in self._plugins.active:
                plugin.feed()
        if takes_proposals and self._proposals.fresh:
            self._feed_proposals()
        elif self._rounds.present:
            self._try_begin_round()
        if self._reads.fresh:
            self._reads.asked(self._core.read_index())

    def close(self) -> None:
        self._rounds.cancel_timer()
        self.messages.clear()

    def _feed_messages(self) -> None:
        core, components = self._core, self._components
        role = core.view.role
        end_s = self._loop.time() + components.config.turn_budget_s
        while True:
            message = self.messages.popleft()
            if type(message) is Propose and (message.max_batch_delay_us or self._rounds.present):
                self._rounds.hold(message)
            elif type(message) in STATE_MESSAGES:
                components.state_check.on_message(message)
            else:
                core.step(message)
            if not self.messages or self._loop.time() >= end_s:
                break
        if core.view.role is not role:
            # Proposals that miss a new leader's first append would wait a round trip for its reply.
            self._proposals.retry_backlog()

    def _feed_ticks(self) -> None:
        for _ in range(self._ticks_due):
            self._core.tick()
            for plugin in self._plugins.all:
                plugin.on_tick()
        components = self._components
        flush_progress = components.applier.blocking_flush_progress()
        components.stall_detector.tick(self._ticks_due, components.writer.job, flush_progress)
        self._ticks_due, self._are_ticks_overdue = 0, False

    def _feed_proposals(self) -> None:
        """Feed local proposals to the core, unless they are waiting for a shared round (shared_rounds.py)."""
        delay_s = self._proposals.max_batch_delay_s
        if self._rounds.present or (delay_s and self._is_leader):
            self._rounds.add_member(self._core.view.node_id, delay_s)
            if not self._try_begin_round():
                return
        self._proposals.feed()  # calls `Driver.propose` for each batch

    def _try_begin_round(self) -> bool:
        """Feed the core the proposals forwarded for a shared round. Return False if the round is still
        waiting for a member."""
        if self._is_leader and self._rounds.is_waiting:
            return False
        for batch in self._rounds.begin():
            self._core.step(batch)
        return True

    @property
    def _is_leader(self) -> bool:
        return self._core.view.role is Role.LEADER
