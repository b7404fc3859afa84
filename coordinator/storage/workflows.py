"""What is stored of workflows, beside what all transactions have (`coordinator.storage.records`).

    quorumlog/tx/g/GID/outcome/BRANCH/OP         how a step has ended, and its result
    quorumlog/tx/service/NAME/run/GID            unfinished: which process runs it
    quorumlog/tx/service/NAME/queue/FUNCTION     with limits: which of its workflows have begun
    quorumlog/tx/service/NAME/event/GID/EVENT    what others have told an unfinished workflow
    quorumlog/tx/service/NAME/process/ID         renewed by each process of a service while it lives
    quorumlog/tx/schedule/NAME                   when a workflow begins by itself

The revision of `run` is the *claim* of a process to a workflow. Each of its writes compares that. So a
process that was replaced, or whose workflow an operator has ended, can store nothing.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from coordinator.cron import Missed
from coordinator.storage import digests, encoding, keys
from coordinator.storage.kv import KV, Item, prefix_end
from coordinator.storage.records import Stored
from coordinator.transaction import Attempt, Branch, Call, CallKey, CallStatus, Result, Status, Transaction

SERVICES: Final = keys.PREFIX + "service/"
SCHEDULES: Final = keys.PREFIX + "schedule/"


def run_prefix(service: str) -> str:
    return f"{SERVICES}{keys.escape(service)}/run/"


def run_key(service: str, gid: str) -> str:
    return run_prefix(service) + keys.escape(gid)


def process_key(service: str, process: str) -> str:
    return f"{SERVICES}{keys.escape(service)}/process/{keys.escape(process)}"


def event_key(service: str, gid: str, event: str) -> str:
    return f"{SERVICES}{keys.escape(service)}/event/{keys.escape(gid)}/{keys.escape(event)}"


RECEIVED: Final = b"{}"
"""The value of an event that its workflow has received. So it is not received twice if it is sent twice."""


def outcome_key(gid: str, key: CallKey) -> str:
    return f"{keys.group(gid)}outcome/{keys.escape(key.branch_id)}/{keys.escape(key.op)}"


@dataclass(frozen=True, slots=True)
class Run:
    """Who runs an unfinished workflow."""

    process: str
    """Its id; "" if nobody runs it."""
    starts: int = 1
    """How many processes have run it, this one included."""
    tried: tuple[str, ...] = ()
    """Processes that cannot continue it, because their code goes another way."""
    is_stopped: bool = False
    """Whether it waits for an operator."""
    queue: str = ""
    """The function, if it has limits."""
    at_once: int = 0
    """How many workflows of this function may run; 0 for any number."""
    per_minute: int = 0
    """How many may begin in a minute; 0 for any number."""
    due: int = 0
    """If a schedule has begun it: for which time, in Unix time."""

    def encode(self) -> bytes:
        return encoding.encode(self)


@dataclass(frozen=True, slots=True)
class Schedule:
    """When a workflow begins by itself."""

    service: str
    function: str
    arguments: str
    """As JSON."""
    cron: str
    """The times (`coordinator.cron`)."""
    zone: str
    missed: Missed
    at_once: int = 0
    """As in `Run`, like `per_minute`."""
    per_minute: int = 0
    due: int = 0
    """The next time, in Unix time."""
    paused: str = ""
    """The operator who has paused it."""

    def encode(self) -> bytes:
        return encoding.encode(self)


def schedule(value: bytes) -> Schedule:
    return Schedule(**_known(Schedule, encoding.decode(value)))


def schedule_key(name: str) -> str:
    return SCHEDULES + keys.escape(name)


def new(gid: str, service: str, function: str, arguments: str) -> Transaction:
    """Return a workflow that has not begun. `arguments` are JSON."""
    known = {"name": function, "service": service, "arguments": arguments}
    transaction = Transaction(
        gid=gid,
        model="workflow",
        status=Status.SUBMITTED,
        began=0,
        created_unix_ms=0,
        custom_data=json.dumps(known),
        tags=(function,),
    )
    transaction.digest = digests.digest(transaction)
    return transaction


@dataclass(frozen=True, slots=True)
class Queue:
    """What has begun of a function with limits."""

    running: tuple[str, ...] = ()
    """Workflows that had a place. Some may have ended since."""
    begun: tuple[int, ...] = ()
    """When those of the last minute began, by the coordinator's clock."""

    def encode(self) -> bytes:
        return encoding.encode(self)


def queue(value: bytes) -> Queue:
    fields = encoding.decode(value)
    return Queue(tuple(fields["running"]), tuple(fields["begun"]))


def queue_key(service: str, function: str) -> str:
    return f"{SERVICES}{keys.escape(service)}/queue/{keys.escape(function)}"


def run(value: bytes) -> Run:
    fields = _known(Run, encoding.decode(value))
    return Run(**fields | {"tried": tuple(fields.get("tried", ()))})


@dataclass(frozen=True, slots=True)
class Outcome:
    """How a step of a workflow has ended."""

    kind: str
    """What the function called: step, transaction, post, sleep and so on."""
    name: str
    """Of the called function, or its URL."""
    status: CallStatus
    data: str
    """The result as JSON; if it was refused, why."""
    began_unix_ms: int
    ended_unix_ms: int
    process: str = ""
    attempts: int = 1
    start: int = 1
    """Which start of the workflow made it (`Run.starts`)."""
    is_unsure: bool = False
    """Refused, but an earlier attempt may have had an effect."""
    undo: str = ""
    """What will undo it, if anything does: a function or a URL."""

    def encode(self) -> bytes:
        return encoding.encode(self)


class Step(NamedTuple):
    """A stored outcome."""

    key: CallKey
    outcome: Outcome
    revision: int
    """Steps have ended in this order."""


def _known(kind: type, fields: Mapping[str, Any]) -> dict[str, Any]:
    """Leave out what only a later version knows."""
    return {name: value for name, value in fields.items() if name in kind.__dataclass_fields__}  # type: ignore[attr-defined]


def _step(item: Item) -> Step:
    fields = _known(Outcome, encoding.decode(item.value))
    fields["status"] = CallStatus(fields["status"])
    branch, op = item.key.rsplit("/", 2)[1:]
    return Step(CallKey(keys.unescape(branch), keys.unescape(op)), Outcome(**fields), item.revision)


async def steps(kv: KV, gid: str) -> list[Step]:
    """Return the steps of a workflow that have ended, in that order."""
    prefix = keys.group(gid) + "outcome/"
    found = map(_step, await kv.range(prefix, prefix_end(prefix)))
    return sorted(found, key=lambda step: step.revision)


async def result(kv: KV, stored: Stored) -> str:
    """Return the result of a workflow as JSON; "" if it has none."""
    transaction = stored.transaction
    if stored.was_removed:
        return transaction.results.get(encoding.WORKFLOW, "")
    found = await kv.get(keys.result_key(transaction.gid, encoding.WORKFLOW))
    return "" if found is None else found.value.decode()


def show(transaction: Transaction, steps: Iterable[Step]) -> list[Attempt]:
    """Add the steps to a workflow as if the coordinator had called them, and return them for its timeline."""
    urls: dict[str, dict[str, str]] = {}
    attempts = []
    for number, (stored, outcome, _) in enumerate(steps, 1):
        key = CallKey(stored.branch_id or "00", stored.op)  # DTM's client in Go leaves out the first one
        ops = urls.setdefault(key.branch_id, {"compensate": outcome.undo} if outcome.undo else {})
        ops[key.op] = outcome.name
        is_done = outcome.status is CallStatus.SUCCEED
        result = Result.DONE if is_done else Result.REFUSED
        transaction.calls[key] = Call(
            outcome.status,
            outcome.attempts,
            number,
            last_result=result,
            ended_unix_ms=outcome.ended_unix_ms,
        )
        attempts.append(
            Attempt(
                number,
                key.branch_id,
                key.op,
                outcome.process,
                outcome.start,
                outcome.began_unix_ms,
                outcome.ended_unix_ms - outcome.began_unix_ms,
                result,
                detail=outcome.kind if is_done else outcome.data,
            )
        )
    transaction.branches += [Branch(branch_id, urls[branch_id]) for branch_id in sorted(urls)]
    return attempts
