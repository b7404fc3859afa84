"""Adapts the requests of workers with the library of release 0.3.0 to the state machine.

Those workers run only workflows without a journal. They store one key for each outcome, and fetch events from
a mailbox. Their claim is the revision of the key `run`, so nothing may rewrite that key while they are to go
on. They learn of a cancel by claiming the workflow again.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from itertools import islice
from typing import Literal, NamedTuple

from coordinator.errors import Conflict, IdTaken, Replaced
from coordinator.storage import encoding, keys, workflows
from coordinator.storage.workflows import Outcome
from coordinator.transaction import CallKey, Status
from coordinator.workflows.heartbeats import FREE_MAX
from coordinator.workflows.index import Service
from coordinator.workflows.requests import Start, Worker, Workflows
from coordinator.workflows.responses import Busy, Claimed, Ended, Taken
from coordinator.workflows.workflow import NotRunning, Workflow
from quorumlog._protocol import machine
from quorumlog._protocol.machine import Append, Decision


class Claim(NamedTuple):
    """How a request names its workflow and proves that its sender owns it."""

    gid: str
    service: str
    revision: int


class News(NamedTuple):
    """The response to a heartbeat."""

    free: list[str]
    """Workflows that the worker should claim: free ones, and its own in which an operator has intervened."""
    events: list[tuple[str, str]]
    """Events for its own workflows: the id, and the name of the event."""
    ended: list[str]
    """Awaited workflows that have ended or halted, and its own that another worker has."""


class LegacyRequests:
    """Its methods raise CoordinatorError."""

    def __init__(self, workflows: Workflows) -> None:
        self._workflows = workflows
        self._kv = workflows.tools.kv

    async def start(self, worker: Worker, request: Start) -> Claimed | Ended | Busy:
        """Create a workflow unless it exists, and claim it if it is free. Raises IdTaken."""
        flows, new = self._workflows, request.transaction
        run = request.run if request.run.queue else request.run._replace(process=worker.id, starts=1)
        while await self._kv.get(keys.state_key(new.gid)) is None:
            revision = await flows.store.create(new, worker.service, run)
            if revision is not None and run.process:
                return Claimed(run, new, revision)
            if revision is not None:
                return Busy() if flows.must_queue(worker.service, run) else await self.claim(worker, new.gid)
            await flows.store.catch_up()
        found = await flows.match_start(worker, request)
        if isinstance(found, Taken):
            raise IdTaken.of(new.gid)
        return await self.claim(worker, new.gid) if found is None else found

    async def claim(self, worker: Worker, gid: str) -> Claimed | Ended | Busy:
        """Give a workflow to a worker if it is free. Its owner thereby confirms that it has the news."""

        async def decide(workflow: Workflow, gets_slot: bool) -> Decision:
            run = workflow.run
            if run.has_journal:
                return Decision(run)
            decision = await self._workflows.decide_claim(
                worker, workflow, run, takes_suspect=False, gets_slot=gets_slot
            )
            if decision.run.process != worker.id:
                return decision
            return decision._replace(run=decision.run._replace(is_unread=False))

        return await self._workflows.apply_claim(worker, gid, decide)

    async def store(self, claim: Claim, key: CallKey, outcome: Outcome) -> int:
        """Store the outcome of a step, and return its revision. Raises Replaced."""
        place, value = workflows.outcome_key(claim.gid, key), outcome.encode()

        async def decide(workflow: Workflow) -> Decision:
            _check(workflow, claim)
            known = await workflow.get(place)
            if known is None:
                workflow.puts |= await workflows.outcome_puts(self._kv, claim.gid, key, outcome)
                if outcome.kind == "event" and outcome.data != "[]":  # otherwise the wait has timed out
                    workflow.puts[workflows.event_key(claim.service, claim.gid, outcome.name)] = (
                        workflows.RECEIVED
                    )
            elif known.value != value:
                raise Conflict(f"{key} of workflow {claim.gid} already has a different outcome")
            return Decision(workflow.run)

        try:
            revision = (await self._workflows.store.apply(claim.service, claim.gid, decide)).revision
        except NotRunning:
            raise _replaced(claim) from None
        stored = None if revision else await self._kv.get(place)
        return stored.revision if stored else revision

    async def report(
        self,
        claim: Claim,
        *,
        status: Status | None = None,
        text: str = "",
        attention: str = "",
        halt: Literal["", "here", "everywhere"] = "",
    ) -> None:
        """Store a new status, or why the workflow needs attention. Raises Replaced."""

        async def decide(workflow: Workflow) -> Decision:
            _check(workflow, claim)
            run = workflow.run
            request = Append(
                run.process, run.starts, 0, 1, attention=attention, halt=halt, status=status, text=text
            )
            is_alive = self._workflows.index.service(claim.service).is_alive
            return machine.append(run, request, self._workflows.now(), is_alive)

        try:
            await self._workflows.store.apply(claim.service, claim.gid, decide)
        except NotRunning:
            raise _replaced(claim) from None

    async def event(self, gid: str, service: str, name: str) -> str | None:
        """Return the data of an event that a workflow has not received; None if there is none."""
        item = await self._kv.get(workflows.event_key(service, gid, name))
        return (
            None if item is None or item.value == workflows.RECEIVED else encoding.decode(item.value)["data"]
        )

    def news(self, known: Service, worker: str, waits: Iterable[str], own: Collection[str]) -> News:
        """Return the hints for a worker. It waits for the end of `waits`, of which it runs `own` itself."""
        running = known.by_worker.get(worker, {})
        free = known.free(worker, self._workflows.tools.clock, lambda run: not run.has_journal)
        lost = {gid for gid in own if gid not in running and gid in known.runs and known.runs[gid].process}
        return News(
            known.unread_of(worker) + [gid for gid, _ in islice(free, FREE_MAX)],
            [
                (gid, name)
                for gid, mailbox in known.mailboxes.items()
                if gid in running and gid not in known.unreadable
                for name, is_received in mailbox.items()
                if not is_received
            ],
            [gid for gid in waits if gid in lost or known.is_over_for(worker, gid)],
        )


def _check(workflow: Workflow, claim: Claim) -> None:
    if workflow.revision != claim.revision or workflow.run.has_journal or not workflow.run.process:
        raise _replaced(claim)


def _replaced(claim: Claim) -> Replaced:
    return Replaced(f"another worker has taken over workflow {claim.gid}, or it has ended")
