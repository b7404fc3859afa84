"""Planted bugs. Each patches the engine or the coordinator while its context is open."""

import asyncio
from contextlib import contextmanager
from dataclasses import replace
from unittest.mock import patch

from coordinator.workflows import leases, machine, store
from coordinator.workflows.requests import Workflows
from quorumlog.workflows import execution, signals
from quorumlog.workflows.attempts import Attempts
from quorumlog.workflows.replay import Replay
from quorumlog.workflows.steps import StepThreads

PLANTS = {}


def plant(function):
    PLANTS[function.__name__.replace("_", "-")] = function
    return function


@contextmanager
def _wrapped(owner, name, wrapper):
    """Replace a function by `wrapper`, which gets the original as its first argument."""
    original = getattr(owner, name)
    with patch.object(owner, name, lambda *args, **kwargs: wrapper(original, *args, **kwargs)):
        yield


@plant
def unordered_replay():
    """A replay returns each recorded result as soon as it is asked for, whatever the journal's order."""

    def ask(original, replay, operation):
        original(replay, operation)
        for entry in replay._unread:
            if entry.id == operation.id and entry.kind in ("done", "refused"):
                replay._resolve(operation, entry)

    return _wrapped(Replay, "ask", ask)


@plant
def unrecorded_closures():
    """The journal does not say where the losers of a race were stopped."""
    return patch.object(Replay, "record_closures", lambda replay: replay._to_record.clear())


@plant
def no_begun_entry():
    """A step with an undo runs without an entry that says that it has begun."""

    def start(original, replay, operation):
        operation.is_begun = operation.work is not None and not replay._to_record
        original(replay, operation)

    return _wrapped(Replay, "_start", start)


@plant
def cancel_takes_over():
    """A cancel takes the workflow from its owner."""

    def cancel(original, run, reason):
        return original(run._replace(process=""), reason)

    return _wrapped(machine, "cancel", cancel)


@plant
def cancel_abandons_threads():
    """A rollback does not wait for a step that runs in a thread."""

    async def call(threads, function):
        return await asyncio.shield(asyncio.wrap_future(threads._begin(None, function)))

    return patch.object(StepThreads, "call", call)


@plant
def cancel_spares_children():
    """A rollback does not cancel the workflows that it has waited for."""

    async def is_child(flows, gid, parent, service):
        return False

    return patch.object(Workflows, "is_child", is_child)


@plant
def unconditional_writes():
    """The coordinator writes a decision even if the state has changed since it was read."""

    def write_for(original, workflow, decision):
        return replace(original(workflow, decision), conditions={})

    return _wrapped(store.Workflow, "write_for", write_for)


@plant
def slots_from_index():
    """A node gives a slot away if its index in memory shows a free one."""

    async def queue_with(original, flows, workflow):
        conditions = dict(workflow._conditions)
        queue = await original(flows, workflow)
        workflow._conditions = conditions
        return queue

    return _wrapped(Workflows, "_queue_with", queue_with)


@plant
def catchable_stop():
    """`except Exception` catches the exception with which the engine stops a function."""
    return patch.object(execution, "Cancelled", type("Cancelled", (signals.Cancelled, Exception), {}))


@plant
def steps_after_loss():
    """A worker goes on retrying a step after it has learnt that it has lost the workflow."""

    def stop(original, attempts, *, interrupt=False):
        if not attempts.execution.journal.is_closed:
            original(attempts, interrupt=interrupt)

    return _wrapped(Attempts, "stop", stop)


@plant
def event_lost_after_timeout():
    """An event is dropped if a wait for it has timed out before."""

    def end_waits(original, replay):
        for operation in replay.operations.values():
            if operation.entry.kind == "wait" and operation.result.done():
                replay.inbox._events.pop(operation.entry.name, None)
        original(replay)

    return _wrapped(Replay, "_end_waits", end_waits)


@plant
def late_event_in_time():
    """An event is stored before the timers that were due when it arrived."""

    def deliver(original, run, entry, now):
        return original(run, entry, now._replace(reached_ms=0))

    return _wrapped(machine, "_deliver", deliver)


@plant
def outage_expires_leases():
    """Time without a majority counts against the leases of workers."""
    return patch.object(leases, "OUTAGE_S", float("inf"))
