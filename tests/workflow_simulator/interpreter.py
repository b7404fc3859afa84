"""Executes a generated program as a workflow function, with the library's public API.

Each branch keeps a checksum of all that it has observed, `seen`. A step gets it in its label, and returns the
label. So a replay that has observed anything else gets a result that does not match.
"""

import asyncio
import zlib
from contextvars import ContextVar
from functools import partial

from quorumlog import Refused, RolledBack
from tests.workflow_simulator import services
from tests.workflow_simulator.programs import Child, Either, Event, Race, Sleep, Step, Together, Try, WaitFor

LABEL = ContextVar("label", default="")
"""The label of the step that this task is asking for."""


def _mix(*observed):
    return zlib.crc32(repr(observed).encode())


def _is_refusal(error):
    if isinstance(error, BaseExceptionGroup):
        return all(map(_is_refusal, error.exceptions))
    return isinstance(error, Refused | RolledBack)


class Interpreter:
    def __init__(self, history, shop, run_child, changed=()):
        """`run_child(gid)` awaits a workflow. `changed` names steps for which this code has others."""
        self._history = history
        self._shop = shop
        self._run_child = run_child
        self._changed = changed

    async def run(self, run):
        return await self._block(self._history.programs[run.id].body, 0, run)

    async def _block(self, block, seen, run):
        for statement in block:
            seen = _mix(seen, await self._statement(statement, seen, run))
        return seen

    def _statement(self, statement, seen, run):
        match statement:
            case Step():
                return self._step(statement, seen, run)
            case Sleep(seconds):
                return run.sleep(seconds)
            case Event():
                return self._event(statement, run)
            case Child(gid, is_step):
                LABEL.set("")
                return run.step(self._child, gid) if is_step else self._run_child(gid)
            case Together("run.gather", branches):
                return run.gather(*(partial(self._block, each, seen) for each in branches))
            case Together("asyncio.gather", branches):
                return asyncio.gather(*(self._block(each, seen, run) for each in branches))
            case Together("TaskGroup", branches):
                return self._task_group(branches, seen, run)
            case Race():
                return self._race(statement, seen, run)
            case WaitFor():
                return self._wait_for(statement, seen, run)
            case Either(branches):
                return self._block(branches[seen >> 8 & 1], seen, run)
            case Try():
                return self._try(statement, seen, run)

    async def _step(self, step, seen, run):
        call = services.Call(self._shop, step, f"{step.name}-{seen:08x}", run._execution)
        LABEL.set(call.label)
        if step.name in self._changed:
            result = await run.step(services.changed, call)
        elif step.how == "post":
            undo = "http://shop/undo" * step.has_undo
            result = await run.post("http://shop/do", self._shop.register(call), undo=undo)
        elif step.how == "transaction":
            undo = services.undo_in_database if step.has_undo else None
            result = await run.transaction(self._shop.connect, services.do_in_database, call, undo=undo)
        else:
            do, undo = services.PLAIN[step.how]
            result = await run.step(do, call, undo=undo if step.has_undo else None)
        if result != call.label and run.id not in self._history.rewound:
            self._history.fail("replay", f"{run.id} asked for {call.label}, and got the result of {result}")
        return result

    async def _child(self, gid):
        return await self._run_child(gid)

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
            if not (_is_refusal(error) or (run._execution.is_over and isinstance(error, RuntimeError))):
                self._history.fail("stop", f"`except Exception` in {run.id} has caught {error!r}")
            if statement.handler is None:
                raise
            reason = str(error) if isinstance(error, Refused) else ""
            return await self._block(statement.handler, _mix(seen, reason), run)
        finally:
            await self._block(statement.final, seen, run)
