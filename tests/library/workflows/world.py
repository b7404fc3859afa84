"""Workers and a real coordinator in one process, on virtual time.

Each step, and each batch of a worker's commands, has one event at its beginning, and one when it has taken
effect but the worker does not know this yet. A test can inject a fault at any event.

    call begins, call is done    a step or a compensation
    NAME, NAME is stored         a batch. NAME is a command (start, claim), an entry's kind (begun, done),
                                 a status (succeed, failed), halt, suspend or restart. It may have several
"""

import asyncio
import functools
import inspect
import json
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from concurrent.futures import Future
from contextlib import asynccontextmanager, suppress
from typing import Any

import pytest

from coordinator.api.answers import answer_error
from coordinator.api.app import Settings, api_routes
from coordinator.api.messages import Request
from coordinator.errors import CoordinatorError
from coordinator.storage import encoding, keys, workflows
from coordinator.testing.cluster import UNIX_MS
from quorumlog import OutcomeUnknown, RolledBack, Unavailable, Workflows
from quorumlog.acks import read_ack
from quorumlog.http import Reply
from quorumlog.nodes import ack_field_of
from quorumlog.workflows.blocking import _as_coroutine
from tests.library.workflows.diary import Diary
from tests.support.coordinator import world as coordinator_world
from tests.support.coordinator.unpacked import records_of

PATIENCE_S = 2.0
SUSPEND_AFTER_S = 1.0
"""With the fixture `early_suspension`."""
TEST_S_MAX = 600
"""Heartbeats never end, so a test that hangs would run forever."""
BODY_BYTES_MAX = 1 << 20


def virtually(test):
    """Run an asynchronous test on virtual time. It fails if it hangs, or if a callback raises."""

    @functools.wraps(test)
    async def bounded(*args, **kwargs) -> None:
        problems = []
        asyncio.get_running_loop().set_exception_handler(lambda _, context: problems.append(context))
        async with asyncio.timeout(TEST_S_MAX):
            await test(*args, **kwargs)
        assert not [each for each in problems if "handle" in each]

    return coordinator_world.virtually(bounded)


def with_a_fault_anywhere(test):
    """Run `test(world, diary, ...)` without a fault, and in the slow tests with each fault at each event."""

    def run(fault: str, **arguments) -> None:
        at = 0
        while True:
            world = World()
            world.fault, world.fault_at = fault, at if fault else None
            try:
                virtually(test)(world, Diary(), **arguments)
            except BaseException as error:
                error.add_note(f"with the fault {fault!r} at event {at} of {world.events}")
                raise
            if not fault or world.fault_at is not None:  # it had no further event
                return
            at += 1

    names = ["fault", *[*inspect.signature(test).parameters][2:]]
    run.__signature__ = inspect.Signature([inspect.Parameter(name, 1) for name in names])
    faults = [pytest.param(fault, marks=pytest.mark.slow) for fault in ("crash", "shutdown", "loss")]
    return pytest.mark.parametrize("fault", [pytest.param("", id="no fault"), *faults])(run)


class World:
    """The coordinator, which starts with the first worker, and the events of all workers."""

    def __init__(self) -> None:
        self.cluster = coordinator_world.World()
        self.events: list[str] = []
        self.fault = "crash"
        """Or a graceful "shutdown" of the worker, or the "loss" of a request or of its response."""
        self.fault_at: int | str | None = None
        """The number of an event, or its name for its first occurrence."""
        self.hooks: dict[str, Callable[[Process], Awaitable[object]]] = {}
        """Awaited at each event of this name, and before each `poll` and `leave`. They may sleep or raise."""
        self.answers: dict[str, list[Reply]] = {}
        """Those of other services, by URL. The last one is repeated."""
        self.posts: list[tuple[str, Mapping[str, str], str]] = []
        self.batches: list[list[dict]] = []

    async def start(self) -> None:
        if not self.cluster.nodes:
            await self.cluster.__aenter__()
            self._connect()

    def _connect(self) -> None:
        self.node = self.cluster.living
        self.coordinator = self.node.coordinator
        routes = api_routes(self.coordinator, Settings(check_url=lambda url: None))
        self._handlers = {route.path: route.handler for route in routes}

    async def restart(self) -> None:
        """Replace the node with one that knows only what is stored."""
        self.node.is_cut_off = True
        await self.node.stop()
        await self.cluster.__aenter__()
        self._connect()

    async def request(self, route: str, body: str) -> Reply:
        path, _, query = f"/v1/workflows/{route}".partition("?")
        if len(body.encode()) > BODY_BYTES_MAX:
            return Reply(413, '{"error": "the request is too large"}')
        request = Request("POST", path, query, body=body.encode())
        try:
            response = await self._handlers[path](request)
        except CoordinatorError as error:
            response = answer_error(error, request)
        return Reply(response.status, response.body.decode())

    def backup(self) -> dict:
        return dict(self.cluster.disk.items)

    async def restore(self, backup: dict) -> None:
        self.node.is_cut_off = True
        await self.node.stop()
        self.cluster = coordinator_world.World(cluster=f"{self.cluster.cluster}, restored")
        self.cluster.disk.items = dict(backup)
        self.cluster.disk.revision = max(item.revision for item in backup.values())
        await self.start()
        await self.coordinator.resume("ada")

    async def send(self, gid: str, event: str, value: object = None) -> None:
        await self.coordinator.workflows.send(gid, event, json.dumps(value))

    async def cancel(self, gid: str) -> None:
        await self.coordinator.roll_back(gid, "ada", cause="cancelled")

    async def attention(self, gid: str) -> str:
        return self.coordinator.attention(await self.coordinator.get(gid))

    async def status(self, gid: str) -> str | None:
        found = await self.coordinator.get(gid)
        return found and found.status.value

    def state(self, gid: str) -> workflows.Run:
        return self.coordinator.workflows.index.find(gid)[1]

    def journal(self, gid: str, *kinds: str) -> list[dict]:
        """Return the entries of these kinds."""
        prefix = f"{keys.group(gid)}journal/"
        chunks = [
            value for key, value in records_of(self.cluster.disk, gid).items() if key.startswith(prefix)
        ]
        return [entry for chunk in chunks for entry in encoding.decode(chunk) if entry["kind"] in kinds]

    def steps(self, gid: str) -> list[str]:
        """Return the outcomes in a journal."""
        found = self.journal(gid, "done", "refused", "undone")
        return [f"{entry['id']} {entry['name']} {entry['kind']}" for entry in found]


class Process:
    """One start of a worker. It is its `Transport` and its `World`."""

    def __init__(self, world: World, flows: Workflows) -> None:
        self._world = world
        self.flows = flows
        self.is_dead = False
        self.is_cut_off = False
        self.clock_behind_ms = 0
        self._ending: asyncio.Task[None] | None = None

    async def __aenter__(self) -> Process:
        await self._world.start()
        await self.flows.open(self, self)
        return self

    async def __aexit__(self, *_: object) -> None:
        await (self._ending or self.flows.close())

    def kill(self) -> None:
        """End the process at once: whatever it does has no effect any more."""
        if not self.is_dead:
            self.is_dead = True
            self._ending = asyncio.create_task(self.flows.worker._leave())

    async def or_ends(self, work: Awaitable[Any]) -> Any:
        """Return the result of a call of a workflow; None if the process ends first."""
        try:
            return await work
        except RuntimeError:
            if not self.has_ended:
                raise

    @property
    def has_ended(self) -> bool:
        return self._ending is not None

    async def _happens(self, *names: str, is_request: bool = False) -> None:
        world = self._world
        if not self.is_dead:
            world.events.append(", ".join(names))
            if world.fault_at in (len(world.events) - 1, *names):
                world.fault_at = None
                if world.fault == "crash":
                    self.kill()
                elif world.fault == "shutdown":
                    self._ending = asyncio.create_task(self.flows.close())
                elif is_request:
                    raise OutcomeUnknown("", "no answer")
        await self._hook(*names)

    async def _hook(self, *names: str) -> None:
        for name in names:
            if name in self._world.hooks and not self.is_dead:
                await self._world.hooks[name](self)
        if self.is_dead:
            await asyncio.Event().wait()

    async def post(self, *arguments: Any) -> Reply:
        """Both protocols have a method of this name."""
        if isinstance(arguments[1], str):
            return await self._request(*arguments)
        return await self._call_service(*arguments[:4])  # without the headers

    async def close(self) -> None: ...

    # The transport

    async def _request(self, route: str, body: str, gid: str = "") -> Reply:
        if self.is_cut_off or (self.is_dead and route == "leave"):
            raise Unavailable(gid, "no node answers")
        if route == "batch":
            self._world.batches.append(commands := json.loads(body)["commands"])
            names = [*dict.fromkeys(name for command in commands for name in _names(command))]
            await self._happens(*names, is_request=True)
            reply = await asyncio.shield(self._world.request(route, body))
            await self._happens(*(f"{name} is stored" for name in names), is_request=True)
        else:
            await self._hook(route)
            reply = await self._world.request(route, body)
        if reply.status == 503:
            read_ack(ack_field_of(reply), gid)
        if self.is_cut_off or reply.status in (423, 503):
            raise OutcomeUnknown(gid, reply.text)
        return reply

    # The world

    def unix_ms(self) -> int:
        return UNIX_MS + round(asyncio.get_running_loop().time() * 1000) - self.clock_behind_ms

    async def call(self, function: Callable[[], Any]) -> Any:
        await self._happens("call begins")
        result = function()
        result = await result if asyncio.iscoroutine(result) else result
        await self._happens("call is done")
        return result

    async def listen(self, thread: Future[Any]) -> Any:
        return thread.result()  # virtual time stands still until it is in a step

    async def _call_service(
        self, url: str, params: Mapping[str, str], payload: str, timeout_s: float
    ) -> Reply:
        await self._happens("call begins")
        self._world.posts.append((url, params, payload))
        answers = self._world.answers.get(url, [Reply(200, "")])
        reply = answers.pop(0) if len(answers) > 1 else answers[0]
        await self._happens("call is done")
        return reply

    def stop_steps(self) -> None: ...


def _names(command: dict) -> list[str]:
    names = [entry["kind"] for entry in command.get("entries", ())]
    names += filter(None, (command.get("status"), command.get("halt") and "halt"))
    names += (name for name in ("suspend", "restart") if name in command)
    return names or [command["do"]]


def worker_with(function: Callable, service: str = "shop", **limits: int):
    """Return a worker and its only workflow. One defined with `def` runs as in `SyncWorkflows`."""
    flows = Workflows(service, patience_s=PATIENCE_S)
    function = function if inspect.iscoroutinefunction(function) else _as_coroutine(function)
    return flows, flows.workflow(**limits)(function)


@asynccontextmanager
async def running(world: World, function: Callable, **options) -> AsyncIterator[Any]:
    """Run a worker with one workflow, and yield that. Its attribute `process` is the worker's."""
    flows, workflow = worker_with(function, **options)
    async with Process(world, flows) as workflow.process:
        yield workflow


async def run_for(seconds: float, world: World, function: Callable, *arguments: object) -> None:
    """Start the workflow "1" in a worker that ends after a while."""
    async with running(world, function) as flow:
        await flow.process.or_ends(flow.start("1", *arguments))
        await asyncio.sleep(seconds)


async def outcome(world: World, function: Callable, *arguments: object) -> object:
    """Run the workflow "1" in one worker after the other. Return its result, or why it was rolled back."""
    return await outcome_of(world, lambda: worker_with(function), *arguments)


async def outcome_of(world: World, start: Callable[[], tuple[Workflows, Any]], *arguments: object) -> object:
    """Like `outcome`. `start` returns a new worker and the workflow to run."""
    while True:
        flows, workflow = start()
        async with Process(world, flows) as process:
            while not process.has_ended:
                try:
                    with suppress(OutcomeUnknown):
                        result = await process.or_ends(workflow.run("1", *arguments))
                        if not process.has_ended:
                            return result
                except RolledBack as error:
                    return f"rolled back: {error.reason}"


async def until(condition: Callable[[], object]) -> None:
    """Let virtual time pass until a condition holds."""
    while not condition():  # noqa: ASYNC110
        await asyncio.sleep(0.05)
