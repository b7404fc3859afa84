"""The records of workflows, other than their transactions (`records.py`) and their journals (`journals.py`).

    quorumlog/tx/service/NAME/run/GID            the state of an unfinished workflow
    quorumlog/tx/service/NAME/queue/FUNCTION     for a function with limits: the workflows that hold a slot
    quorumlog/tx/service/NAME/process/ID         the lease of a worker, which its heartbeats renew
    quorumlog/tx/lock/NAME/KEY/GID               the ticket of a workflow that holds or awaits a lock
    quorumlog/tx/schedule/NAME                   a schedule that starts workflows

The workflows of DTM's clients have these keys instead of a journal:

    quorumlog/tx/g/GID/outcome/BRANCH/OP         the outcome of a step, with its result
    quorumlog/tx/g/GID/outcomes                  the count and total size of the outcomes, to enforce limits
"""

import json
from collections.abc import Mapping
from dataclasses import dataclass
from enum import StrEnum
from functools import lru_cache
from itertools import compress
from typing import Any, Final, NamedTuple

from coordinator.cron import Missed
from coordinator.errors import Conflict
from coordinator.storage import digests, encoding, keys
from coordinator.storage.kv import KV, Item, Write, prefix_end
from coordinator.storage.records import Stored
from coordinator.transaction import CallKey, CallStatus, Status, Transaction
from quorumlog._protocol.state import Run

SERVICES: Final = keys.PREFIX + "service/"
SCHEDULES: Final = keys.PREFIX + "schedule/"
LOCKS: Final = keys.PREFIX + "lock/"

HIDDEN_FUNCTIONS_MAX: Final = 2_000
"""The most per-function `hide_values` settings of a service. Beyond it, only the settings just announced are
kept, and the values of all other functions are hidden."""


def parts_of(key: str) -> list[str]:
    """Split a key below `SERVICES` or `LOCKS` into its kind, its service, and the rest."""
    if key.startswith(LOCKS):
        parts = key.removeprefix(keys.PREFIX).split("/")
    else:
        service, kind, *rest = key.removeprefix(SERVICES).split("/")
        parts = [kind, service, *rest]
    return [*map(keys.unescape, parts)] if "%" in key else parts


def ticket_key(service: str, lock: str, gid: str) -> str:
    return f"{LOCKS}{keys.escape(service)}/{keys.escape(lock)}/{keys.escape(gid)}"


OUTCOMES_MAX: Final = 30_000
OUTCOMES_BYTES_MAX: Final = 48 << 20
"""The limits on the outcomes of a workflow without a journal, compensations included. They are all read when
it is resumed."""


def run_prefix(service: str) -> str:
    return f"{SERVICES}{keys.escape(service)}/run/"


def run_key(service: str, gid: str) -> str:
    return run_prefix(service) + keys.escape(gid)


def process_key(service: str, process: str) -> str:
    return f"{SERVICES}{keys.escape(service)}/process/{keys.escape(process)}"


def event_key(service: str, gid: str, event: str) -> str:
    """Return the key of an event in a mailbox (`coordinator.migrations.journals`)."""
    return f"{SERVICES}{keys.escape(service)}/event/{keys.escape(gid)}/{keys.escape(event)}"


def outcome_key(gid: str, key: CallKey) -> str:
    return f"{keys.group(gid)}outcome/{keys.escape(key.branch_id)}/{keys.escape(key.op)}"


class RunState(StrEnum):
    """What an unfinished workflow is doing. This is not stored (`coordinator.workflows.census`)."""

    RUNNING = "running"
    """A live worker owns it."""
    WAITING = "waiting"
    """It is suspended until its timer, event, message, lock or child wakes it."""
    QUEUED = "queued"
    """It is runnable, but lacks a worker or a slot."""
    HALTED = "halted"
    """No worker can resume it until an operator retries it, or the code is corrected."""


@dataclass(frozen=True, slots=True)
class Schedule:
    """A rule that starts a workflow at recurring times."""

    service: str
    function: str
    arguments: str
    """The function's arguments, as JSON."""
    cron: str
    """The cron expression (`coordinator.cron`)."""
    zone: str
    missed: Missed
    at_once: int = 0
    """The concurrency limit of its function. `per_minute` is the rate limit."""
    per_minute: int = 0
    due: int = 0
    """When the schedule is next due, in Unix seconds."""
    paused: str = ""
    """The operator who paused the schedule; "" if it is active."""

    def encode(self) -> bytes:
        return encoding.encode(self)


def schedule(value: bytes) -> Schedule:
    return Schedule(**_known_fields(Schedule, encoding.decode(value)))


def schedule_key(name: str) -> str:
    return SCHEDULES + keys.escape(name)


def new(gid: str, service: str, function: str, arguments: str) -> Transaction:
    """Return a new, unstarted workflow. `arguments` are JSON."""
    fields = {"name": function, "service": service, "arguments": arguments}
    transaction = Transaction(
        gid=gid,
        model="workflow",
        status=Status.SUBMITTED,
        began=0,
        created_unix_ms=0,
        custom_data=json.dumps(fields),
        tags=(function,),
        service=service,
    )
    transaction.digest = digests.digest(transaction)
    return transaction


class FunctionCall(NamedTuple):
    """The function and the arguments with which a workflow was started."""

    service: str
    function: str
    arguments: str
    """As JSON."""


def call_of(transaction: Transaction) -> FunctionCall | None:
    """Return the call that `new` stored; None for a tombstone, a DTM client's workflow or another model."""
    if transaction.model != "workflow" or transaction.branches or transaction.status is Status.PREPARED:
        return None
    try:
        fields = encoding.decode(transaction.custom_data.encode())
        return FunctionCall(fields["service"], fields["name"], fields["arguments"])
    except ValueError, KeyError, TypeError:
        return None


@dataclass(frozen=True, slots=True)
class Queue:
    """The usage of a function's concurrency limit and rate limit."""

    running: tuple[str, ...] = ()
    """The workflows that took a slot. Some may have ended since."""
    begun: tuple[int, ...] = ()
    """The start times within the last minute, by the coordinator's clock."""
    written: tuple[int, ...] = ()
    """When `begun` was updated, by the coordinator's clock and by the steady clock. Empty if unknown."""

    def encode(self) -> bytes:
        return encoding.encode(self)


def queue(value: bytes) -> Queue:
    fields = encoding.decode(value)
    return Queue(tuple(fields["running"]), tuple(fields["begun"]), tuple(fields.get("written", ())))


def queue_key(service: str, function: str) -> str:
    return f"{SERVICES}{keys.escape(service)}/queue/{keys.escape(function)}"


_RUN_FIELDS: Final = frozenset(Run._fields)
_RUN_TUPLES: Final = frozenset(name for name, default in Run._field_defaults.items() if default == ())


def encode_run(run: Run) -> bytes:
    fields = compress(zip(Run._fields, run, strict=True), run)
    return encoding.encode({"process": run.process, "starts": run.starts} | dict(fields))


def run(value: bytes) -> Run:
    return _cached_run(value) if len(value) <= encoding.CACHED_BYTES_MAX else _decode_run(value)


def _decode_run(value: bytes) -> Run:
    fields = {name: value for name, value in encoding.decode(value).items() if name in _RUN_FIELDS}
    for name in _RUN_TUPLES.intersection(fields):
        fields[name] = tuple(fields[name])
    return Run(**fields)


_cached_run: Final = lru_cache(encoding.CACHED_VALUES_MAX)(_decode_run)


@dataclass(frozen=True, slots=True)
class Outcome:
    """The outcome of a workflow step."""

    kind: str
    """What the function called: step, transaction, post, sleep and so on."""
    name: str
    """The name of the called function, or its URL."""
    status: CallStatus
    data: str
    """The result as JSON, or the reason for a refusal."""
    began_unix_ms: int
    ended_unix_ms: int
    process: str = ""
    attempts: int = 1
    start: int = 1
    """The start of the workflow (`Run.starts`) during which the step ran."""
    is_unsure: bool = False
    """Whether the step was refused after an earlier attempt that may have had an effect."""
    undo: str = ""
    """The compensation, if any: a function or a URL."""

    def encode(self) -> bytes:
        return encoding.encode(self)


class Step(NamedTuple):
    key: CallKey
    outcome: Outcome
    revision: int
    """Orders steps by completion."""


def _known_fields(kind: type, fields: Mapping[str, Any]) -> dict[str, Any]:
    """Drop the fields that were added by later versions."""
    return {name: value for name, value in fields.items() if name in kind.__dataclass_fields__}  # type: ignore[attr-defined]


def _step(item: Item) -> Step:
    fields = _known_fields(Outcome, encoding.decode(item.value))
    fields["status"] = CallStatus(fields["status"])
    branch, op = item.key.rsplit("/", 2)[1:]
    return Step(CallKey(keys.unescape(branch), keys.unescape(op)), Outcome(**fields), item.revision)


async def outcome_puts(kv: KV, gid: str, key: CallKey, outcome: Outcome) -> dict[str, bytes]:
    """Return the puts that store a new outcome and update the counter. Raises Conflict beyond the limit.

    The write is not conditional on the counter, since that would serialize concurrent steps. The counter may
    therefore undercount.
    """
    value, counter = outcome.encode(), keys.group(gid) + "outcomes"
    counter_item = await kv.get(counter)
    count, size = encoding.decode(counter_item.value) if counter_item else (0, 0)
    is_full = count >= OUTCOMES_MAX or size + len(value) > OUTCOMES_BYTES_MAX
    if is_full and await kv.get(outcome_key(gid, key)) is None:  # a retry is still answered
        raise Conflict(
            f"workflow {gid} has reached the limit of {OUTCOMES_MAX} steps, or of"
            f" {OUTCOMES_BYTES_MAX >> 20} MiB for their results. Split the workflow"
        )
    return {outcome_key(gid, key): value, counter: encoding.encode([count + 1, size + len(value)])}


async def steps(kv: KV, gid: str) -> list[Step]:
    """Return the finished steps of a workflow, in order of completion."""
    prefix = keys.group(gid) + "outcome/"
    found = map(_step, await kv.range(prefix, prefix_end(prefix)))
    return sorted(found, key=lambda step: step.revision)


async def result(kv: KV, stored: Stored) -> str:
    """Return the result of a workflow as JSON; "" if it has none."""
    transaction = stored.transaction
    if stored.was_removed and encoding.WORKFLOW in transaction.results:
        return transaction.results[encoding.WORKFLOW]
    found = await kv.get(keys.result_key(transaction.gid, encoding.WORKFLOW))
    return "" if found is None else found.value.decode()


async def is_hidden(kv: KV, service: str, function: str | None) -> bool:
    """Return whether a function's values are hidden. If `function` is None, whether any function's are."""
    item = await kv.get(_hidden_key(service))
    settings: dict[str, bool] = encoding.decode(item.value) if item else {}
    return any(settings.values()) if function is None else settings.get(function, settings.get("", False))


async def hide_values_write(kv: KV, service: str, announced: Mapping[str, bool]) -> Write | None:
    """Return the write that stores a worker's `hide_values` settings; None if they are unchanged.

        quorumlog/tx/hidden/SERVICE    maps each function name to true or false. The key "" is the default

    The setting belongs to the function and outlives the workers that announced it. It therefore also covers
    finished workflows, and workflows that no worker has seen yet.
    """
    item = await kv.get(_hidden_key(service))
    current: dict[str, bool] = encoding.decode(item.value) if item else {}
    merged = {**current, **announced}
    if len(merged) > HIDDEN_FUNCTIONS_MAX:
        merged = {"": True, **announced}
    if merged == current:
        return None
    return Write(
        {_hidden_key(service): item.revision if item else 0}, {_hidden_key(service): encoding.encode(merged)}
    )


def _hidden_key(service: str) -> str:
    return f"{keys.PREFIX}hidden/{keys.escape(service)}"
