"""Runs the simulator's programs as blocking workflow functions.

There is no second interpreter. That of interpreter.py runs in the function's thread, with objects whose
coroutines call the blocking API and so never yield. A new statement needs nothing here, unless it uses
asyncio itself: then `without_asyncio` must replace it.

A thread runs only while the event loop waits for it, so the seed still determines the run.
"""

import asyncio
import inspect
import random
from contextlib import contextmanager
from dataclasses import fields, is_dataclass, replace
from functools import partial
from types import SimpleNamespace
from unittest.mock import patch

from quorumlog import SyncWorkflow, SyncWorkflowClient, Workflow
from quorumlog.workflows.blocking import _as_coroutine
from quorumlog.workflows.runtime.environment import Applications
from tests.workflow_simulator import programs, workers
from tests.workflow_simulator.interpreter import Interpreter


def without_asyncio(node):
    """Return a program, a block or a statement with the nearest equivalents that both APIs have."""
    match node:
        case list():
            return [*map(without_asyncio, node)]
        case programs.Together(_, branches):
            return programs.Together("run.gather", without_asyncio(branches))
        case programs.WaitFor(timeout_s, body):
            return programs.Race([without_asyncio(body), [programs.Sleep(timeout_s)]], [[]])
        case _ if is_dataclass(node):
            return replace(
                node, **{each.name: without_asyncio(getattr(node, each.name)) for each in fields(node)}
            )
    return node


@contextmanager
def common_programs():
    """Let the simulator generate only programs that both APIs can run."""
    generate = programs.Generator.generate

    def generate_common(generator):
        return {gid: without_asyncio(program) for gid, program in generate(generator).items()}

    with patch.object(programs.Generator, "generate", generate_common):
        yield


@contextmanager
def blocking_workers(*, computing_s=0.0):
    """Let the simulator's workers use the blocking API. Their threads compute for up to `computing_s`."""
    durations = random.Random(0)

    async def listen(world, thread):
        said = thread.result()
        if computing_s and durations.random() < 0.3:
            await asyncio.sleep(durations.uniform(0, computing_s))
        return said

    with (
        patch.object(workers, "Interpreter", _BlockingInterpreter),
        patch.object(workers.World, "listen", listen),
    ):
        yield


def _complete(coroutine):
    """Run a coroutine that never yields, and return its result."""
    try:
        coroutine.send(None)
    except StopIteration as end:
        return end.value
    raise AssertionError("a statement has used asyncio: replace it in without_asyncio")


def _blocking(function):
    """Turn a function of the interpreter into one that takes a `SyncRun`."""
    return lambda run, *arguments: _complete(function(_Run(run), *arguments))


class _BlockingInterpreter(Interpreter):
    def __init__(self, history, shop, workflow, *arguments, **named):
        super().__init__(history, shop, lambda *which: _Workflow(workflow(*which)), *arguments, **named)

    async def run(self, run, *arguments):
        return await _as_coroutine(_blocking(super().run))(run, *arguments)


class _Call:
    """A blocking method as a coroutine function. A step runs on the event loop, and gets `original`."""

    def __init__(self, method, original):
        self._method = method
        self.original = original

    async def __call__(self, *arguments, **named):
        return self._method(
            *map(_original, arguments), **{name: _original(value) for name, value in named.items()}
        )


def _original(value):
    return value.original if isinstance(value, _Call | _Workflow) else value


class _Run:
    """A `SyncRun` with the interface of `Run`."""

    def __init__(self, run):
        self._run = run

    def __getattr__(self, name):
        member, original = getattr(self._run, name), getattr(self._run._run, name)
        return _Call(member, original) if inspect.iscoroutinefunction(original) else member

    async def gather(self, *functions):
        return self._run.gather(*map(_blocking, functions))

    def as_finished(self, *functions):
        return _Results(iter(self._run.as_finished(*map(_blocking, functions))))


class _Results:
    """An iterator for `async for`. As in a `for` loop, it is dropped when the loop is left."""

    def __init__(self, results):
        self._results = results

    def __aiter__(self):
        return self

    async def __anext__(self):
        for result in self._results:
            return result
        raise StopAsyncIteration


class _Workflow:
    """A `SyncWorkflow`, or a function of a `SyncWorkflowClient`, with the interface of `Workflow`."""

    def __init__(self, original):
        self.original = original

    def __getattr__(self, name):
        original = self.original
        if isinstance(original, Workflow):
            flows = SimpleNamespace(opened=lambda: original._flows, applications=Applications())
            method = getattr(SyncWorkflow(flows, original), name)
        else:
            client = SyncWorkflowClient.__new__(SyncWorkflowClient)
            client._client = original._client
            method = getattr(client, name)
            method = partial(method, original._name) if name in ("run", "start") else method
        return _Call(method, getattr(original, name))
