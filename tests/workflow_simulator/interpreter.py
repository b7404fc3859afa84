"""Executes a generated program as a workflow function, with the library's public API.

Each branch keeps a checksum of all that it has observed, `seen`. A step gets it in its label, and returns the
label. So a replay that has observed anything else gets a result that does not match.
"""

import asyncio
import zlib
from contextvars import ContextVar
from functools import partial

from quorumlog import Refused, Retry, RolledBack, StepFailed, Workflow
from tests.workflow_simulator import programs, services

LABEL = ContextVar("label", default="")
"""The label of the step that this task is asking for."""


def _mix(*observed):
    return zlib.crc32(repr(observed).encode())


def _is_refusal(error):
    if isinstance(error, BaseExceptionGroup):
        return all(map(_is_refusal, error.exceptions))
    return isinstance(error, Refused | RolledBack | StepFailed)


async def _await(workflow, gid):
    return await workflow.run(gid)


class Interpreter:
    def __init__(self, history, shop, workflow, changed=(), *, is_patched=True):
        """`workflow(gid, parent)` returns what runs a child. `changed` names steps for which this code has
        others. Old code is not patched."""
        self._history = history
        self._shop = shop
        self._workflow = workflow
        self._changed = changed
        self._is_patched = is_patched
        self._token = f"token {next(shop.tokens)}"

    async def run(self, run, start=0, seen=0):
        """Execute a program from the statement with the index `start`."""
        body = self._history.programs[run.id].body
        try:
            for index, statement in enumerate(body[start:], start):
                if statement == programs.Continue():
                    await run.continue_as_new(index + 1, seen)
                seen = await self._block([statement], seen, run)
            return seen
        finally:
            run._execution.observed.has_ended = True

    async def _block(self, block, seen, run):
        for statement in block:
            seen = _mix(seen, await self._statement(statement, seen, run))
        return seen

    def _statement(self, statement, seen, run):
        match statement:
            case programs.Step():
                return self._step(statement, seen, run)
            case programs.Sleep(seconds):
                return run.sleep(seconds)
            case programs.Event():
                return self._event(statement, run)
            case programs.Receive() | programs.Drain():
                return self._receive(statement, run)
            case programs.Progress(name):
                return self._progress(name, run)
            case programs.Lock(keys):
                return run.lock(*keys)
            case programs.Patched():
                return self._patched(statement, seen, run)
            case programs.Child():
                return self._child(statement, run)
            case programs.Each():
                return self._each(statement, seen, run)
            case programs.Pivot():
                return run.point_of_no_return()
            case programs.Together("run.gather", branches):
                return run.gather(*(partial(self._block, each, seen) for each in branches))
            case programs.Together("asyncio.gather", branches):
                return asyncio.gather(*(self._block(each, seen, run) for each in branches))
            case programs.Together("TaskGroup", branches):
                return self._task_group(branches, seen, run)
            case programs.Race():
                return self._race(statement, seen, run)
            case programs.WaitFor():
                return self._wait_for(statement, seen, run)
            case programs.Either(branches):
                return self._block(branches[seen >> 8 & 1], seen, run)
            case programs.Try():
                return self._try(statement, seen, run)

    async def _step(self, step, seen, run):
        call = services.Call(self._shop, step, f"{step.name}-{seen:08x}", run._execution)
        LABEL.set(call.label)
        options = {"timeout_s": step.timeout_s} if step.timeout_s else {}
        if step.attempts or step.timeout_s:
            options["retry"] = Retry(attempts=step.attempts, first_s=0.05, max_s=0.3)
        if step.is_named:
            options["name"] = step.name
        if step.name in self._changed and not self._history.is_void(run.id, step.name):
            result = await run.step(services.changed, call)
        elif step.how == "post":
            undo = "http://shop/undo" * step.has_undo
            result = await run.post(
                "http://shop/do",
                {"step": call.label, "session": self._shop.register(call)},
                undo=undo,
                **options,
            )
        elif step.how == "transaction":
            undo = services.undo_in_database if step.has_undo else None
            result = await run.transaction(
                self._shop.connect, services.do_in_database, call, undo=undo, **options
            )
        else:
            do, undo = services.PLAIN[step.how]
            result = await run.step(do, call, undo=undo if step.has_undo else None, **options)
        keeps_barrier = run.id in self._history.reruns and not (step.has_undo or step.how in services.PLAIN)
        if result != call.label and keeps_barrier:  # an attempt of its earlier run has taken effect
            self._history.rewound.add(run.id)
        if result != call.label and run.id not in self._history.rewound:
            self._history.fail("replay", f"{run.id} asked for {call.label}, and got the result of {result}")
        return result

    async def _each(self, each, seen, run):
        changed = [step.name for step in each.steps if step.name in self._changed]
        is_changed = changed and not any(self._history.is_void(run.id, name) for name in changed)
        change, results = each.change if is_changed or each.change in programs.MISTAKES else "", {}
        for step in each.steps[:: -1 if change == "order" else 1]:
            call = services.Call(self._shop, step, f"{step.name}-{seen:08x}", run._execution)
            key, note, token, at = services.keys_of(step.name)[each.has_dates], "usual", self._token, None
            match change:
                case "key" if step.name in changed:
                    key = services.keys_of(step.name + "000")[each.has_dates]
                case "note" | "harmless" if change == "note" or step.name in changed:
                    note = "changed"
                case "only tokens differ":
                    key, token = None, f"{token} for {step.name}"
                case "changes its note":
                    note = []
            if each.change == "harmless":
                note, at = f"{note} for {step.name}", next(self._shop.timestamps)
                self._history.harmless.add(step.name)
            undo = services.undo_item if step.has_undo else None
            LABEL.set("")
            results[call.label] = await run.step(services.do_item, call, key, note, token, at, undo=undo)
        if change in programs.MISTAKES:
            self._history.fail("mistake", f"{run.id} has not halted for its mistake: {change}")
        if [*results] != [*results.values()] and run.id not in self._history.rewound:
            self._history.fail("replay", f"{run.id} has got the results {results}")
        return sorted(results)

    async def _child(self, child, run):
        LABEL.set("")
        workflow = self._workflow(child.gid, run.id)
        is_whole_step = child.how == "step" and isinstance(workflow, Workflow)  # and no wrapper of a client
        undo = partial(self._undo_child, run.id, child.gid, is_whole_step) if child.has_undo else None
        match child.how:
            case "function":
                return await workflow.run(child.gid)
            case "step":
                return await run.step(workflow.run, child.gid, undo=undo)
            case "inside":
                return await run.step(_await, workflow, child.gid, undo=undo)
            case "started":
                await workflow.start(child.gid)
                return await workflow.result(child.gid)
        await run.step(workflow.start, child.gid)
        return await run.step(workflow.result, child.gid)

    async def _undo_child(self, parent, gid, is_whole_step, *_, result):
        history = self._history
        record = history.records[gid]
        if is_whole_step and record.status == "failed" and not {parent, gid} & history.rewound:
            history.fail("children", f"{gid} has rolled itself back, and is undone again")
        if str(result or "") != record.result and not {parent, gid} & history.rewound:
            history.fail("children", f"{gid} is {record.status}, and its undo gets the result {result}")

    async def _receive(self, statement, run):
        is_drain = isinstance(statement, programs.Drain)
        while True:
            try:
                number = await run.receive(
                    statement.name, timeout_s=None if is_drain else statement.timeout_s
                )
            except TimeoutError:
                return None
            run._execution.observed.messages.append((statement.name, number))
            if not is_drain or number >= statement.number:
                return number

    async def _progress(self, name, run):
        observed = run._execution.observed
        observed.progress = [*observed.progress, name] if observed.has_ended else [name]
        await run.set_progress(name)

    async def _patched(self, statement, seen, run):
        if self._is_patched and await run.patched(statement.name):
            seen = await self._block(statement.inserted, seen, run)
        return await self._block(statement.body, seen, run)

    async def _event(self, event, run):
        for number, timeout_s in enumerate(event.timeouts_s):
            try:
                value = await run.event(event.name, timeout_s=timeout_s)
            except TimeoutError:
                self._history.waits.add((run.id, event.name, number, False))
            else:
                self._history.waits.add((run.id, event.name, number, True))
                if value != event.name:
                    self._history.fail("event", f"{run.id} waited for {event.name}, and got {value}")
                return number
        return None

    async def _task_group(self, branches, seen, run):
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(self._block(each, seen, run)) for each in branches]
        return [task.result() for task in tasks]

    async def _race(self, race, seen, run):
        bodies = [*race.bodies]
        async for finished in run.as_finished(*(partial(self._block, each, seen) for each in race.branches)):
            seen = await self._block(bodies.pop(0), _mix(seen, finished), run)
            if not bodies and len(race.bodies) < len(race.branches):
                break
        return seen

    async def _wait_for(self, statement, seen, run):
        try:
            return await asyncio.wait_for(self._block(statement.body, seen, run), statement.timeout_s)
        except TimeoutError:
            return None

    async def _try(self, statement, seen, run):
        try:
            return await self._block(statement.body, seen, run)
        except Exception as error:
            if not (_is_refusal(error) or (run._execution.is_terminated and isinstance(error, RuntimeError))):
                self._history.fail("stop", f"`except Exception` in {run.id} has caught {error!r}")
            if statement.handler is None:
                raise
            reason = str(error) if isinstance(error, Refused | StepFailed) else ""
            return await self._block(statement.handler, _mix(seen, reason), run)
        finally:
            await self._block(statement.final, seen, run)
