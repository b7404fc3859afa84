"""A workflow without a journal: it has a mailbox for events, and the revision of its state is the claim."""

from __future__ import annotations

from dataclasses import replace
from typing import Final, Self

from coordinator.errors import Conflict
from coordinator.storage import encoding, workflows
from coordinator.storage.kv import Item, Write
from coordinator.tools import Tools
from coordinator.workflows.index import Index
from coordinator.workflows.workflow import Workflow
from quorumlog._protocol import machine
from quorumlog._protocol.machine import Decision
from quorumlog._protocol.state import Run, Status

MAILBOX_EVENTS_MAX: Final = 100
"""Events that a workflow without a journal has not received yet."""


class LegacyWorkflow(Workflow):
    """The state machine decides as for any other workflow. This stores what the old form has room for."""

    def __init__(self, tools: Tools, index: Index, service: str, gid: str, item: Item, run: Run) -> None:
        super().__init__(tools.kv, service, gid, item, run)
        self._tools = tools
        self._index = index

    async def load(self) -> Self:
        """Read whether it is being rolled back, which only its transaction says. Raises NotRunning."""
        status = (await self.stored()).transaction.status
        self.run = self.run._replace(is_aborting=status is Status.ABORTING)
        return self

    @property
    def is_claimable(self) -> bool:
        """The claim begins a journal, which every member must be able to read."""
        return not self._tools.outdated_members()

    def with_parent(self, parent: str) -> Run:
        """Rewriting the state would end the owner's claim."""
        return self.run if self.run.process else super().with_parent(parent)

    async def with_journal(self, decision: Decision) -> Decision:
        reason = (await self.stored()).transaction.rollback_reason
        return machine.convert(decision, self.run.starts, reason, self._tools.unix_ms())

    def keep_event(self, sent: Decision, name: str, data: str, digest: bytes) -> Decision:
        mailbox = self._index.service(self.service).mailboxes.get(self.gid, {})
        if [*mailbox.values()].count(False) >= MAILBOX_EVENTS_MAX:
            raise Conflict(
                f"workflow {self.gid} has reached the limit of {MAILBOX_EVENTS_MAX} unreceived events"
            )
        self.puts[workflows.event_key(self.service, self.gid, name)] = encoding.encode({"data": data})
        return Decision(self.run)

    def write_for_operator(self, decision: Decision) -> Write:
        """The owner learns of it by losing its claim, so the state is rewritten even if it is unchanged."""
        if self._tools.outdated_members():  # those would not tell the owner
            decision = decision._replace(run=decision.run._replace(process="", is_unread=False))
        write = self.write_for(decision)
        if write.operations:
            return write
        return replace(write, puts={self._item.key: workflows.encode_run(self.run)})

    def write_for(self, decision: Decision) -> Write:
        run = decision.run
        if run.has_journal:  # it is being converted
            return super().write_for(decision)
        if decision.status is not None and decision.status.is_final:
            run = run._replace(parent="")  # the old form has no key for it
        elif workflows.encode_run(run) == workflows.encode_run(self.run):
            run = self.run
        return super().write_for(decision._replace(run=run, entries=()))
