"""The oracle for workflows: a `Run` that only calls functions, and has no journal."""

import asyncio
import inspect
from copy import deepcopy

from quorumlog import Refused, Retry, StepFailed


class Cancelled(BaseException):
    pass


class PlainRun:
    def __init__(self, gid="1", *, is_cancelled=False):
        """With `is_cancelled`, the program is cancelled when it waits for an event."""
        self.id, self._is_cancelled, self._undos = gid, is_cancelled, []

    async def step(self, function, *arguments, undo=None, retry=Retry(), name=""):  # noqa: B008
        given = [deepcopy(each) if type(each) in (list, dict) else each for each in arguments]
        for attempt in range(1, 1 + (retry.attempts or 100)):
            try:
                result = await _call(function, *arguments)
            except Refused:
                raise
            except Exception as error:
                if attempt == retry.attempts or isinstance(error, retry.final):
                    self._undos += [(undo, given, None)] if undo else []
                    cause = f"{type(error).__name__}: {error}"
                    raise StepFailed(name or function.__name__, attempt, cause) from error
            else:
                self._undos += [(undo, given, deepcopy(result))] if undo else []
                return result
        raise AssertionError("the step keeps failing")

    async def gather(self, *functions):
        return tuple(await asyncio.gather(*(function(self) for function in functions)))

    async def event(self, name):
        if self._is_cancelled:
            raise Cancelled

    async def sleep(self, seconds): ...

    async def outcome(self, program):
        """Return a program's result, or "rolled back" after its compensations."""
        try:
            return await program(self)
        except Cancelled, Refused, StepFailed:
            for undo, arguments, result in reversed(self._undos):
                keywords = {"result": result} if "result" in inspect.signature(undo).parameters else {}
                await _call(undo, *arguments, **keywords)
            return "rolled back"


async def _call(function, *arguments, **keywords):
    result = function(*arguments, **keywords)
    return await result if inspect.isawaitable(result) else result
