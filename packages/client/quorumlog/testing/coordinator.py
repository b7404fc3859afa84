"""An in-memory coordinator that runs the real state machine on a dictionary, with the same limits.

It omits features that need a cluster: a lease lasts until its worker leaves, every workflow gets a slot, and
there are no schedules or operators.
"""

import asyncio
import json
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from itertools import count
from math import inf

from .._protocol import commands, fingerprints, machine, payload_digests, responses, starts
from .._protocol.effects import Effects, with_warning
from .._protocol.entries import Entry
from .._protocol.errors import HTTP_STATUSES, BadRequest, Conflict, CoordinatorError, IdTaken, NotFound
from .._protocol.fields import Fields
from .._protocol.identity import Identity, Match
from .._protocol.limits import REASON_CHARACTERS_MAX
from .._protocol.locks import Locks
from .._protocol.machine import ChildEnd, Decision, Functions, Lease, Now
from .._protocol.state import Run, Status
from .._protocol.stored_text import activate
from .._protocol.trace_context import read_trace, trace_fields
from ..errors import Rejected
from ..workflows.journal.connection import Answer


@dataclass(eq=False)
class Record:
    """The stored state and journal of one workflow."""

    gid: str
    service: str
    start: Answer
    """The command that created the workflow."""
    arguments: str
    """The arguments of its current run, which `continue_as_new` replaces."""
    run: Run
    entries: list[Entry] = field(default_factory=list)
    status: Status = Status.SUBMITTED
    text: str = ""
    """The result as JSON, or the reason for the rollback."""
    is_stopped: bool = False
    effects: Effects = Effects.POSSIBLE
    changed_unix_ms: int = 0
    attention: str = ""
    progress: str = "null"
    events: dict[str, str] = field(default_factory=dict)
    messages: dict[str, tuple[str, str]] = field(default_factory=dict)
    """The name and value of each message, by message id."""

    @property
    def has_ended(self) -> bool:
        return self.status.is_final

    @property
    def may_be_committed(self) -> bool:
        return self.is_stopped or self.effects is not Effects.NONE

    @property
    def reported_text(self) -> str:
        """The result or reason as reported to callers and parents."""
        effects = self.effects if self.status is Status.FAILED else None
        return with_warning(self.text, effects, is_stopped=self.is_stopped)

    @property
    def locks(self) -> tuple[str, ...]:
        """The keys for which the workflow has tickets."""
        return () if self.has_ended else self.run.locks

    def apply(self, decision: Decision) -> None:
        self.entries += decision.entries
        del self.entries[: decision.run.first - self.run.first]
        if decision.run.generation != self.run.generation:
            self.arguments = decision.text
        if decision.attention is not None:
            self.attention = decision.attention
        if decision.status is not None:
            self.status, self.text = decision.status, self.text or decision.text
            self.effects = decision.effects
        self.run, self.is_stopped = decision.run, self.is_stopped or decision.is_stopped

    def open_waits(self) -> Iterator[tuple[str, str]]:
        """Yield the type and name of each event or message that the workflow awaits without a timeout."""
        unreceived = Counter(entry.name for entry in self.entries if entry.kind == "message")
        for wait in (entry for entry in self.entries if entry.kind == "wait"):
            unreceived[wait.name] -= wait.type == "message"
            is_missing = unreceived[wait.name] < 0 if wait.type == "message" else wait.name not in self.events
            if is_missing and not wait.timer:
                yield wait.type, wait.name


class Coordinator:
    """The in-memory coordinator of one test run."""

    def __init__(
        self,
        unix_ms: Callable[[], int],
        on_start: Callable[[str], None] = lambda gid: None,
        rounds: float = inf,
    ) -> None:
        """Create an empty coordinator. `on_start` is called with the id of each new workflow.

        A workflow that has continued as new `rounds` times is not resumed, unless it is cancelled.
        """
        self.records: dict[str, Record] = {}
        self._unix_ms = unix_ms
        self._on_start = on_start
        self._rounds = rounds
        self._sent_elsewhere: set[tuple[str, str]] = set()
        self._functions: dict[str, Functions] = {}
        """The functions announced by each worker that holds a lease."""
        self._locks: defaultdict[str, Locks] = defaultdict(Locks)
        """The locks, by service name."""
        self._tickets = count(1)
        self._changed = asyncio.Event()

    # --- requests -------------------------------------------------------------------------------------------

    def command(self, service: str, worker: str, command: Answer) -> Answer:
        try:
            return self._command(service, worker, command)
        except CoordinatorError as error:
            return responses.error(HTTP_STATUSES[type(error)], str(error), is_retryable=error.is_retryable)

    def _command(self, service: str, worker: str, command: Answer) -> Answer:
        fields = Fields(command, "command")
        gid, do = commands.read_gid(fields), fields.text("do")
        if do in ("start", starts.WITH_FINGERPRINT):
            return self._start(service, worker, command)
        if do == "cancel_child":
            return self._cancel_child(gid, fields.text("parent"))
        record = self.records.get(gid)
        if record is None or record.service != service:
            raise NotFound(f"{service} has no workflow {gid}")
        match do:
            case "claim":
                return self._claim(record, worker)
            case "append":
                return self._append(record, worker, fields)
            case "result":
                self._adopt(record, commands.read_parent(fields, gid))
                return _result_response(record)
            case "progress":
                return {"is": "progress", "data": record.progress}
        raise BadRequest(f"there is no command {do}")

    async def poll(self, service: str, worker: str, request: Answer) -> Answer:
        """Return the hints for a worker. If there are none, wait indefinitely for a change."""
        self._functions[worker] = request["functions"]
        if request["wait_ms"] and not any(self._hints(service, worker).values()):
            suspended = (record.run for record in self._unfinished() if record.run.is_suspended)
            now = self._unix_ms()
            later = [at - now for run in suspended for at in run.timers.values() if at > now]
            with suppress(TimeoutError):
                async with asyncio.timeout(min(later) / 1000 if later else None):
                    await self._changed.wait()
        return {**self._hints(service, worker), "suspects": [], "cluster": "test"}

    async def await_ends(self, request: Answer) -> Answer:
        """Return the awaited workflows that have ended or halted. If there are none, wait for a change."""

        def ended() -> list[str]:
            running = {record.gid for record in self._unfinished() if not _is_halted(record)}
            return [gid for gid in request["awaited"] if gid not in running]

        if request["wait_ms"] and not ended():
            await self._changed.wait()
        return {"ended": ended()}

    def leave(self, worker: str) -> None:
        self._functions.pop(worker, None)
        self._notify()

    def start(self, request: Answer) -> None:
        """Accept a start from the relay of an outbox. Raises Rejected."""
        gid = request["gid"]
        with _as_rejected(gid):
            answer = self._start(request["service"], "relay", request)
        if answer["is"] == "taken" and json.loads(answer["arguments"]) != json.loads(request["arguments"]):
            raise Rejected(gid, f"there is another transaction with the id {gid}: other arguments")

    def send(self, gid: str, request: Answer) -> None:
        """Accept an event. Raises Rejected."""
        with _as_rejected(gid):
            fields = Fields(request, "")
            name, data = commands.read_event_name(fields), commands.read_data(fields)
            record, value = self._get_record(gid), commands.canonical(data)
            if record.events.get(name, value) != value:
                raise Conflict(f"workflow {gid} already has an event {name} with different data")
            if name not in record.events:
                ends, shape = self._outcomes(record), commands.read_shape(fields)
                self._deliver(record, machine.send_event(record.run, name, data, self._now(), ends, shape))
                record.events[name] = value

    def send_message(self, gid: str, request: Answer) -> bool:
        """Accept a message, and return whether it is new. Raises Rejected."""
        with _as_rejected(gid):
            fields = Fields(request, "")
            name, data, message_id = commands.read_message(fields)
            record, message = self._get_record(gid), (name, commands.canonical(data))
            if record.messages.get(message_id, message) != message:
                raise Conflict(f"workflow {gid} already has a different message with this id")
            if is_new := message_id not in record.messages:
                ends, shape = self._outcomes(record), commands.read_shape(fields)
                self._deliver(record, machine.send_message(record.run, name, data, self._now(), ends, shape))
                record.messages[message_id] = message
            return is_new

    def find(self, service: str, request: Answer) -> Answer:
        """Return a page of a service's workflows. Its cursor is the id of the last one."""
        found, ids = list[Answer](), [*self.records]
        for gid in reversed(ids[: ids.index(request["cursor"])] if request["cursor"] else ids):
            record = self.records[gid]
            ended = "succeeded" if record.status is Status.SUCCEED else "rolled back"
            status = ended if record.has_ended else "needs attention" if record.attention else "running"
            function, tags = record.run.function, record.start.get("tags", [])
            is_match = request["status"] in ("", status) and request["function"] in ("", function)
            if record.service == service and is_match and request["tag"] in ("", *tags):
                found.append({"id": gid, "function": function, "status": status, "tags": tags})
        page = found[: request["limit"]]
        return {"workflows": page, "cursor": page[-1]["id"] if page != found else ""}

    def has_message(self, gid: str, message_id: str) -> bool:
        record = self.records.get(gid)
        return message_id in record.messages if record else (gid, message_id) in self._sent_elsewhere

    def send_elsewhere(self, gid: str, message_id: str) -> bool:
        """Accept a message for a workflow that the test does not run, and return whether it is new."""
        is_new = (gid, message_id) not in self._sent_elsewhere
        self._sent_elsewhere.add((gid, message_id))
        return is_new

    def prevent_start(self, service: str, gid: str) -> None:
        """Store a workflow as rolled back unless its id is in use, so that a late start is rejected."""
        if gid not in self.records:
            record = self.records[gid] = Record(
                gid, service, {}, "[[], {}]", Run("", 0, function=starts.NEVER_STARTED)
            )
            self._store(record, machine.cancel(record.run, starts.CANCELLED_BEFORE_START))

    def cancel(self, gid: str, reason: str) -> None:
        """Start rolling back a workflow, unless it is already rolling back. Raises Rejected."""
        with _as_rejected(gid):
            record = self._get_record(gid)
            if record.status is Status.SUCCEED:
                raise Conflict(f"workflow {gid} has succeeded")
            if record.status is Status.SUBMITTED:
                reason = f"cancelled: {reason[:REASON_CHARACTERS_MAX]}" if reason else "cancelled"
                self._store(record, machine.cancel(record.run, reason))

    async def until(self, condition: Callable[[], bool]) -> None:
        while not condition():
            await self._changed.wait()

    # --- commands -------------------------------------------------------------------------------------------

    def _start(self, service: str, worker: str, command: Answer) -> Answer:
        fields = Fields(command, "command")
        gid = commands.read_gid(fields)
        (run, arguments), parent = commands.read_call(fields), commands.read_parent(fields, gid)
        record = self.records.get(gid)
        if record is None:
            if parent and self.records[parent].status in (Status.ABORTING, Status.FAILED):
                return responses.busy()
            run = run._replace(parent=parent)
            if worker in self._functions:
                run = run._replace(process=worker, starts=1)
            record = self.records[gid] = Record(gid, service, command, arguments, run)
            self._on_start(gid)
            self._notify()
        if (record.service, record.run.function) != (service, run.function):
            raise IdTaken.of(gid)
        first, incoming = _identity(record.start), _identity(command)
        if incoming.compare(first) is Match.OTHER_USE:
            if first.fingerprint_hash and incoming.fingerprint_hash:
                raise IdTaken.of(gid, "another fingerprint")
            return responses.taken(record.start["arguments"])
        record.run = record.run._replace(parent=record.run.parent or parent)
        return self._claim(record, worker)

    def _adopt(self, record: Record, parent: str) -> None:
        if parent and not record.run.parent and self.records[parent].status is Status.SUBMITTED:
            record.run = record.run._replace(parent=parent)

    def _claim(self, record: Record, worker: str) -> Answer:
        if self._is_claimable(record, worker):
            claimed = machine.claim(record.run, worker, Lease.RELEASED, gets_slot=True, takes_suspect=True)
            self._store(
                record, machine.end_waits(claimed, self._now(), self._token(record), self._outcomes(record))
            )
        run = record.run
        if record.has_ended or run.process != worker:
            return _result_response(record)
        digest, times = payload_digests.read_digests(
            Fields(record.start, "command"), record.gid, [(run.function, record.start["arguments"])]
        )
        hashes = {**record.start, payload_digests.FIELD: digest, payload_digests.TIMES_FIELD: times}
        return {
            **responses.claimed(run, run.function, record.arguments, record.attention, hashes),
            **trace_fields(read_trace(record.start)),
            **self._journal(record, 0),
        }

    def _append(self, record: Record, worker: str, fields: Fields) -> Answer:
        request, progress, _ = commands.read_append(fields, worker)
        if not record.has_ended:
            is_new, now = request.number == record.run.appended + 1, self._now()
            is_alive = self._functions.__contains__
            ends = self._outcomes(record) if machine.has_due_timer(record.run, now) else ()
            decision = machine.append(record.run, request, now, is_alive, self._token(record), ends)
            if decision.status is Status.FAILED:
                decision = machine.end_rollback(decision, request, record.entries, is_restored=False)
            self._store(record, decision)
            if progress and is_new:
                record.progress = progress
            if record.run.process and (token := self._token(record)):  # it just requested a free lock
                self._store(record, machine.end_waits(Decision(record.run), now, token))
        if record.has_ended:
            return _result_response(record)
        if not record.run.process:
            return {"is": "released"}
        return {"is": "appended", **self._journal(record, request.seen)}

    def _cancel_child(self, gid: str, parent: str) -> Answer:
        child = self.records.get(gid)
        if child is None:
            return responses.missing()
        if child.has_ended or child.run.parent != parent:
            return responses.over(
                child.status, is_stopped=child.is_stopped, may_be_committed=child.may_be_committed
            )
        with suppress(Rejected):  # it is past its point of no return
            self.cancel(gid, f"its parent {parent} is rolled back")
        return responses.busy()

    def _journal(self, record: Record, seen: int) -> Answer:
        run, entries = record.run, [entry.to_json() for entry in record.entries[seen:]]
        timer_ms = max(0, min(run.timers.values()) - self._unix_ms()) if run.timers else None
        return responses.journal(run, entries, timer_ms)

    # --- queries that the real coordinator answers from its index -------------------------------------------

    def _is_claimable(self, record: Record, worker: str) -> bool:
        """Return whether a worker can claim a workflow. If suspended, its wait must have ended."""
        run = record.run
        if record.has_ended or run.process in self._functions or machine.is_barred(run, worker):
            return False
        if self.reached_round_limit(record) or run.function not in self._functions.get(worker, ()):
            return False
        return (
            not run.is_suspended
            or bool(self._token(record))
            or any(at <= self._unix_ms() for at in run.timers.values())
            or any(child not in self.records or self.records[child].has_ended for child in run.children)
        )

    def reached_round_limit(self, record: Record) -> bool:
        return record.run.generation >= self._rounds and not record.run.is_aborting

    def _hints(self, service: str, worker: str) -> dict[str, list[str]]:
        unfinished = [record for record in self._unfinished() if record.service == service]
        owned = (record for record in unfinished if record.run.process == worker)
        return {
            "free": [record.gid for record in unfinished if self._is_claimable(record, worker)],
            "changed": [record.gid for record in owned if record.run.is_unread or self._token(record)],
        }

    def _token(self, record: Record) -> int:
        """Return the fencing token if a workflow is waiting for a lock that is now available, or else 0."""
        return self._locks[record.service].token(record.gid, record.locks) if record.run.lock_wait else 0

    def _outcomes(self, record: Record) -> list[ChildEnd]:
        """Return the outcomes of the finished workflows that `record` is waiting for."""
        return [
            ChildEnd.of(
                child.changed_unix_ms,
                gid,
                child.status,
                activate(child.reported_text),
                is_stopped=child.is_stopped,
                may_be_committed=child.may_be_committed,
            )._replace(refusal=machine.refusal_of(child.entries) if child.service == record.service else "")
            for gid in record.run.awaited
            if (child := self.records.get(gid)) and child.has_ended
        ]

    def ahead_of(self, record: Record) -> list[str]:
        """Return the other workflows at the head of the queues for the keys that `record` requested."""
        return self._locks[record.service].ahead_of(record.gid, record.locks)

    # --- the store ------------------------------------------------------------------------------------------

    def _store(self, record: Record, decision: Decision) -> None:
        locks = record.locks
        record.apply(decision)
        record.changed_unix_ms = self._unix_ms()
        if record.locks != locks:
            tickets = dict.fromkeys(locks) | dict.fromkeys(record.locks, next(self._tickets))
            for key, ticket in tickets.items():
                self._locks[record.service].receive(key, record.gid, ticket)
        if record.locks != locks or record.has_ended or record.run.is_unread or not record.run.process:
            self._notify()

    def _deliver(self, record: Record, decision: Decision) -> None:
        if record.has_ended:
            raise Conflict(f"workflow {record.gid} has ended")
        self._store(record, decision)

    def _get_record(self, gid: str) -> Record:
        if gid not in self.records:
            raise NotFound(f"there is no transaction {gid}")
        return self.records[gid]

    def _unfinished(self) -> list[Record]:
        return [record for record in self.records.values() if not record.has_ended]

    def _now(self) -> Now:
        now = self._unix_ms()
        return Now(now, now, now)

    def _notify(self) -> None:
        self._changed.set()
        self._changed.clear()


def _result_response(record: Record) -> Answer:
    if record.has_ended:
        started_by = record.start.get("started_by", "")
        return responses.ended(
            record.status,
            record.reported_text,
            is_stopped=record.is_stopped,
            may_be_committed=record.may_be_committed,
            started_by=started_by,
            refusal=machine.refusal_of(record.entries),
        )
    trouble = record.attention if _is_halted(record) else ""
    return responses.busy(trouble, needs_attention=bool(record.attention))


def _is_halted(record: Record) -> bool:
    """Return whether a workflow is halted. In tests, a service has only one worker at a time."""
    return not record.run.process and (record.run.is_stopped or bool(record.run.tried))


@contextmanager
def _as_rejected(gid: str) -> Iterator[None]:
    """Convert a CoordinatorError to Rejected, as the client library does."""
    try:
        yield
    except CoordinatorError as error:
        raise Rejected(gid, str(error)) from None


def _identity(start: Answer) -> Identity:
    forms = start["fingerprint"], start.get(starts.CANONICAL_HASH, ""), start["arguments"]
    return Identity(start.get(fingerprints.FIELD, ""), forms)
