"""The workflow state machine: pure functions that map a state and a request to a `Decision`.

All races are resolved here: who owns the workflow, whether an event beat its deadline, and whether a cancel
arrived before completion. `coordinator.workflows.store` writes a decision only if the state is unchanged, and
recomputes it otherwise. `quorumlog.testing` applies decisions in memory.
"""

import json
from collections.abc import Callable, Mapping, Sequence
from enum import Enum, auto
from typing import Final, Literal, NamedTuple

from .effects import Effects, effects_of_workflow
from .entries import Entry
from .errors import Conflict, Replaced
from .rewinds import Rewind
from .state import BARRIERS, ROLLBACK, Run, Status
from .stored_arguments import format_of_arguments

SUSPECT_FROM: Final = 3
"""A workflow that loses this many workers in a row is suspected of crashing them. A worker runs only one
suspect at a time, so that wrongly suspected workflows make progress and stop being suspects."""
EXPIRIES_MAX: Final = 5
"""After this many expired leases in a row, a workflow halts until an operator retries it."""

EVENT_BYTES_MAX: Final = 400_000
"""The maximum JSON size of an event or a step result."""
ALL_EVENTS_BYTES_MAX: Final = 6 << 20
EVENTS_MAX: Final = 10_000
"""Events and messages in one journal."""
JOURNAL_BYTES_MAX: Final = 48 << 20
"""The maximum journal size. The library's own limits are lower. A rollback may exceed it."""
CHILD_OUTCOMES_BYTES_MAX: Final = JOURNAL_BYTES_MAX // 4
"""The journal size at which the coordinator stops appending child outcomes. The owner has its own limits."""
_ENTRY_BYTES: Final = 200
"""The approximate size of an entry, excluding its strings."""
_IRREVERSIBLE: Final = "it is past its point of no return, and cannot be rolled back"
_SEPARATOR: Final = ". Before that: "
"""Separates the reason given to `flag` from the attention reason that a worker reported earlier."""

type Functions = Mapping[str, Sequence[int]]
"""The workflow functions announced by a worker, each with its `at_once` and `per_minute` limits."""


class Lease(Enum):
    """The state of the lease held by a workflow's owner."""

    HELD = auto()
    EXPIRED = auto()
    """The worker stopped sending heartbeats because it crashed, is blocked or is partitioned."""
    RELEASED = auto()
    """The worker shut down, or there is none."""


class Now(NamedTuple):
    """The time of a request. Timers use the steady clock (`coordinator.clocks.clock`)."""

    unix_ms: int
    steady_ms: int
    """The start time for new timers."""
    reached_ms: int
    """The time up to which timers fire. It lags `steady_ms` on a node that has just started."""


class Decision(NamedTuple):
    """A workflow's new state, and the other changes made in the same write."""

    run: Run
    entries: Sequence[Entry] = ()
    status: Status | None = None
    """The new status. A final status deletes `run`."""
    text: str = ""
    """The JSON result or rollback reason for a new status, or the arguments for a new generation."""
    attention: str | None = None
    """The new attention reason, or "" to clear it."""
    is_stopped: bool = False
    """For status `failed`: whether some steps were left uncompensated."""
    is_rewound: bool = False
    """Whether the decision completes a rewind."""
    effects: Effects = Effects.POSSIBLE
    """For status `failed`: the effects remaining after the rollback."""


class ChildEnd(NamedTuple):
    """The outcome of a workflow that another workflow is waiting for."""

    unix_ms: int
    gid: str
    how: Literal["succeeded", "rolled back", "stopped"]
    text: str
    """The result as JSON, or the reason."""
    may_be_committed: bool = False
    """Whether the workflow was rolled back but may have left committed work."""
    refusal: str = ""
    """`refusal_of` its journal, if both workflows belong to one service."""

    @classmethod
    def of(
        cls, unix_ms: int, gid: str, status: Status, text: str, *, is_stopped: bool, may_be_committed: bool
    ) -> ChildEnd:
        if status is Status.SUCCEED:
            return cls(unix_ms, gid, "succeeded", text)
        return cls(unix_ms, gid, "stopped" if is_stopped else "rolled back", text, may_be_committed)


class Restart(NamedTuple):
    """The journal prefix that a workflow drops when it continues as new."""

    entries: int
    """The number of entries dropped. The worker has already appended copies of any it still needs."""
    messages: int
    """The number of received messages among the dropped entries."""
    size: int
    """The size of those messages in bytes."""


class Append(NamedTuple):
    """A request from a workflow's owner. If `number` is 0, the request only polls for new entries."""

    worker: str
    claim: int
    seen: int
    """The number of journal entries the worker has seen."""
    number: int = 0
    """The sequence number within this claim, starting at 1, used to detect duplicates."""
    entries: Sequence[Entry] = ()
    dropped_timers: Sequence[str] = ()
    """Timers that are no longer awaited."""
    is_healthy: bool = False
    """Whether the workflow has made enough progress that it is no longer suspected of crashing workers."""
    attention: str | None = None
    halt: Literal["", "here", "everywhere"] = ""
    """Releases the workflow. "here" bars this worker; "everywhere" bars all until an operator intervenes."""
    status: Status | None = None
    text: str = ""
    suspend: Sequence[str] | None = None
    """Releases the workflow until it has a new entry or one of these children finishes."""
    restart: Restart | None = None
    """Releases the workflow so that any worker can restart it with `text` as its arguments."""
    is_stopped: bool = False
    """For status `failed`: an operator stopped one of the children, so that child's steps remain."""
    is_compensated: bool = False
    """Whether the worker has compensated the later steps of a rewind."""
    awaited: Mapping[str, str] | None = None
    """Replaces `Run.awaited`."""
    is_checked: bool = False
    """After a restore: the barriers agree with the journal."""
    has_lost_steps: bool = False
    """After a restore: the barriers have steps that are missing from the journal."""
    may_be_committed: bool = True
    """For status `failed`: whether there may be committed work that the journal omits (`effects.py`)."""


# --- ownership ----------------------------------------------------------------------------------------------


def is_barred(run: Run, worker: str) -> bool:
    """Return whether a worker must not try to resume a workflow."""
    return run.is_stopped or worker in run.tried


def has_slot(run: Run) -> bool:
    """Return whether a workflow counts against `at_once`. It still counts after its worker dies."""
    return bool(run.process) or run.keeps_slot


def needs_slot(run: Run) -> bool:
    """Return whether a workflow must be admitted under its function's limits."""
    return bool(run.queue) and not has_slot(run)


def with_limits(run: Run, functions: Functions | None) -> Run:
    """Apply a worker's announced limits to an unstarted workflow, since a client cannot supply them."""
    if run.starts or run.is_aborting or functions is None or run.function not in functions:
        return run
    at_once, per_minute = functions[run.function]
    return run._replace(
        queue=run.function if at_once or per_minute else "", at_once=at_once, per_minute=per_minute
    )


def expiries(run: Run, owner: Lease) -> int:
    """Return how many workers the workflow has lost since it last made progress."""
    return run.expiries + (owner is Lease.EXPIRED)


def claim(run: Run, worker: str, owner: Lease, *, gets_slot: bool, takes_suspect: bool) -> Decision:
    """Assign an unowned workflow to a worker. `owner` is the lease state of the current owner.

    The claim succeeded if the new state names the worker. `Run.starts` is then its fencing token.
    """
    if run.process == worker or owner is Lease.HELD or is_barred(run, worker):
        return Decision(run)
    lost = expiries(run, owner)
    if lost >= EXPIRIES_MAX:
        attention = (
            f"{lost} workers in a row have died or stopped responding while they ran it. Look for a step that"
            " exhausts memory, ends its process or blocks the event loop. Then run `quorumlog tx retry`"
        )
        return Decision(_release_halted(run)._replace(is_stopped=True), attention=attention)
    if (lost >= SUSPECT_FROM and not takes_suspect) or (needs_slot(run) and not gets_slot):
        return Decision(run)
    cleared = "" if run.is_flagged else None
    run = run._replace(
        process=worker, starts=run.starts + 1, appended=0, expiries=lost, is_flagged=False, keeps_slot=False
    )
    entry = Entry("claim", worker=worker, start=run.starts)
    return _notify(run, [entry])._replace(attention=cleared)


def flag(run: Run, reason: str, attention: str) -> Decision:
    """Flag a workflow that would wait forever for a slot, lock or worker. An empty `reason` clears the flag.

    `attention` is the current attention reason. Clearing the flag restores any reason from a worker.
    """
    if run.is_flagged == bool(reason):
        return Decision(run)
    if not reason:
        return Decision(run._replace(is_flagged=False), attention=worker_reason(run, attention))
    return Decision(run._replace(is_flagged=True), attention=reason + (attention and _SEPARATOR + attention))


def worker_reason(run: Run, attention: str) -> str:
    """Return an attention reason without the part that `flag` has added."""
    return attention.partition(_SEPARATOR)[2] if run.is_flagged else attention


# --- the owner's requests -----------------------------------------------------------------------------------


def append(
    run: Run,
    request: Append,
    now: Now,
    is_alive: Callable[[str], bool],
    token: int = 0,
    child_ends: Sequence[ChildEnd] = (),
) -> Decision:
    """Apply the owner's request and resolve any satisfied waits. Raises Replaced or Conflict.

    `token` is the fencing token if the workflow heads its lock's queues. `child_ends` are the outcomes of the
    workflows it awaits.
    """
    if (request.worker, request.claim) != (run.process, run.starts):
        raise Replaced("another worker has taken the workflow over")
    if request.number > run.appended + 1 or request.seen > run.length:
        raise Replaced("the journal is shorter than this worker expects: the cluster lost its last entries")
    if request.seen == run.length and run.is_unread:
        run = run._replace(is_unread=False)
    if request.number != run.appended + 1:
        return end_waits(Decision(run), now, token, child_ends)
    if run.rewinds_to or run.is_aborting:
        request = request._replace(entries=[entry for entry in request.entries if entry.kind != "pivot"])
    if run.rewinds_to:  # the rewind takes precedence, even if the owner has not seen it yet
        entries = [entry for entry in request.entries if entry.kind != "rollback"]
        request = request._replace(entries=entries, status=None, restart=None, suspend=None)
    decision = _record(run, request, now)
    run = decision.run
    if run.is_irreversible and request.status in (Status.ABORTING, Status.FAILED):
        raise Conflict(_IRREVERSIBLE)
    if request.halt:
        tried = (*filter(is_alive, run.tried), run.process)
        run = _release_halted(run)._replace(tried=tried, is_stopped=request.halt == "everywhere")
        return decision._replace(run=run)
    if request.status is Status.ABORTING and not run.is_aborting:
        decision = decision._replace(run=_start_rollback(run), status=request.status, text=request.text)
    elif request.status is Status.FAILED or (request.status is Status.SUCCEED and not run.is_aborting):
        is_stopped = request.is_stopped and request.status is Status.FAILED
        return decision._replace(
            status=request.status, text=request.text, attention="", is_stopped=is_stopped
        )
    elif request.restart is not None and not run.is_aborting:
        run = _restart(run, request.restart).with_format(format_of_arguments(request.text))
        return decision._replace(run=run, text=request.text, attention="")
    decision = end_waits(decision, now, token, child_ends)
    run = decision.run
    if request.suspend is not None and request.seen == run.length and not run.is_aborting:
        return decision._replace(
            run=_release(run)._replace(is_suspended=True, children=tuple(request.suspend))
        )
    return decision


def end_rollback(
    failed: Decision, request: Append, journal: Sequence[Entry], *, is_restored: bool
) -> Decision:
    """Add the remaining effects to a `failed` decision. `journal` excludes the decision's entries."""
    entries = [*journal, *failed.entries]
    effects = effects_of_workflow(
        failed.run, entries, reported=request.may_be_committed, is_restored=is_restored
    )
    return failed._replace(effects=effects)


def refusal_of(journal: Sequence[Entry]) -> str:
    """Return the class of the refusal that has rolled a workflow back, as its worker encoded it, or ""."""
    return next((entry.metadata for entry in journal if entry.kind in ("cancel", "rollback")), "")


def _release_halted(run: Run) -> Run:
    """Release a halted workflow. A lock holder keeps its slot, or its waiters could fill every slot."""
    return run._replace(process="", keeps_slot=bool(run.queue and run.locks) and has_slot(run))


def _skip_queue(run: Run) -> Run:
    """Let a rollback proceed without waiting for a slot."""
    return run if has_slot(run) else run._replace(queue="")


def _release(run: Run) -> Run:
    return run._replace(process="", keeps_slot=bool(run.queue), expiries=0, is_unread=False, appended=0)


def _restart(run: Run, dropped: Restart) -> Run:
    if dropped.entries > run.length:
        raise Conflict("a workflow cannot drop more entries than its journal has")
    return _release(run)._replace(
        generation=run.generation + 1,
        first=run.first + dropped.entries,
        length=run.length - dropped.entries,
        size=0,
        events=max(run.events - dropped.messages, 0),
        event_bytes=max(run.event_bytes - dropped.size, 0),
        timers={},
        locks=(),
        lock_wait="",
        is_flagged=False,
        awaited={},
        is_irreversible=False,
    )


def _start_rollback(run: Run) -> Run:
    """Start a rollback. The workflow keeps a lock it holds but stops waiting for one."""
    locks = () if run.lock_wait else run.locks
    return run._replace(is_aborting=True, locks=locks, lock_wait="", rewinds_to="", awaited={})


def _record(run: Run, request: Append, now: Now) -> Decision:
    """Append the owner's entries, start and drop its timers, and queue it for its lock."""
    timers, size, had_locks = dict(run.timers), run.size, bool(run.locks)
    for entry in request.entries:
        size += _ENTRY_BYTES + entry.characters
        if entry.kind == "timer":
            after_ms = entry.deadline - now.unix_ms if entry.deadline else entry.after_ms
            timers[entry.id] = now.steady_ms + after_ms
        elif entry.kind == "lock" and not run.is_aborting:
            if had_locks or run.locks:
                raise Conflict("a workflow must lock all its keys at once")
            run = run._replace(locks=tuple(json.loads(entry.name)), lock_wait=entry.id)
        elif entry.kind == "unlock":
            run = run._replace(locks=(), lock_wait="")
        elif entry.kind == "pivot":
            run = run._replace(is_irreversible=True)
        run = run.with_format(entry.format)
    if request.awaited is not None:
        run = run._replace(awaited=request.awaited)
    if request.is_checked:
        run = run.without_hold(BARRIERS)
    elif request.has_lost_steps:
        run = run.with_holds(BARRIERS)
    for timer in request.dropped_timers:
        timers.pop(timer, None)
    is_rollback = run.is_aborting or request.status is Status.ABORTING
    if request.entries and size > JOURNAL_BYTES_MAX * (1 + is_rollback):
        raise Conflict(f"its journal would exceed {JOURNAL_BYTES_MAX >> 20} MiB. Split the workflow")
    entries = [*request.entries]
    if entries and run.starts == 1 and not run.size:  # the starting worker has no `claim` entry
        entries[0] = entries[0]._replace(worker=run.process)
    run = run._replace(
        length=run.length + len(request.entries),
        size=size,
        appended=request.number,
        timers=timers,
        expiries=0 if request.is_healthy else run.expiries,
    )
    if run.is_flagged and request.attention is not None:  # the report replaces the text of the flag
        run = run._replace(is_flagged=False)
    return Decision(run, entries, attention=request.attention)


def has_due_timer(run: Run, now: Now) -> bool:
    return any(deadline <= now.reached_ms for deadline in run.timers.values())


def end_waits(decision: Decision, now: Now, token: int, child_ends: Sequence[ChildEnd] = ()) -> Decision:
    """Grant the lock if `token` is not 0, and append `child_ends` and due timers in chronological order."""
    run = decision.run
    if token and run.lock_wait:
        entry = Entry("granted", id=run.lock_wait, data=str(token), at=now.unix_ms)
        granted = _notify(run._replace(lock_wait=""), [entry])
        decision = decision._replace(run=granted.run, entries=[*decision.entries, entry])
    for end in sorted(child_ends):
        ended_ms = min(now.reached_ms, now.steady_ms - (now.unix_ms - end.unix_ms) - 1)
        decision = _append_child_end(_fire_timers(decision, now._replace(reached_ms=ended_ms)), end)
    return _fire_timers(decision, now)


def _append_child_end(decision: Decision, end: ChildEnd) -> Decision:
    """Append the outcome of a workflow, if a step still waits for it."""
    run = decision.run
    step, size = run.awaited.get(end.gid), run.size + _ENTRY_BYTES + len(end.text) + len(end.refusal)
    if not step or run.is_aborting or run.rewinds_to or size > CHILD_OUTCOMES_BYTES_MAX:
        return decision
    entry = Entry("ended", step, end.how, end.gid, data=end.text, at=end.unix_ms)
    entry = entry._replace(may_be_committed=int(end.may_be_committed), metadata=end.refusal)
    awaited = {gid: step_id for gid, step_id in run.awaited.items() if gid != end.gid}
    ended = _notify(run.with_format(entry.format)._replace(awaited=awaited, size=size), [entry])
    return decision._replace(run=ended.run, entries=[*decision.entries, entry])


def _fire_timers(decision: Decision, now: Now) -> Decision:
    run = decision.run
    due = sorted((deadline, timer) for timer, deadline in run.timers.items() if deadline <= now.reached_ms)
    if not due:
        return decision
    pending = {timer: deadline for timer, deadline in run.timers.items() if deadline > now.reached_ms}
    entries = [Entry("fired", id=timer, at=now.unix_ms) for _, timer in due]
    fired = _notify(run._replace(timers=pending), entries)
    return decision._replace(run=fired.run, entries=[*decision.entries, *fired.entries])


def _notify(run: Run, entries: Sequence[Entry]) -> Decision:
    """Append coordinator entries, which are sent to the owner until it acknowledges them. A suspended
    workflow is offered to the workers again."""
    return Decision(
        run._replace(length=run.length + len(entries), is_unread=True, is_suspended=False, children=()),
        entries,
    )


# --- requests from clients and operators --------------------------------------------------------------------


def send_event(
    run: Run, name: str, data: str, now: Now, child_ends: Sequence[ChildEnd] = (), shape: str = ""
) -> Decision:
    """Accept an event with a new name. Raises Conflict."""
    return _deliver(run, Entry("event", name=name, data=data, metadata=shape), now, child_ends)


def send_message(
    run: Run, name: str, data: str, now: Now, child_ends: Sequence[ChildEnd] = (), shape: str = ""
) -> Decision:
    """Accept a message with a new id and assign it the next number. Raises Conflict."""
    run = run._replace(messages=run.messages + 1)
    entry = Entry("message", id=str(run.messages), name=name, data=data, metadata=shape)
    return _deliver(run, entry, now, child_ends)


def _deliver(run: Run, entry: Entry, now: Now, child_ends: Sequence[ChildEnd]) -> Decision:
    """Append an event or message, after any due timers and child outcomes."""
    kind, size = entry.kind, len(entry.data.encode())
    if run.is_aborting:
        raise Conflict(f"it is being rolled back, and receives no more {kind}s")
    if size > EVENT_BYTES_MAX:
        raise Conflict(f"the {kind} is {size} bytes as JSON, over the limit of {EVENT_BYTES_MAX}")
    if run.events >= EVENTS_MAX or run.event_bytes + size > ALL_EVENTS_BYTES_MAX:
        raise Conflict(
            f"it has reached the limit of {EVENTS_MAX} events and messages, or of"
            f" {ALL_EVENTS_BYTES_MAX >> 20} MiB in total. Received ones count until it continues as new"
        )
    due = end_waits(Decision(run), now, 0, child_ends)
    run = due.run._replace(events=run.events + 1, event_bytes=run.event_bytes + size)
    sent = _notify(run, [entry._replace(at=now.unix_ms)])
    return Decision(sent.run, [*due.entries, *sent.entries])


def cancel(run: Run, reason: str, *, is_restored: bool = False) -> Decision:
    """Start the rollback. The owner keeps the workflow, since only the owner can wait for running steps.

    `is_restored` means that the workflow may be a repeat of one lost in a restore. Raises Conflict.
    """
    if run.is_irreversible:
        raise Conflict(_IRREVERSIBLE)
    if not run.starts and ROLLBACK not in run.holds:  # never claimed, so it had no effect
        effects = effects_of_workflow(run, (), reported=False, is_restored=is_restored)
        return Decision(run, status=Status.FAILED, text=reason, attention="", effects=effects)
    run = _skip_queue(_start_rollback(_unblock_workers(run)))._replace(is_flagged=False)
    cancelled = _notify(run, [Entry("cancel", data=reason)])
    return cancelled._replace(status=Status.ABORTING, text=reason, attention="")


def retry(run: Run, *, is_deadlocked: bool = False) -> Decision:
    """Let every worker try the workflow again, or have its owner retry failed steps without backoff.

    A deadlocked rollback stops waiting for a slot. Cancelling, the usual remedy, cannot help it any more.
    """
    if run.is_aborting and is_deadlocked:
        run = _skip_queue(run)
    return append_operator_entry(run, Entry("retry"))


def complete(run: Run, step: str, op: str, name: str, result: str, now: Now) -> Decision:
    """Have the owner complete a step or a compensation with a result. Raises Conflict."""
    if (size := len(result.encode())) > EVENT_BYTES_MAX:
        raise Conflict(f"the result is {size} bytes as JSON, over the limit of {EVENT_BYTES_MAX}")
    entry = Entry("complete", id=step, type=op, name=name, data=result, at=now.unix_ms)
    return append_operator_entry(_add_size(run, size), entry)


def begin_rewind(run: Run, rewind: Rewind, now: Now) -> Decision:
    """Have the owner compensate a step and all later ones. Raises Conflict."""
    if run.is_aborting:
        raise Conflict("it is being rolled back")
    step = rewind.step.id
    if run.rewinds_to == step:
        return Decision(run)
    if run.rewinds_to:
        raise Conflict(f"it is being rewound to step {run.rewinds_to}. Try again when that is done")
    rewind.check()
    entry = Entry("rewind", id=step, seen=rewind.position, at=now.unix_ms)
    return append_operator_entry(_add_size(run, 0)._replace(rewinds_to=step), entry)


def end_rewind(decision: Decision, journal: Sequence[Entry], now: Now, *, is_compensated: bool) -> Decision:
    """Void the rewound steps' entries so any worker can rerun them. `journal` excludes `decision.entries`.

    This happens once the owner reports them compensated, or if there is no owner and nothing to compensate.
    """
    run, rewind = decision.run, Rewind([*journal, *decision.entries], decision.run.rewinds_to)
    if not is_compensated and (run.process or rewind.to_undo()):
        return decision
    rewound = rewind.end()
    timers = {timer: now.steady_ms + deadline - now.unix_ms for timer, deadline in rewound.deadlines.items()}
    timers |= {timer: deadline for timer, deadline in run.timers.items() if timer in rewound.kept}
    run = (_release(run) if run.process else run)._replace(rewinds_to="", timers=timers, awaited={})
    if not rewound.keeps_lock:
        run = run._replace(locks=(), lock_wait="")
    ended = append_operator_entry(run, Entry("rewound", data=rewound.void, at=now.unix_ms))
    return ended._replace(entries=[*decision.entries, *ended.entries], is_rewound=True)


def append_operator_entry(run: Run, entry: Entry) -> Decision:
    """Append an operator's request, and let every worker try the workflow again."""
    return _notify(_unblock_workers(run)._replace(is_flagged=False), [entry])._replace(attention="")


def _add_size(run: Run, size: int) -> Run:
    if run.size + size > JOURNAL_BYTES_MAX * (2 if run.is_aborting else 1):
        raise Conflict(f"its journal would exceed {JOURNAL_BYTES_MAX >> 20} MiB")
    return run._replace(size=run.size + _ENTRY_BYTES + size)


def _unblock_workers(run: Run) -> Run:
    return run._replace(tried=(), is_stopped=False, expiries=0)
