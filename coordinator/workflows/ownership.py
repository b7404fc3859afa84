"""Decides which worker owns each workflow, and stores what the owner reports.

    running    a worker has a claim to it, and stores the outcome of each step before it begins the next
    free       its worker has timed out or left, or an operator has intervened. Another worker takes it over
    ended      everybody who asks for it gets its result

Each worker sends a heartbeat every second, and the response lists the free workflows of its service. A claim
is a fencing token: the revision of a key (`coordinator.storage.workflows`), on which every write of the
worker is conditional. So a worker that was wrongly presumed dead can store nothing after a takeover.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import islice
from typing import Final

from coordinator.errors import Conflict, IdTaken, NotFound, Replaced, TooMany
from coordinator.execution.calls import Tools
from coordinator.models.workflow import NEVER
from coordinator.schedules import Schedules
from coordinator.storage import digests, encoding, keys, records, workflows
from coordinator.storage.kv import Change, Item, Write, prefix_end, together
from coordinator.storage.records import Stored
from coordinator.storage.workflows import Outcome, Queue, Run, run_key
from coordinator.transaction import Attempt, CallKey, Status, Transaction
from coordinator.workflows.dtm import DtmRequests
from coordinator.workflows.responses import Busy, Claim, Ended, News, Whereabouts
from coordinator.workflows.services import MINUTE_MS, Process, Service, is_closed

EVENTS_MAX: Final = 100
"""Events of one workflow that it has not received. More are refused: nobody waits for them."""
TIDIED_MAX: Final = 100
NOTHING: Final = Write()
NEWS_PAUSE_S: Final = 0.02
"""While there are many changes, a process that waits for news looks only so often."""
FREE_MAX: Final = 100
"""Free workflows in one answer. A process that takes them all asks again at once."""


class Workflows:
    """Its methods raise CoordinatorError."""

    def __init__(
        self,
        tools: Tools,
        *,
        write: Callable[[Write], Awaitable[int | None]],
        existing: Callable[[str], Awaitable[Stored]],
        why_full: Callable[[], str],
    ) -> None:
        """`write` carries out a write, and `existing` returns the current state of a transaction. `why_full`
        says why there may be no new ones."""
        self._tools = tools
        self._write = write
        self._existing = existing
        self._why_full = why_full
        self._services: dict[str, Service] = {}
        self.schedules = Schedules(tools, write=write, create=self._create)
        self.dtm = DtmRequests(tools, write=write, existing=existing)

    # --- what the store tells -------------------------------------------------------------------------------

    async def load(self) -> None:
        """Read everything again. `receive` keeps it up to date."""
        await self.schedules.load()
        items = await self._tools.kv.range(workflows.SERVICES, prefix_end(workflows.SERVICES))
        self._services.clear()
        for item in items:
            self.receive(item)

    def receive(self, item: Item | Change) -> None:
        """Learn what has changed."""
        name, kind, last, *event = map(keys.unescape, item.key.removeprefix(workflows.SERVICES).split("/"))
        service = self._services.setdefault(name, Service())
        if kind == "event":
            if item.value is not None:
                service.events.setdefault(last, {})[event[0]] = item.value == workflows.RECEIVED
            elif last in service.events:
                service.events[last].pop(event[0], None)
                if not service.events[last]:
                    del service.events[last]
        elif kind == "queue":
            service.queues[last] = workflows.queue(item.value) if item.value is not None else Queue()
        elif kind == "run":
            service.note(last, None if item.value is None else workflows.run(item.value))
        elif item.value is None:
            service.processes.pop(last, None)
        else:
            patience_ms = encoding.decode(item.value)["patience_ms"]
            service.processes[last] = Process(item.revision, patience_ms, self._tools.clock.now())
        if kind != "process":
            service.changed.set()
        if not (service.runs or service.processes or service.events or service.queues):
            del self._services[name]

    # --- what processes ask for -----------------------------------------------------------------------------

    async def begin(
        self, request: Transaction, service: str, process: str, limits: Run | None = None
    ) -> Claim | Ended | Busy:
        """Begin a workflow, or continue it if its process has ended. If its function has `limits`, it may
        have to wait for its turn. Raises IdTaken."""
        if await self._tools.kv.get(keys.state_key(request.gid)) is None:
            claim = await self._create(request, service, limits or Run(process))
            if claim is not None and limits is None:
                return claim
        known = (await self._existing(request.gid)).transaction
        if not digests.is_duplicate(request, known):
            raise IdTaken(
                f"there is another transaction with the id {known.gid}: another function, or other arguments"
            )
        return await self.claim(request.gid, service, process)

    async def _create(
        self, transaction: Transaction, service: str, run: Run, also: Write = NOTHING
    ) -> Claim | None:
        """Store a new workflow, together with another write. Return None if the id is, or was, in use."""
        if full := self._why_full():
            raise TooMany(full)
        tools = self._tools
        transaction.status = Status.SUBMITTED
        transaction.began, transaction.due = tools.clock.now(), NEVER
        transaction.created_unix_ms = transaction.updated_unix_ms = tools.unix_ms()
        write = Stored(transaction).update()
        puts = {**write.puts, run_key(service, transaction.gid): run.encode()}
        revision = await self._write(together([replace(write, puts=puts), also]))
        if revision is None:
            return None
        tools.counts.begun[transaction.model] += 1
        return Claim(revision, 1, transaction, ())

    async def claim(self, gid: str, service: str, process: str) -> Claim | Ended | Busy:
        """Take over a workflow, unless another process runs it."""
        kv, key = self._tools.kv, run_key(service, gid)
        while True:
            stored = await self._existing(gid)
            if stored.transaction.status.is_final:
                return Ended(stored.transaction, await workflows.result(kv, stored))
            item = await kv.get(key)
            if item is None:
                raise NotFound(f"transaction {gid} is not a workflow of {service}")
            run, revision = workflows.run(item.value), item.revision
            if run.process != process:  # else this request is repeated
                known = self._services.get(service, Service())
                if is_closed(run, process):
                    return Busy(stored.transaction.last_error)
                if known.is_alive(run.process, self._tools.clock.now()):
                    return Busy()
                mine = replace(run, process=process, starts=run.starts + 1)
                write = Write({key: revision}, {key: mine.encode()})
                if run.queue and not run.process:
                    placed = await self._with_place(known, service, gid, run, write)
                    if placed is None:
                        return Busy()
                    write = placed
                run, written = mine, await self._write(write)
                if written is None:
                    continue
                revision = written
            return Claim(revision, run.starts, stored.transaction, await workflows.steps(kv, gid), run.due)

    async def _with_place(
        self, known: Service, service: str, gid: str, run: Run, write: Write
    ) -> Write | None:
        """Let a write that begins a workflow also take a place in its queue. Return None if that is full."""
        key, now = workflows.queue_key(service, run.queue), self._tools.clock.now()
        item = await self._tools.kv.get(key)
        queue = Queue() if item is None else workflows.queue(item.value)
        if known.room(run, queue, now) <= 0:
            return None
        begun = [at for at in queue.begun if now - at < MINUTE_MS] + [now] * (run.starts == 0)
        queue = Queue((*known.running(queue), gid), tuple(begun) if run.per_minute else ())
        conditions = {**write.conditions, key: 0 if item is None else item.revision}
        return replace(write, conditions=conditions, puts={**write.puts, key: queue.encode()})

    async def store(self, gid: str, service: str, claim: int, key: CallKey, outcome: Outcome) -> int:
        """Store how a step has ended, and return the revision. Raises Replaced."""
        run, place = run_key(service, gid), workflows.outcome_key(gid, key)
        value = outcome.encode()
        puts = {place: value}
        if outcome.kind == "event":
            puts[workflows.event_key(service, gid, outcome.name)] = workflows.RECEIVED
        revision = await self._write(Write({run: claim, place: 0}, puts))
        if revision is not None:
            return revision
        await self._claimed(gid, service, claim)
        found = await self._tools.kv.get(place)
        if found is None or found.value != value:
            raise Conflict(f"{key} of workflow {gid} already has a different outcome")
        return found.revision  # the answer to the first request got lost

    async def end(self, gid: str, service: str, claim: int, status: Status, text: str) -> None:
        """Store the end of a workflow: `text` is its result as JSON, or why it was rolled back. If the status
        is not final, it is being rolled back. Raises Replaced."""

        def change(now: Transaction) -> None:
            now.status, now.last_error = status, ""
            if status is Status.SUCCEED:
                now.results[encoding.WORKFLOW] = text
            else:
                now.rollback_reason = now.rollback_reason or text

        await self._change(gid, service, claim, change)

    async def report(self, gid: str, service: str, claim: int, trouble: str, stop: str) -> None:
        """Say why a workflow needs a person; "" if it does not any more. `stop`: `here` if this process
        cannot continue it, `everywhere` if none may before an operator has said so. Raises Replaced."""

        def change(now: Transaction) -> None:
            now.last_error = trouble

        await self._change(gid, service, claim, change, stop)

    async def _change(
        self,
        gid: str,
        service: str,
        claim: int,
        change: Callable[[Transaction], None],
        stop: str = "",
    ) -> None:
        """Change the state of a workflow, on condition that the claim is valid."""
        tools, key = self._tools, run_key(service, gid)
        stored, item = await records.read(tools.kv, gid), await tools.kv.get(key)
        while True:  # usually this node has the latest state already
            if stored is not None and item is not None and item.revision == claim:
                transaction = stored.transaction
                change(transaction)
                transaction.updated_unix_ms = tools.unix_ms()
                is_final = transaction.status.is_final
                if is_final:
                    transaction.finished_unix_ms = transaction.updated_unix_ms
                write = stored.update()
                write = replace(write, conditions={**write.conditions, key: claim})
                if is_final:
                    write = replace(write, deletes=[*write.deletes, key])
                elif stop:
                    run = self._stopped(service, workflows.run(item.value), stop)
                    write = replace(write, puts={**write.puts, key: run.encode()})
                if await self._write(write) is not None:
                    if is_final:
                        tools.counts.end(transaction)
                    return
            stored = await self._existing(gid)
            item = await self._claimed(gid, service, claim)

    def _stopped(self, service: str, run: Run, stop: str) -> Run:
        """Return that nobody runs a workflow, and which living processes have tried that in vain."""
        known, now = self._services.get(service, Service()), self._tools.clock.now()
        tried = [process for process in run.tried if known.is_alive(process, now)]
        return replace(run, process="", tried=(*tried, run.process), is_stopped=stop == "everywhere")

    async def _claimed(self, gid: str, service: str, claim: int) -> Item:
        """Return who runs a workflow. Raises Replaced unless the claim is valid."""
        await self._tools.kv.catch_up()
        item = await self._tools.kv.get(run_key(service, gid))
        if item is None or item.revision != claim:
            raise Replaced(f"another worker has taken over workflow {gid}, or it has ended")
        return item

    async def send(self, gid: str, event: str, data: str) -> None:
        """Tell a workflow something. If an event of this name was sent before, it must have the same data,
        and nothing changes. Raises Conflict."""
        while True:
            transaction = (await self._existing(gid)).transaction
            place = self.whereabouts(gid)
            if transaction.model != "workflow" or transaction.status.is_final or place is None:
                raise Conflict(f"transaction {gid} waits for no event: it is {transaction.status}")
            run, key = run_key(place.service, gid), workflows.event_key(place.service, gid, event)
            events = self._services[place.service].events.get(gid, {})
            if event not in events and [*events.values()].count(False) >= EVENTS_MAX:
                raise TooMany(f"workflow {gid} has reached the limit of {EVENTS_MAX} unreceived events")
            value = encoding.encode({"data": data})
            known, item = await self._tools.kv.get(key), await self._tools.kv.get(run)
            if known is not None and known.value not in (value, workflows.RECEIVED):
                raise Conflict(
                    f"workflow {gid} already has an event {event} with different data. Use another event name"
                )
            if known is not None:
                return
            if item and await self._write(Write({key: 0, run: item.revision}, {key: value})) is not None:
                return

    async def event(self, gid: str, service: str, event: str) -> str | None:
        """Return the data of an event that a workflow has not received; None if there is none."""
        item = await self._tools.kv.get(workflows.event_key(service, gid, event))
        return (
            None if item is None or item.value == workflows.RECEIVED else encoding.decode(item.value)["data"]
        )

    async def renew(
        self,
        service: str,
        process: str,
        patience_ms: int,
        waits: Collection[str],
        wait_s: float = 0.0,
        own: Collection[str] = (),
    ) -> News:
        """Note that a process lives, and return the news; if there are none, wait for some, up to `wait_s`.
        `waits`: the workflows for whose end it waits; `own`: those of them that it believes to run itself."""
        key = workflows.process_key(service, process)
        await self._write(Write(puts={key: encoding.encode({"patience_ms": patience_ms})}))
        loop = asyncio.get_running_loop()
        until = loop.time() + wait_s
        await self._tidy(service)
        await self.schedules.begin_due(service)
        while True:
            known = self._services.get(service, Service())
            news = self._news(known, process, waits, own)
            if any(news) or loop.time() >= until:
                return news
            known.changed.clear()
            with suppress(TimeoutError):
                async with asyncio.timeout_at(until):
                    await known.changed.wait()
                    await asyncio.sleep(NEWS_PAUSE_S)

    def _news(self, known: Service, process: str, waits: Iterable[str], own: Collection[str]) -> News:
        runs, running = known.runs, known.by_process.get(process, {})
        lost = {gid for gid in own if gid in runs and runs[gid].process not in ("", process)}
        return News(
            [*islice(known.free(process, self._tools.clock.now()), FREE_MAX)],
            [
                (gid, event)
                for gid, events in known.events.items()
                if gid in running
                for event, is_received in events.items()
                if not is_received
            ],
            [gid for gid in waits if gid not in runs or is_closed(runs[gid], process) or gid in lost],
        )

    async def _tidy(self, service: str) -> None:
        """Delete what silent processes and ended workflows have left."""
        known, now = self._services.get(service, Service()), self._tools.clock.now()
        left = [
            workflows.event_key(service, gid, event)
            for gid, events in known.events.items()
            if gid not in known.runs
            for event in events
        ]
        if left:
            await self._write(Write(deletes=left[:TIDIED_MAX]))
        for process, entry in known.processes.items():
            if not known.is_alive(process, now) and process not in known.by_process:
                key = workflows.process_key(service, process)
                await self._write(Write({key: entry.revision}, deletes=[key]))
                break  # the others follow with the next calls

    async def leave(self, service: str, process: str) -> None:
        """Note that a process ends. Others can continue its workflows at once."""
        await self._write(Write(deletes=[workflows.process_key(service, process)]))

    def whereabouts(self, gid: str) -> Whereabouts | None:
        """Return where an unfinished workflow runs, as this node has it; None if there is none."""
        now = self._tools.clock.now()
        for name, service in self._services.items():
            if run := service.runs.get(gid):
                if run.is_stopped:
                    return Whereabouts(name, "", "operator")
                if service.is_alive(run.process, now):
                    return Whereabouts(name, run.process)
                is_in_line = run.queue and not run.process  # whoever has run already keeps its place
                queue = service.queues.get(run.queue, Queue())
                return Whereabouts(
                    name, "", "turn" if is_in_line and service.room(run, queue, now) <= 0 else ""
                )
        return None

    async def with_steps(self, transaction: Transaction, timeline: Sequence[Attempt]) -> list[Attempt]:
        """Add its steps to a workflow that is to be shown, and to its timeline."""
        attempts = workflows.show(transaction, await workflows.steps(self._tools.kv, transaction.gid))
        found = sorted([*attempts, *timeline], key=lambda attempt: attempt.started_unix_ms)
        return [replace(attempt, number=number) for number, attempt in enumerate(found, 1)]

    # --- what operators do ----------------------------------------------------------------------------------

    def released(self, transaction: Transaction, write: Write) -> Write:
        """Take a workflow away from its process, together with `write`, which an operator has asked for."""
        gid = transaction.gid
        for name, service in self._services.items():
            if gid in service.runs:
                key = run_key(name, gid)
                if transaction.status.is_final:
                    return replace(write, deletes=[*write.deletes, key])
                free = replace(service.runs[gid], process="", tried=(), is_stopped=False)
                if transaction.status is Status.ABORTING:  # that need not wait for its turn
                    free = replace(free, queue="")
                return replace(write, puts={**write.puts, key: free.encode()})
        return write
