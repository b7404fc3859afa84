"""Planted bugs. Each patches the engine or the coordinator while its context is open."""

import asyncio
from contextlib import contextmanager
from dataclasses import replace
from datetime import date
from itertools import count
from unittest.mock import patch

from coordinator.storage import journals
from coordinator.workflows import leases, slots, store, watchdog
from coordinator.workflows.index import Index, Service
from coordinator.workflows.requests import Workflows
from quorumlog._protocol import machine
from quorumlog._protocol.holds import DIFFERS
from quorumlog._protocol.locks import Locks
from quorumlog.outbox.brokers.workflows import WorkflowRequests
from quorumlog.outbox.results import SUCCESS
from quorumlog.workflows import client, signals
from quorumlog.workflows.determinism import inputs
from quorumlog.workflows.determinism.comparison import AmbiguousSteps
from quorumlog.workflows.determinism.divergence import Divergence
from quorumlog.workflows.determinism.mutations import MARK, UnusableResults
from quorumlog.workflows.execution import attempts, execution
from quorumlog.workflows.execution.attempts import Attempts
from quorumlog.workflows.execution.children import Children
from quorumlog.workflows.execution.operator_actions import OperatorActions
from quorumlog.workflows.execution.rollback import Rollback
from quorumlog.workflows.journal.journal import Journal
from quorumlog.workflows.replay.inbox import Inbox
from quorumlog.workflows.replay.replay import Replay
from quorumlog.workflows.runtime.environment import StepThreads
from quorumlog.workflows.steps.branches import Branch
from quorumlog.workflows.steps.executors import Jobs
from quorumlog.workflows.steps.step import Invocation
from quorumlog.workflows.worker import suspension
from tests.workflow_simulator.programs import Child, loop

PLANTS = {}
SUSPENDS, OUTBOX = "suspend_after_s", "'outbox': True"


def plant(*patterns, **conditions):
    """Register a bug. It can show only in seeds whose programs and settings match the `patterns`. The
    `conditions` are arguments of `simulate` under which it often does."""

    def register(function):
        function.patterns, function.conditions = patterns, conditions
        PLANTS[function.__name__.replace("_", "-")] = function
        return function

    return register


@contextmanager
def _wrapped(owner, name, wrapper):
    """Replace a function by `wrapper`, which gets the original as its first argument."""
    original = getattr(owner, name)
    with patch.object(owner, name, lambda *args, **kwargs: wrapper(original, *args, **kwargs)):
        yield


@plant("'(transaction|post)', has_undo=True", faults=("lose_commit",) * 4 + ("upgrade",))
def refund_without_a_record():
    """An undo runs for every step that has succeeded, also if its database has lost it."""
    return patch.object(OperatorActions, "no_record", lambda *_: "")


@plant("Race")
def unordered_replay():
    """A replay returns each recorded result as soon as it is asked for, whatever the journal's order."""

    def register(original, replay, operation):
        original(replay, operation)
        for entry in replay._backlog:
            if entry.id == operation.id and entry.kind in ("done", "refused"):
                replay._resolve(operation, entry)

    return _wrapped(Replay, "register", register)


@plant("Race")
def unrecorded_closures():
    """The journal does not say where the losers of a race were stopped."""
    return patch.object(Replay, "record_closures", lambda replay: replay._to_record.clear())


@plant("(has_undo=True.*){8}")
def no_begun_entry():
    """A step with an undo runs without an entry that says that it has begun."""

    def start(original, replay, operation):
        operation.is_begun = operation.work is not None and not replay._to_record
        original(replay, operation)

    return _wrapped(Replay, "_start", start)


@plant()
def cancel_takes_over():
    """A cancel takes the workflow from its owner."""

    def cancel(original, run, reason, **options):
        return original(run._replace(process=""), reason, **options)

    return _wrapped(machine, "cancel", cancel)


@plant()
def cancel_abandons_threads():
    """A rollback does not wait for a step that runs in a thread."""

    async def call(threads, function):
        return await asyncio.shield(asyncio.wrap_future(threads._submit(None, function)))

    return patch.object(StepThreads, "call", call)


@plant("Child")
def cancel_spares_children():
    """A rollback does not cancel the workflows that it has waited for."""

    async def is_child(flows, gid, parent, service):
        return False

    return patch.object(Workflows, "is_child", is_child)


@plant()
def unconditional_writes():
    """The coordinator writes a decision even if the state has changed since it was read."""

    def write_for(original, workflow, decision):
        return replace(original(workflow, decision), conditions={})

    return _wrapped(store.Workflow, "write_for", write_for)


@plant("(limited.*){2}", starts_s=0.002)
def slots_from_index():
    """A node gives a slot away if its index in memory shows a free one."""

    def combined(original, writes):
        queue, *claims = writes
        queue.conditions = {}
        return original([queue, *claims])

    return _wrapped(slots, "combined", combined)


@plant("Try")
def catchable_stop():
    """`except Exception` catches the exception with which the engine stops a function."""
    return patch.object(execution, "Cancelled", type("Cancelled", (signals.Cancelled, Exception), {}))


@plant("failures=2")
def steps_after_loss():
    """A worker goes on retrying a step after it has learnt that it has lost the workflow."""

    def stop(original, attempts, *, interrupt=False):
        if not attempts.execution.journal.is_closed:
            original(attempts, interrupt=interrupt)

    return _wrapped(Attempts, "stop", stop)


@plant(r"timeouts_s=\([\d.]+, None")
def event_lost_after_timeout():
    """An event is dropped if a wait for it has timed out before."""

    def end_waits(original, replay, wait):
        for operation in replay.operations.values():
            if operation.entry.kind == "wait" and operation.result.done():
                replay.inbox._events.pop(operation.entry.name, None)
        original(replay, wait)

    return _wrapped(Replay, "_resolve_wait", end_waits)


@plant(r"timeouts_s=\(\d", faults=("pause", "cut_off"))
def late_event_in_time():
    """An event is stored before the timers that were due when it arrived."""

    def deliver(original, run, entry, now, ends):
        return original(run, entry, now._replace(reached_ms=0), ends)

    return _wrapped(machine, "_deliver", deliver)


@plant(faults=("outage",))
def outage_expires_leases():
    """Time without a majority counts against the leases of workers."""
    return patch.object(leases, "OUTAGE_S", float("inf"))


@plant()
def client_gets_claim():
    """A process without a lease owns the workflows that it starts."""
    return patch.object(Workflows, "_may_claim", lambda flows, worker: True)


@plant("special")
def functions_ignored():
    """A worker gets workflows whose function it has not announced."""
    return patch.object(Service, "announced_functions", lambda service, worker: None)


@plant("(attempts=1.*){2}")
def attempts_start_over():
    """A worker that takes a workflow over counts the attempts of its steps from zero."""

    def register(original, replay, operation):
        original(replay, operation)
        operation.attempts = 0

    return _wrapped(Replay, "register", register)


@plant(r"attempts=\d")
def failed_step_not_undone():
    """A step whose last attempt has failed is assumed to have had no effect."""
    return _wrapped(attempts, "failure_fields", lambda original, error: original(error) | {"unsure": 0})


@plant("'thread', has_undo=True[^)]*timeout_s=0.02")
def undo_overtakes_thread():
    """A rollback does not wait for the thread of an attempt that has timed out."""
    return patch.object(execution.Execution, "wait_for_overdue", lambda _: asyncio.sleep(0))


@plant("'executor', has_undo=True[^)]*timeout_s=0.02")
def undo_overtakes_executor():
    """A rollback does not wait for the job that an async step has given to an executor."""
    return patch.object(Jobs, "submit", lambda jobs, submit, executor, function: submit(executor, function))


def _in_loop(change, *, has_dates=False):
    """Register a bug that shows when a worker with changed code resumes an `Each`."""
    return plant(body=loop(change, has_dates=has_dates), faults=("change_code",), cancels=(0,))


@plant("Each", faults=("change_code",))
def moved_steps_unnoticed():
    """A replay does not compare the arguments of a step with those of the first run."""
    return patch.object(Divergence, "check", lambda *_, **__: None)


@_in_loop("order", has_dates=True)
def dates_left_out():
    """All dates count as equal."""
    return _wrapped(
        inputs, "_format_scalar", lambda original, value: original(type(value) is not date and value)
    )


@_in_loop("order")
def keys_left_out():
    """An argument is not compared if its parameter is called `key`."""
    return _wrapped(inputs.Description, "_add", lambda add, to, given: given.name == "key" or add(to, given))


@_in_loop("order")
def reordered_loop_goes_on():
    """An unfinished loop goes on in another order, so it skips one step and repeats another."""
    return patch.object(Divergence, "_check_unmatched", lambda *_, **__: None)


@_in_loop("order")
def results_keep_places():
    """Finished steps that have changed places get the results at their new positions."""

    def take(original, divergence, step, found, **named):
        original(divergence, step, found, **named)
        step.twin = None

    return _wrapped(Divergence, "_assign", take)


@_in_loop("key")
def undo_gets_other_arguments():
    """An undo runs although a replay has given its step other arguments."""
    return patch.object(Divergence, "check_compensation", lambda *_: None)


@_in_loop("note")
def other_value_spreads():
    """A value that a finished step did not have in the first run reaches a new step."""
    return patch.object(Divergence, "_check_tainted", lambda *_: None)


@_in_loop("harmless")
def every_difference_halts():
    """A timestamp or a changed constant halts a replay, although only a finished step gets it."""

    def note(*_, **__):
        raise signals.Halted(DIFFERS)

    return patch.object(Divergence, "_note_difference", note)


@_in_loop("harmless")
def tokens_compared():
    """A token counts as data, so its rotation halts a replay."""
    return patch.object(inputs, "_is_credential", lambda name: False)


@plant(body=loop("only tokens differ"))
def ambiguous_steps_unnoticed():
    """The first run goes on although only their tokens tell two steps apart."""
    return patch.object(AmbiguousSteps, "add", lambda *_, **__: None)


@plant(body=loop("changes its note"))
def changed_object_unnoticed():
    """The first run goes on although a step has changed its argument."""
    return patch.object(Invocation, "_on_changes", lambda *_: None)


@plant(body=loop("changes its note"))
def withheld_result_lost():
    """The undo of a step that has changed its argument gets no result."""

    def open_journal(original, withheld, journal):
        marked = (each._replace(data="null") if each.data.startswith(MARK) else each for each in journal)
        return original(withheld, [*marked])

    return _wrapped(UnusableResults, "open", open_journal)


@plant(body=[Child("w1", "inside", has_undo=True)], cancels=(0.6,))
def child_result_lost():
    """The undo of an unfinished step gets no result, although the step's child has succeeded."""
    return patch.object(Rollback, "_rerun_for_result", lambda *_: asyncio.sleep(0))


@plant("WaitFor.*how='function'")
def calls_unrecorded():
    """The journal does not record the calls of other workflows that the function itself makes."""
    return patch.object(Branch, "call", lambda *_: None)


@plant("Pivot", cancels=(1,))
def cancel_after_pivot():
    """A cancel is accepted after the point of no return."""

    def cancel(original, run, reason, **options):
        return original(run._replace(is_irreversible=False), reason, **options)

    return _wrapped(machine, "cancel", cancel)


@plant("Receive")
def message_ids_forgotten():
    """A message that is sent again is stored again."""
    numbers = count()
    return _wrapped(journals, "message_key", lambda original, gid, _: original(gid, str(next(numbers))))


@plant("Continue.*Drain")
def continuing_drops_messages():
    """`continue_as_new` keeps the events, but not the messages that were not received."""

    def remaining(original, inbox):
        return (entry for entry in original(inbox) if entry.kind == "event")

    return _wrapped(Inbox, "remaining", remaining)


@plant("Progress")
def progress_dropped():
    """Progress is not stored if another write is waiting or in flight."""

    def set_progress(original, journal, data):
        if journal.is_idle:
            original(journal, data)

    return _wrapped(Journal, "set_progress", set_progress)


@plant("Patched")
def always_patched():
    """`patched` is true even for a workflow that had passed its place before the deploy."""
    return patch.object(Replay, "was_patched", lambda *_: True)


@plant(SUSPENDS, r"timeouts_s=\(None")
def suspended_despite_news():
    """A workflow is suspended although its journal has grown since its worker asked for that."""

    def append(original, run, request, *arguments):
        decision = original(run, request, *arguments)
        if request.suspend is None or request.number != run.appended + 1 or run.is_aborting:
            return decision
        suspended = machine._release(decision.run)._replace(is_suspended=True, children=(*request.suspend,))
        return decision._replace(run=suspended)

    return _wrapped(machine, "append", append)


@plant(SUSPENDS, "how='step'")
def parents_not_woken():
    """The end of a child does not wake its suspended parent."""
    return patch.object(Index, "_wake_parents", lambda index, children: None)


@plant(SUSPENDS, "(limited.*){2}")
def suspension_frees_slot():
    """A suspended workflow does not count against `at_once`."""
    return _wrapped(machine, "_release", lambda original, run: original(run)._replace(keeps_slot=False))


@plant(SUSPENDS, "never")
def foreign_timers_ignored():
    """A workflow is suspended inside `asyncio.wait_for`, whose timer then never fires."""
    return patch.object(suspension, "find_external_waiters", lambda executions: set())


@plant("(Lock.*){2}")
def unlocked_before_undo():
    """A workflow releases its lock when its rollback begins."""
    return _wrapped(machine, "_start_rollback", lambda original, run: original(run)._replace(locks=()))


@plant("(Lock.*){3}")
def newest_waiter_first():
    """A workflow that asks for a key is queued directly behind its holder."""

    def receive(original, locks, key, gid, revision):
        first = original(locks, key, gid, revision)
        if revision is not None:
            queue = locks._queues[key]
            locks._queues[key] = {first: queue[first], gid: queue[gid]} | queue
        return first

    return _wrapped(Locks, "receive", receive)


@plant("(Lock.*){2}")
def constant_token():
    """Every holder of a lock gets the same fencing token."""
    return _wrapped(Locks, "token", lambda original, *arguments: min(original(*arguments), 1))


@plant("(Lock.*){2}")
def lock_waiters_not_woken():
    """Nobody tells a workflow that the lock for which it waits is free."""
    return patch.object(Service, "_wake_if_lock_granted", lambda service, gid: None)


@plant("Lock.*Child.*Lock")
def deadlocks_unreported():
    """A child that waits for its parent's lock or slot does not need attention."""
    return patch.object(watchdog, "find_deadlocked", lambda index: {})


@plant(OUTBOX, "Receive")
def outbox_without_keys():
    """The start of a workflow and its messages are unordered in the outbox."""
    return _wrapped(client, "store", lambda original, *arguments, key: original(*arguments, key=""))


@plant(OUTBOX)
def outbox_commits_early():
    """A start is committed at once, and not with the caller's transaction."""

    def store(original, connection, *arguments, key):
        row_id = original(connection, *arguments, key=key)
        connection.commit()
        return row_id

    return _wrapped(client, "store", store)


@plant(OUTBOX, faults=("outage",))
def unanswered_start_dropped():
    """The relay takes a request to which it got no answer as delivered."""

    async def deliver(original, requests, message):
        result = await original(requests, message)
        return SUCCESS if "no definite answer" in result.reason else result

    return _wrapped(WorkflowRequests, "deliver", deliver)


@plant(r"Event\(name='e", with_actions=True)
def dry_run_sends():
    """The dry run of an operator's event delivers it."""

    def send(original, flows, gid, name, data, operator=None):
        return original(flows, gid, name, data, operator and operator._replace(is_dry_run=False))

    return _wrapped(Workflows, "send", send)


@plant("failures=[12]", with_actions=True)
def completion_does_not_wait():
    """The outcome that an operator gives is appended at once, while the step's attempts go on."""

    def complete(original, step, result):
        with patch.object(step, "stop", lambda: None):
            original(step, result)
        step.execution.journal.append(step.completion)
        step.completion = None

    return _wrapped(Attempts, "complete", complete)


@plant("how='step', has_undo=True")
def child_undone_twice():
    """The undo of `child.run` also runs for a child that was rolled back."""
    return patch.object(Rollback, "_only_awaited_child", lambda *_: False)


@plant("has_undo=False")
def unrecorded_step_forgotten():
    """A rollback says that nothing stands, although it has interrupted a step without an undo."""
    return patch.object(Rollback, "_may_have_run_unrecorded", lambda _: False)


@plant("Continue")
def earlier_run_forgotten():
    """A rollback says that nothing stands, although the workflow has continued as new."""

    def of_last_run(effects_of, run, *arguments, **named):
        return effects_of(run._replace(generation=0), *arguments, **named)

    return _wrapped(machine, "effects_of_workflow", of_last_run)


@plant("Child")
def child_effects_forgotten():
    """A rollback says that nothing stands, whatever its children have left."""
    return patch.object(Children, "may_be_committed", lambda *_: False)


@plant("refuses=True")
def restored_rollback_not_held():
    """A workflow that was restored from a backup is rolled back without an operator."""
    return patch.object(execution, "check_rollback", lambda *_: None)


@plant("'post', has_undo=True", with_actions=True)
def rerun_reuses_barrier():
    """A step that runs again after its undo has the `branch_id` of its first run."""
    return patch.object(OperatorActions, "branch_id", lambda actions, step: step.id)


@plant("(has_undo=True.*){4}", with_actions=True)
def rerun_without_undo():
    """A workflow runs again from a step without undoing the later ones."""
    return patch.object(execution.Execution, "_is_after_rewind_point", lambda execution, operation: False)
